"""The journal remembers a task's retries, crashes and identity. In the simulator."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

import palm
from palm.errors import BadRequest
from palm.tasks import workers
from palm.testing import Simulation, simulate
from tests.tasks.steps import BROKEN, SPANS, Steps, on_table, started


def gaps() -> list[float]:
    return [later.start - earlier.start for earlier, later in pairwise(SPANS)]


def test_count_and_delay_of_retries_survive_deploys_and_crashes(steps_sim: Simulation) -> None:
    BROKEN.add("a")
    task = steps_sim.client().enqueue("steps.slow_retry", 0, id="a")
    steps_sim.at(10, lambda: steps_sim.drain("steps[0]"))
    for at in 15, 80:
        steps_sim.at(at, lambda: steps_sim.restart("steps[0]"))
    steps_sim.run(90)
    with pytest.raises(palm.WaitTimeout, match="will be retried in .* raised ConnectionError: down"):
        task.result(timeout=0)
    assert task.state == "waiting"
    BROKEN.clear()
    assert task.result(timeout=60, returns=int) == 3
    assert [70 * 0.75 <= gap <= 70.1 for gap in gaps()] == [True, True], "max_backoff defaults to backoff"
    tries = task.info().tries
    assert [getattr(one.error, "kind", None) for one in tries] == ["ConnectionError", "ConnectionError", None]
    assert len({one.instance for one in tries}) == 3 and tries[-1].at == task.info().finished_at


def test_backoff_doubles_up_to_max_backoff_and_replay_starts_over(steps_sim: Simulation) -> None:
    BROKEN.add("a")
    task = steps_sim.client().enqueue("steps.retry", 0, id="a")
    for runs in 4, 8:
        with pytest.raises(palm.HandlerFailed, match=r"\(4 tries\)"):
            task.result()
        assert len(SPANS) == len(task.info().tries) == runs
        assert all(0.75 * full <= gap <= full + 0.1 for full, gap in zip([2, 4, 4], gaps()[-3:], strict=True))
        task.replay()


@pytest.mark.parametrize("is_task", [True, False])
def test_function_chooses_the_delay_and_uses_up_a_retry(steps_sim: Simulation, is_task: bool) -> None:
    client = steps_sim.client()
    with pytest.raises(palm.HandlerFailed, match=r"Retry: .*\(2 tries\)"):
        client.enqueue("steps.ask", 9).result() if is_task else client.call("steps.ask", 9)
    assert gaps() == [pytest.approx(9, abs=0.05)]


class Kinds(palm.RegisteredServer):
    @palm.function(retries=2, backoff=5, process=True)
    def child(self, number: int) -> int:
        if self.message.tries < 3:
            raise palm.Retry(delay=4)
        return self.message.tries

    @palm.function(retries=2, backoff=5, batch=8)
    def batched(self, numbers: list[int]) -> list[int | Exception]:
        return [one.tries if one.tries == 3 else ValueError() for one in self.messages]

    @palm.function(retries=2, backoff=5, timeout=1, retry_on=TimeoutError)
    async def slow(self, number: int) -> int:
        await asyncio.sleep(0 if self.message.tries == 3 else 9)
        return self.message.tries


class ParallelKinds(Kinds, palm.ButterflyServer):
    pass


@pytest.mark.parametrize("server", [Kinds, ParallelKinds])
def test_retries_are_stored_however_the_function_runs(server: type) -> None:
    with simulate(server, name="kinds", instances=2, seed=1) as sim:
        client = sim.client()
        tasks = [client.enqueue(f"kinds.{function}", 0) for function in ("child", "batched", "slow")]
        assert [(task.result(returns=int), len(task.info().tries)) for task in tasks] == [(3, 3)] * 3


def test_stored_retry_is_not_counted_as_a_failure(steps_sim: Simulation) -> None:
    BROKEN.add("a")
    steps_sim.at(1, BROKEN.clear)
    client = steps_sim.client()
    client.enqueue("steps.retry", 0, id="a").result()
    serving = steps_sim.instance("steps[0]").serving
    assert len(SPANS) == 2 and (serving.node.counters.handled, serving.node.counters.failed) == (2, 0)


def test_invalid_delays_are_refused() -> None:
    for delay in -1, float("nan"), "3":
        with pytest.raises(BadRequest, match="delay is"):
            palm.Retry(delay=delay)
    with pytest.raises(BadRequest, match="less than backoff"):
        palm.function(backoff=10, max_backoff=5)(lambda self: None)


def test_retry_of_a_later_stage_is_stored_and_skips_the_earlier_stages(steps_sim: Simulation) -> None:
    BROKEN.add("a")
    task = steps_sim.client().enqueue(["steps.note", "steps.retry", "steps.slow_retry"], 0.5, id="a")
    steps_sim.run(1)
    assert task.state == "waiting" and len(SPANS) == 2
    steps_sim.restart("steps[0]")
    BROKEN.clear()
    assert task.result(returns=int) == 1 and len(SPANS) == 4 and SPANS[-1].end - SPANS[-1].start == pytest.approx(0.5)


def test_increment_is_applied_once_for_a_task_but_again_for_a_reused_id() -> None:
    with simulate(Steps, name="steps", seed=1, durable=True) as sim:
        client = sim.client()
        task = client.enqueue("steps.count", 2, id="a")
        sim.run(1.5)
        sim.restart("steps[0]")
        assert task.result(returns=int) == 1 and started() == ["a", "a"]
        task.delete()
        assert client.enqueue("steps.count", 0, id="a").result(returns=int) == 2


def test_increment_is_applied_once_for_a_record_of_a_resumed_job() -> None:
    with simulate(Steps, name="steps", seed=1, durable=True) as sim:
        client = sim.client()
        sim.at(3.5, lambda: sim.crash(client))
        client.run("counting", [1] * 6, "steps.count")  # the simulator restarts the client
        assert len(SPANS) > 6 and client.store("steps").get("count") == b"6"


@pytest.mark.parametrize(("function", "seconds", "crash_at"), [("limited", 0, 1.2), ("once", 0.002, 0.4)])
def test_crash_fails_only_the_at_most_once_tasks_that_were_about_to_run(
    steps_sim: Simulation, function: str, seconds: float, crash_at: float
) -> None:
    client = steps_sim.client()
    client.enqueue_many(f"steps.{function}", [seconds] * 500)
    steps_sim.run(crash_at)
    steps_sim.crash("steps[0]")
    states = Counter(info.state for info in client.tasks(limit=500))
    assert states["running"] <= 1 and states["done"] >= 3


def test_deploys_do_not_count_as_crashes() -> None:
    with simulate(Steps, name="steps", seed=1) as sim:
        client = sim.client()
        tasks, once = client.enqueue_many("steps.run", [600] * 3), client.enqueue("steps.once", 600)
        for deploy in range(1, 7):
            sim.run(3)
            assert [task.state for task in tasks] == ["running"] * 3
            sim.drain("steps[0]")
            while sim.instance("steps[0]").is_up:
                sim.run(1)
            sim.restart("steps[0]")
            assert len(SPANS) == 3 * deploy + 1
        assert isinstance(once.info().error, palm.FateUnknown)


def test_task_waits_for_an_instance_that_has_its_function() -> None:
    class Newer(Steps):
        def greet(self, name: str) -> str:
            return f"hello {name}"

    classes = [Steps]
    with simulate(lambda: classes[-1](), name="steps", seed=1) as sim:
        task = sim.client().enqueue("steps.greet", "ann")
        with pytest.raises(palm.WaitTimeout, match="wait up to 10 min .* has no function 'greet'"):
            task.result(timeout=5)
        functions = on_table(sim.client(), workers.functions)["steps"]
        assert "greet" not in functions and "run" in functions
        classes.append(Newer)
        sim.scale("steps", 2)
        assert task.result(timeout=5) == b"hello ann"


def test_draining_dispatcher_starts_no_task_on_the_instance_that_replaces_it(steps_sim: Simulation) -> None:
    client = steps_sim.client()
    client.enqueue("steps.block", 600)
    tasks = [client.enqueue("steps.run", 50, id="running", key="k"), client.enqueue("steps.note", 0, id="queued")]
    steps_sim.run(1)
    steps_sim.scale("steps", 2)
    steps_sim.run(1)
    steps_sim.drain("steps[0]")
    assert [task.result(timeout=200) for task in tasks] == [b"50.0", b"0.0"]
    assert started() == ["running", "queued", "running"] and SPANS[0].end is None
