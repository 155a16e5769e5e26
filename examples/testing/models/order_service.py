"""Orders that are either paid, through a payment provider's HTTP API, or cancelled."""

import json
from urllib.request import Request, urlopen

import palm

PROVIDER = "http://payments.example"


class OrderClosed(palm.ApplicationError):
    status = 409


class Orders(palm.RegisteredServer):
    """If an instance dies after the charge and before it has saved the receipt, the next run charges again."""

    @palm.rpc
    def create(self, amount: int) -> str:
        order = self.message.id  # so that a second run creates the same order
        self.store.put(f"{order}/amount", b"%d" % amount)
        return order

    @palm.rpc
    def pay(self, order: str) -> None:
        self._close(order, "paid")
        if self.store.get(f"{order}/receipt") is None:
            charge = {"order": order, "amount": int(self.store.get(f"{order}/amount"))}
            with urlopen(Request(f"{PROVIDER}/charges", json.dumps(charge).encode(), self._headers(order))) as receipt:
                self.store.put(f"{order}/receipt", receipt.read())

    @palm.rpc
    def cancel(self, order: str) -> None:
        self._close(order, "cancelled")

    @palm.rpc
    def state(self, order: str) -> str:
        return (self.store.get(f"{order}/state") or b"open").split()[0].decode()

    def _close(self, order, state):
        """Only one call can close an order, but it may do so in several runs."""
        claim = f"{state} {self.message.id}".encode()
        self.store.put_if_absent(f"{order}/state", claim)
        if self.store.get(f"{order}/state") != claim:
            raise OrderClosed(order)

    def _headers(self, order):
        return {}


class FixedOrders(Orders):
    def _headers(self, order):
        return {"Idempotency-Key": order}
