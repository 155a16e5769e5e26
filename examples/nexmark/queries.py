"""The servers for queries 1, 2, 5 and 7 of Nexmark, a benchmark about the bids of an online auction."""

from dataclasses import dataclass, replace

from palm import RegisteredServer, Window, WindowedServer, WindowResult


@dataclass
class Bid:
    auction: int
    bidder: int
    price: int
    at: float


@dataclass
class Count:
    auction: int
    bids: int
    at: float


@dataclass
class Best:
    """The highest score so far, and the ids of the auctions or bidders with that score."""

    score: int
    ids: list[int]
    at: float


class Bids(RegisteredServer):
    def in_euros(self, bid: Bid) -> Bid:
        return replace(bid, price=bid.price * 908 // 1000)

    def selected(self, bid: Bid) -> Bid | None:
        return bid if bid.auction % 7 == 0 else None

    def as_count(self, bid: Bid) -> Count:
        return Count(bid.auction, 1, bid.at)

    def by_count(self, window: WindowResult[int, Count]) -> Best:
        return Best(window.value.bids, [window.key], window.start)

    def by_price(self, bid: Bid) -> Best:
        return Best(bid.price, [bid.bidder], bid.at)


class Auctions(WindowedServer):
    """Counts the bids for each auction in the last ten seconds, every two seconds."""

    window = Window(10, step=2, late=1, idle=1)

    def key(self, count: Count) -> int:
        return count.auction

    def time(self, count: Count) -> float:
        return count.at

    def add(self, one: Count, other: Count) -> Count:
        return replace(one, bids=one.bids + other.bids)


class Highest(WindowedServer):
    """Finds the highest score in each ten-second window."""

    window = Window(10, late=1, idle=1)

    def time(self, best: Best) -> float:
        return best.at

    def best(self, one: Best, other: Best) -> Best:
        if one.score == other.score:
            return replace(one, ids=one.ids + other.ids)
        return one if one.score > other.score else other


class Hottest(Highest):
    """Finds the highest count in each window of `Auctions`. The time of each count is the start of its window."""

    window = Window(2, idle=1)


ROUTES = {
    1: ["bids.in_euros"],  # currency conversion
    2: ["bids.selected"],  # selection
    5: ["bids.as_count", "auctions.add", "bids.by_count", "hottest.best"],  # the auctions with the most bids
    7: ["bids.by_price", "highest.best"],  # the highest bids
}
