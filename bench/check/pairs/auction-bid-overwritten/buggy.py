import json
from collections.abc import Callable

import palm


class Auctions(palm.RegisteredServer):
    @palm.rpc
    def open_auction(self, lot: str, seller: str, start_cents: int, step_cents: int = 100) -> None:
        if start_cents < 1 or step_cents < 1:
            raise ValueError("the starting price and the step must be positive")
        auction = {
            "id": self.message.id,
            "seller": seller,
            "start": start_cents,
            "step": step_cents,
            "closed": False,
            "bids": [],
        }
        if not self.store.put_if_absent(f"auction/{lot}", json.dumps(auction).encode()):
            if json.loads(self._read(lot))["id"] != self.message.id:
                raise ValueError(f"lot {lot} is already listed")

    @palm.rpc
    def bid(self, lot: str, bidder: str, cents: int) -> bool:
        """Place a bid. Return False if it is too low or the auction is closed."""

        def place(auction: dict) -> None:
            if bidder == auction["seller"]:
                raise ValueError("sellers cannot bid on their own lots")
            bids = auction["bids"]
            minimum = bids[-1]["cents"] + auction["step"] if bids else auction["start"]
            # A redelivered bid is below the minimum, so it is not added again.
            if not auction["closed"] and cents >= minimum:
                bids.append({"id": self.message.id, "bidder": bidder, "cents": cents})

        return any(bid["id"] == self.message.id for bid in self._update(lot, place)["bids"])

    @palm.rpc
    def close_auction(self, lot: str) -> str | None:
        """End the auction and return the winner, or None if there were no bids."""
        bids = self._update(lot, lambda auction: auction.update(closed=True))["bids"]
        return bids[-1]["bidder"] if bids else None

    @palm.rpc
    def history(self, lot: str) -> list[tuple[str, int]]:
        return [(bid["bidder"], bid["cents"]) for bid in json.loads(self._read(lot))["bids"]]

    def _read(self, lot: str) -> bytes:
        raw = self.store.get(f"auction/{lot}")
        if raw is None:
            raise LookupError(f"no auction for lot {lot}")
        return raw

    def _update(self, lot: str, change: Callable[[dict], None]) -> dict:
        auction = json.loads(self._read(lot))
        change(auction)
        self.store.put(f"auction/{lot}", json.dumps(auction).encode())
        return auction
