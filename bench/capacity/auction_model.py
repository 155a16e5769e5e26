"""The `ModelMachine` that tests the auction of the benchmark `model_passes`, with its tasks on PostgreSQL."""

import os

import psycopg
from hypothesis import strategies as st

from bench.capacity.auction import BUY_NOW, Auction, Refused, Status, migrate, status_of
from palm.testing import ModelMachine, Simulation

BILLING_S = 60
"""How long the test waits for the tasks, which may need a takeover and retries."""
LOT, BIDDER = st.sampled_from(["vase", "clock"]), st.sampled_from(["ann", "bob"])


class Saleroom:
    def __init__(self) -> None:
        self.bids: dict[str, list[tuple[int, str]]] = {"vase": [], "clock": []}
        self.sold: set[str] = set()

    def bid(self, lot: str, bidder: str, amount: int) -> Status:
        if lot in self.sold or amount <= self.status(lot)["price"]:
            raise Refused
        self.bids[lot].append((amount, bidder))
        if amount >= BUY_NOW:
            self.sold.add(lot)
        return self.status(lot)

    def retract(self, lot: str, bidder: str) -> Status:
        others = [(amount, name) for amount, name in self.bids[lot] if name != bidder]
        if lot in self.sold or others == self.bids[lot]:
            raise Refused
        self.bids[lot] = others
        return self.status(lot)

    def close(self, lot: str) -> Status:
        if lot in self.sold or not self.bids[lot]:
            raise Refused
        self.sold.add(lot)
        return self.status(lot)

    def status(self, lot: str) -> Status:
        price, leader = max(self.bids[lot], default=(0, None))
        return status_of(leader, price, sold=lot in self.sold)


class AuctionUnderFaults(ModelMachine):
    server, model = Auction, Saleroom
    calls = {
        "bid": st.fixed_dictionaries({"lot": LOT, "bidder": BIDDER, "amount": st.sampled_from([10, 20, 30, BUY_NOW])}),
        "retract": st.fixed_dictionaries({"lot": LOT, "bidder": BIDDER}),
        "close": st.fixed_dictionaries({"lot": LOT}),
        "status": st.fixed_dictionaries({"lot": LOT}),
    }

    def palm_setup(self, sim: Simulation) -> None:
        self.url = os.environ["DATABASE_URL"] = os.environ["PALM_JOURNAL"] = sim.postgres(setup=migrate)

    def judge(self, sent: object, results: object) -> None:
        """Every sale that a caller has seen is billed, and every bill is that of a sale."""
        assert self.sim is not None, "`judge` runs before the simulation ends"
        self.sim.run(BILLING_S)
        with psycopg.connect(self.url) as db:
            bills = set(db.execute("SELECT * FROM bill"))
            assert bills <= set(db.execute("SELECT name, leader, price FROM lot WHERE NOT is_open"))
        for call in self.palm_history:
            if call.function in ("bid", "close") and call.has_result and call.answer["sold"]:
                assert call.payload["lot"] in {lot for lot, _, _ in bills}
