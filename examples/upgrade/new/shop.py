"""The second version of a shop, in which orders can have a note."""

from itertools import count

from order_pb2 import Order

from palm import RegisteredServer, run_server

CENTS = 250
MAX_NOTE_LENGTH = 200


class Shop(RegisteredServer):
    def price(self, order: Order) -> Order:
        self.mark("new")
        if len(order.note) > MAX_NOTE_LENGTH:
            raise ValueError(f"a note of {len(order.note)} characters is too long: {MAX_NOTE_LENGTH} at most")
        order.cents = order.count * CENTS
        return order


class Desk(RegisteredServer):
    """The next stage, which describes priced orders."""

    def tell(self, order: Order) -> str:
        return f"{order.count} x {order.item}: {order.cents} cents, {order.note or 'no note'}"


def orders(random):
    """Generate the payloads for a scenario with `payload: shop.py:orders`. The seeded `random` is not needed."""
    for number in count():
        yield Order(item=f"item-{number}", count=1 + number % 7, note=f"note {number}").SerializeToString()


if __name__ == "__main__":
    run_server(Shop, "shop", ["price"])
