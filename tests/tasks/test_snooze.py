"""`Snooze` in every kind of function. `test_model_of_the_table.py` has its rules."""

from __future__ import annotations

import pickle
import time
from datetime import timedelta
from random import Random

import pytest

import palm
from palm.errors import BadRequest
from palm.testing import simulate
from tests.support.examples_from_seeds import random_examples
from tests.tasks.steps import SPANS, Span, now, started


class Poller(palm.RegisteredServer):
    def plain(self, snoozes: int) -> int:
        """Snooze this often, and return the number of the try."""
        count = self.message.progress or 0
        if count < snoozes:
            self.message.set_progress(count + 1)
            raise palm.Snooze(timedelta(seconds=10))
        return self.message.tries

    async def waits(self, snoozes: int) -> int:
        return self.plain(snoozes)

    @palm.function(process=True, timeout=1)
    def child(self, snoozes: int) -> int:
        return self.plain(snoozes)

    @palm.function(batch=2)
    def batch(self, snoozes: list[int]) -> list[int]:
        return [self.plain(snoozes[0])]

    @palm.function(at_most_once=True)
    def once(self, snoozes: int) -> int:
        return self.plain(snoozes)

    @palm.function(retries=1, backoff=1)
    def retried(self, snoozes: int) -> int:
        if self.plain(snoozes) == 1:
            raise ConnectionError
        return self.plain(2 * snoozes)

    def poll(self, snooze_s: float) -> None:
        """Work for a second, and then snooze unless the payload is negative."""
        SPANS.append(Span(self.message.id, now(), None))
        time.sleep(1)
        if snooze_s >= 0:
            raise palm.Snooze(snooze_s)

    def export(self, snooze_s: float) -> float:
        """Work for a second, snooze once, and return how long the snooze lasted."""
        if self.message.progress is None:
            time.sleep(1)
            self.message.set_progress(time.time())
            raise palm.Snooze(snooze_s)
        return time.time() - self.message.progress

    @palm.function(concurrency=4)
    def export_in_threads(self, snooze_s: float) -> float:
        return self.export(snooze_s)

    def same(self, value: int) -> int:
        return value

    def twice(self, value: int):
        yield from (b"1", b"1")


@pytest.fixture
def sim():
    with simulate(Poller, name="poller", seed=1) as simulation:
        yield simulation


@pytest.mark.parametrize("route", ["plain", "waits", "child", "batch", "once", "same plain"])
def test_snooze_needs_no_retries_and_leaves_no_trace(sim, route: str, caplog) -> None:
    client = sim.client()
    task = client.enqueue([f"poller.{name}" for name in route.split()], 4, key="k", expires=5)
    later = client.enqueue("poller.same", 0, key="k")
    assert task.result(returns=int) == 1 and later.result(returns=int) == 0
    info = task.info()
    assert (info.attempts, len(info.tries)) == (1, 1) and 40 < info.finished_at - info.enqueued_at < 43
    assert later.info().started_at >= info.finished_at and "nooze" not in caplog.text


def test_snooze_uses_up_no_retry_and_does_not_lengthen_the_backoff(sim) -> None:
    task = sim.client().enqueue("poller.retried", 2)
    assert task.result(returns=int) == 2
    assert 40 < task.info().finished_at - task.info().enqueued_at < 42 and len(task.info().tries) == 2


@pytest.mark.parametrize("snooze_s", [0, 2])
@pytest.mark.parametrize("limit", [None, 2])
@pytest.mark.parametrize("instances", [1, 2])
def test_snoozed_tasks_take_turns_with_each_other_and_with_later_tasks(snooze_s, limit, instances) -> None:
    """The polls alone could fill the workers, and so could the mails."""
    polls = [f"poll {number}" for number in range(10)]
    mails = [f"mail {number}" for number in range(10)]
    with simulate(Poller, name="poller", seed=1, instances=instances) as sim:
        client = sim.client()
        client.enqueue("poller.same", 0).result()
        for id in polls:
            client.enqueue("poller.poll", snooze_s, id=id, key=limit and id, limit=limit)
        client.enqueue_many("poller.poll", [-1] * 10, ids=mails)
        client.enqueue_many("poller.poll", [-1] * 100)
        sim.run(64 / instances)
    assert set(started()[:42]) >= {*mails, *polls}
    assert all(started().count(id) >= 2 for id in polls)


@random_examples(8)
def test_backlog_does_not_prolong_a_snooze(seed: int) -> None:
    rng = Random(seed)
    function, slots = rng.choice([("export", 1), ("export_in_threads", 4)])
    instances = rng.randint(1, 3)
    snooze_s = rng.choice([0, 1, 2])
    with simulate(Poller, name="poller", seed=seed, instances=instances) as sim:
        tasks = sim.client().enqueue_many(f"poller.{function}", [snooze_s] * 20 * slots * instances)
        waits_s = [task.result(returns=float) for task in tasks]
    assert snooze_s <= min(waits_s) and max(waits_s) < snooze_s + 4  # the backlog takes 20 s


def test_snooze_outside_a_task_or_after_a_split_is_an_error_that_says_so(sim) -> None:
    client = sim.client()
    for function in "plain", "child", "retried":
        with pytest.raises(palm.HandlerFailed, match="only in a background task"):
            client.call(f"poller.{function}", 1)
    with pytest.raises(palm.HandlerFailed, match="not after a split"):
        client.enqueue(["poller.twice", "poller.plain"], 0).results()


@pytest.mark.parametrize("delay", [-1, None, "60", float("nan")])
def test_invalid_delay_is_refused(delay: object) -> None:
    pytest.raises(BadRequest, palm.Snooze, delay)


def test_snooze_survives_pickling() -> None:
    assert pickle.loads(pickle.dumps(palm.Snooze(timedelta(minutes=1)))).delay == 60
