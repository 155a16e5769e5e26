"""Progress in the simulator. The model checks it under faults."""

from __future__ import annotations

import asyncio
import time

import pytest

import palm
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.testing import simulate


class Export(palm.RegisteredServer):
    def rows(self, count: int) -> int:
        """Export the rows from the checkpoint on, and fail in the middle of the first try."""
        first = (self.message.progress or {"rows": 0})["rows"]
        for row in range(first, count):
            if self.message.tries == 1 and row == count // 2:
                raise palm.Retry(delay=0)
            time.sleep(1)
            self.message.set_progress({"rows": row + 1})
        return first

    @palm.function(retries=1)
    def plain(self, count: int) -> int:
        return self.rows(count)

    @palm.function(retries=1, process=True)
    def child(self, count: int) -> int:
        return self.rows(count)

    @palm.function(batch=4)
    def batch(self, values: list[int]) -> list[int]:
        for message, value in zip(self.messages, values, strict=True):
            message.set_progress(value)
        return values

    async def busy(self, rounds: int) -> int:
        for step in range(rounds):
            self.message.set_progress(step)
            await asyncio.sleep(0.005)
        return self.message.progress or 0

    def peek(self, value: int) -> str:
        found = repr(self.message.progress)
        self.message.set_progress("peeked")
        return found

    def report(self, kind: str) -> None:
        self.message.set_progress({"large": "x" * 4_096, "object": object()}[kind])

    def find_rows(self, counts: list[int]) -> int:
        """Return the first count in the first run, and the second in a replay."""
        self.runs = getattr(self, "runs", 0) + 1
        return counts[self.runs - 1]

    def fail_at_first(self, count: int) -> int:
        checkpoint = self.message.progress
        self.message.set_progress(3)
        if self.runs == 1:
            raise ConnectionError
        return checkpoint or 0

    def twice(self, value: int):
        yield from (b"1", b"2")


@pytest.fixture
def sim():
    with simulate(Export, name="export", seed=1) as simulation:
        yield simulation


@pytest.mark.parametrize("function", ["plain", "child"])
def test_progress_is_visible_and_a_retry_continues_from_it(sim, function: str) -> None:
    task = sim.client().enqueue(f"export.{function}", 10)
    assert task.info().progress is None
    sim.run(3.9)
    assert task.info().progress == {"rows": 3}
    assert task.result(returns=int) == 5 and task.info().progress == {"rows": 10}
    assert task.info() in {task.info()}


def test_task_continues_from_its_checkpoint_after_a_crash(sim) -> None:
    task = sim.client().enqueue("export.rows", 20)
    sim.run(3.9)
    sim.restart("export[0]")
    sim.run(12)
    info = task.info()
    assert info.attempts == 2 and info.progress == {"rows": 3 + int(sim.now + EPOCH_NS / 1e9 - info.started_at)}


def test_tight_loop_writes_twice_a_second(sim) -> None:
    client = sim.client()
    client.enqueue("export.busy", 1).result()
    database = sim.journal._connection._raw
    before = database.total_changes
    task = client.enqueue("export.busy", 400)
    assert task.result(returns=int) == task.info().progress == 399
    assert database.total_changes - before < 15


def test_each_task_of_a_batch_has_its_own_progress(sim) -> None:
    tasks = sim.client().enqueue_many("export.batch", [1, 2, 3])
    assert [task.result() and task.info().progress for task in tasks] == [1, 2, 3]


def test_later_stage_does_not_take_an_earlier_ones_progress_for_its_checkpoint(sim) -> None:
    task = sim.client().enqueue(["export.busy", "export.peek"], 3)
    assert task.result(returns=str) == "None" and task.info().progress == "peeked"


@pytest.mark.parametrize(("counts", "checkpoint"), [([5, 5], 3), ([5, 6], 0)])
def test_replay_keeps_a_checkpoint_only_for_the_same_input(sim, counts: list[int], checkpoint: int) -> None:
    task = sim.client().enqueue(["export.find_rows", "export.fail_at_first"], counts)
    pytest.raises(palm.HandlerFailed, task.result)
    task.replay(resume=False)
    assert task.result(returns=int) == checkpoint


def test_stage_that_is_sent_as_a_message_reports_progress(sim) -> None:
    task = sim.client().enqueue(["export.twice", "export.peek"], 0)
    assert len(task.results()) == 2
    sim.run(1)
    assert task.info().progress == "peeked"


@pytest.mark.parametrize(
    ("kind", "complaint"), [("large", "the limit is 4,096"), ("object", "cannot be encoded as JSON")]
)
def test_invalid_progress_fails_a_task_but_not_a_call(sim, kind: str, complaint: str) -> None:
    client = sim.client()
    with pytest.raises(palm.HandlerFailed, match=complaint):
        client.enqueue(Export.report, kind).result()
    client.call(Export.report, kind)
    assert client.call(Export.busy, 3) == 0
