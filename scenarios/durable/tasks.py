"""The server and the program of the task scenario. The program checks the journal against a serial computation."""

import time

from palm import HandlerFailed, RegisteredServer

COUNT = 60


class Shop(RegisteredServer):
    def price(self, order: int) -> str:
        if order == 13:
            raise ValueError("order 13 is invalid")
        return f"{self.message.id} costs {7 * order}"

    def tick(self, payload: bytes) -> str:
        return self.message.id


def main(client):
    client.every("*/5 * * * * *", "shop.tick")
    for order in range(COUNT):
        client.enqueue("shop.price", order, id=f"order-{order}", delay=3 if order % 10 == 9 else None)
        time.sleep(0.01)

    assert len([task for task in client.tasks(limit=1000) if task.route == "shop.price"]) == COUNT
    for order in range(COUNT):
        try:
            assert client.task(f"order-{order}").result(returns=str) == f"order-{order} costs {7 * order}"
        except HandlerFailed:
            assert order == 13
    ticks = [task.id for task in client.tasks(limit=1000) if task.route == "shop.tick"]
    assert ticks and [client.task(id).result(returns=str) for id in ticks] == ticks
    client.unschedule("shop.tick")
