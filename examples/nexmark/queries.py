"""The servers for queries 1 to 7, 9 and 11 of Nexmark, a benchmark about the bids of an online auction."""

from dataclasses import dataclass, field, replace

from palm import KeyedServer, RegisteredServer, TimedServer, Window, WindowedServer, WindowResult


@dataclass
class Bid:
    auction: int
    bidder: int
    price: int
    at: float


@dataclass
class Person:
    id: int
    name: str
    state: str


@dataclass
class Auction:
    id: int
    seller: int
    category: int
    at: float
    expires: float


@dataclass
class Event:
    """A record of `Merge(person=..., auction=..., bid=...)`, which has one of the three."""

    person: Person | None = None
    auction: Auction | None = None
    bid: Bid | None = None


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


@dataclass
class Seller:
    person: Person | None = None
    auctions: list[int] = field(default_factory=list)
    """The auctions that have arrived before their seller."""


class Local(KeyedServer):
    """Joins the auctions of category 10 with their sellers, if those live in one of three states."""

    def key(self, event: Event) -> int | None:
        return event.person.id if event.person else event.auction.seller if event.auction else None

    def join(self, seller: Seller | None, event: Event) -> tuple[Seller, list[dict[str, int | str]]]:
        seller = seller or Seller()
        person = event.person or seller.person
        if event.auction and event.auction.category == 10:
            seller.auctions.append(event.auction.id)
        if person is None:
            return seller, []
        local = seller.auctions if person.state in ("OR", "ID", "CA") else []
        return Seller(person), [{"name": person.name, "state": person.state, "auction": id} for id in local]


@dataclass
class Sale:
    auction: Auction
    bid: Bid | None = None


class Winners(TimedServer):
    """Finds the first of the highest bids that each auction gets before it expires."""

    late = 1

    def key(self, event: Event) -> int | None:
        return event.auction.id if event.auction else event.bid.auction if event.bid else None

    def time(self, event: Event) -> float:
        return event.auction.at if event.auction else event.bid.at if event.bid else 0

    def track(self, sale: Sale | None, event: Event) -> tuple[Sale | None, None]:
        if sale and event.bid and (sale.bid is None or event.bid.price > sale.bid.price):
            sale.bid = event.bid
        return Sale(event.auction) if event.auction else sale, None

    def due(self, sale: Sale) -> float:
        return sale.auction.expires

    def on_due(self, sale: Sale) -> tuple[None, Sale | None]:
        return None, sale if sale.bid else None


class Categories(KeyedServer):
    """Gives the average price of a category after each of its sales."""

    def key(self, sale: Sale) -> int:
        return sale.auction.category

    def average(self, totals: list[int] | None, sale: Sale) -> tuple[list[int], dict[str, int]]:
        count, total = totals or [0, 0]
        count, total = count + 1, total + (sale.bid.price if sale.bid else 0)
        return [count, total], {"category": sale.auction.category, "average": total // count}


class Sellers(KeyedServer):
    """Gives the average price of a seller's last ten sales after each of them."""

    def key(self, sale: Sale) -> int:
        return sale.auction.seller

    def average(self, prices: list[int] | None, sale: Sale) -> tuple[list[int], dict[str, int]]:
        prices = [*(prices or [])[-9:], sale.bid.price if sale.bid else 0]
        return prices, {"seller": sale.auction.seller, "average": sum(prices) // len(prices)}


@dataclass
class Session:
    bidder: int
    bids: int
    first: float
    last: float


class Sessions(TimedServer):
    """Counts each bidder's bids until there is a pause of ten seconds."""

    late = 1

    def key(self, bid: Bid) -> int:
        return bid.bidder

    def time(self, bid: Bid) -> float:
        return bid.at

    def add(self, session: Session | None, bid: Bid) -> tuple[Session, None]:
        session = session or Session(bid.bidder, 0, bid.at, bid.at)
        return replace(session, bids=session.bids + 1, last=bid.at), None

    def due(self, session: Session) -> float:
        return session.last + 10

    def on_due(self, session: Session) -> tuple[None, Session]:
        return None, session


ROUTES = {
    1: ["bids.in_euros"],  # currency conversion
    2: ["bids.selected"],  # selection
    3: ["local.join"],  # local sellers
    4: ["winners.track", "categories.average"],  # the average price of each category
    5: ["bids.as_count", "auctions.add", "bids.by_count", "hottest.best"],  # the auctions with the most bids
    6: ["winners.track", "sellers.average"],  # the average price of each seller
    7: ["bids.by_price", "highest.best"],  # the highest bids
    9: ["winners.track"],  # the winning bids
    11: ["sessions.add"],  # the sessions of bidders
}
