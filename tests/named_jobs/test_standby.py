"""Replicas that run one named job with `standby=True`."""

import asyncio
import time

import pytest

from palm import Connector, JobTakenOver, RegisteredServer
from palm.testing import simulate

COUNT = 100


class Work(RegisteredServer):
    def same(self, number: int) -> int:
        return number


class Ticks(Connector):
    """Has a number each second, and notes which replica opens it at which time."""

    def __init__(self, replicas, index):
        self._replicas, self._index = replicas, index

    def open(self, job):
        self._replicas.opened.append((self._index, time.time() - self._replicas.began))

    def read(self, position):
        time.sleep(1)
        number = 0 if position is None else position + 1
        return [(number, number)] if number < COUNT else None

    def ack(self, position):
        pass


class Replicas:
    def __init__(self, sim, count):
        self.sim, self.opened, self.began = sim, [], None
        self.clients = [sim.async_client() for _ in range(count)]
        self.tasks = sim.complete(self._start())
        sim.run(10)
        [(self.owner, _)] = self.opened

    async def _start(self):
        self.began = time.time()
        return [
            asyncio.create_task(client.run("job", Ticks(self, index), "work.same", returns=int, standby=True))
            for index, client in enumerate(self.clients)
        ]

    def check_finished(self):
        self.sim.run(2 * COUNT)
        assert [task.result().ledger.delivered for task in self.tasks] == [COUNT] * len(self.tasks)


@pytest.fixture
def sim():
    with simulate(Work) as simulation:
        yield simulation


def test_one_replica_runs_the_job_and_all_return(sim):
    replicas = Replicas(sim, 3)
    replicas.check_finished()
    assert len(replicas.opened) == 1


@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_one_standby_takes_over_from_a_silent_owner_which_then_waits(sim, fault):
    replicas = Replicas(sim, 3)
    if fault == "freeze":
        sim.freeze(replicas.clients[replicas.owner], 30)
    else:  # the simulator restarts a client at once, and it must wait like the others
        sim.crash(replicas.clients[replicas.owner])
    replicas.check_finished()
    [_, (_, opened_at)] = replicas.opened
    assert 14 <= opened_at - 10 < 20


def test_standby_takes_over_at_once_from_an_owner_that_stops(sim):
    replicas = Replicas(sim, 2)

    async def stop():
        replicas.tasks.pop(replicas.owner).cancel()

    sim.complete(stop())
    replicas.check_finished()
    [_, (index, opened_at)] = replicas.opened
    assert index != replicas.owner and opened_at < 13


def test_outage_of_the_journal_does_not_count_as_silence(sim):
    replicas = Replicas(sim, 2)
    sim.journal_down(25)
    replicas.check_finished()
    assert len(replicas.opened) == 1


def test_every_replica_raises_if_the_job_is_deleted(sim):
    replicas = Replicas(sim, 2)
    sim.client().named_jobs.delete("job")
    sim.run(20)
    assert all(
        isinstance(task.exception(), JobTakenOver) and "deleted" in str(task.exception()) for task in replicas.tasks
    )
    assert not sim.client().named_jobs.list()
