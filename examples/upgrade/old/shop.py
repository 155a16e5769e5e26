"""The first version of a shop. It prices orders, and passes unknown protobuf fields through unchanged."""

from itertools import count

from order_pb2 import Order

from palm import RegisteredServer, run_server

CENTS = 250


class Shop(RegisteredServer):
    def price(self, order: Order) -> Order:
        self.mark("old")
        order.cents = order.count * CENTS
        return order


class Desk(RegisteredServer):
    """The next stage, which describes priced orders."""

    def tell(self, order: Order) -> str:
        return f"{order.count} x {order.item}: {order.cents} cents"


def orders(random):
    """Generate the payloads for a scenario with `payload: shop.py:orders`. The seeded `random` is not needed."""
    for number in count():
        yield Order(item=f"item-{number}", count=1 + number % 7).SerializeToString()


if __name__ == "__main__":
    run_server(Shop, "shop", ["price"])
