"""`PalmMachine` passes correct servers that use tasks, whose state does not grow with the number of tasks."""

from __future__ import annotations

import time
from random import Random

import pytest

import palm
from palm.testing import PalmMachine, simulate


class Mail(palm.RegisteredServer):
    def plain(self, item: str) -> str:
        return item

    async def awaiting(self, item: str) -> str:
        return item

    @palm.function(batch=4)
    def batched(self, items: list[str]) -> list[str]:
        return items

    @palm.function(process=True)
    def child(self, item: str) -> str:
        return item

    @palm.function(retries=2, concurrency=2, rate="5/s")
    def failing(self, item: str) -> None:
        raise OSError(item)

    def storing(self, item: str) -> None:
        self.store.put(item, b"sent")

    def calling(self, item: str) -> bytes:
        return self.call("parallel.plain", item)

    def slow(self, item: str) -> None:
        time.sleep(8)


class Parallel(palm.ButterflyServer):
    def plain(self, item: str) -> str:
        return item


class Parts(palm.ScatterGatherServer):
    def scatter(self, item):
        yield from (item, item)

    def plain(self, item):
        return item

    def gather(self, results):
        return results[0]


class Shop(Mail):
    def order(self, route: str) -> None:
        self.enqueue(route.split(), "rope")


class Orders(PalmMachine):
    server, route = Shop, "shop.order"

    def palm_setup(self, sim):
        sim.serve(Mail)
        sim.serve(Parallel)
        sim.serve(Parts)

    def judge(self, sent, results):
        assert self.client.tasks()


FUNCTIONS = [name for name in vars(Mail) if not name.startswith("_")]
ROUTES = [f"{server}.{name}" for server in ("shop", "mail") for name in FUNCTIONS]
ROUTES += ["shop.plain mail.plain", "parallel.plain", "parts.plain", "shop.plain parts.plain shop.storing"]


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.sample("0")
def test_no_kind_of_task_is_reported_as_a_leak(seed):
    random, machine = Random(seed), Orders()
    machine.begin(seed=seed)
    for _ in range(2):
        machine.send(messages=random.sample(ROUTES, len(ROUTES)))
        machine.advance(seconds=random.choice([0.1, 1.0, 5.0]))
        random.choice([machine.restart, lambda index: machine.freeze(index, 20.0)])(index=random.randrange(2))
    machine.teardown()


def test_the_scheduler_keeps_one_estimate_however_many_tasks_have_run():
    with simulate(Mail) as sim:
        client = sim.client()
        for _ in range(20):
            client.enqueue("mail.plain", "rope").result()
        assert [len(costs) for costs in sim.instance("mail[0]").serving.scheduler._costs.values()] == [1]
