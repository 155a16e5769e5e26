"""`ordered=False`. The model of the table checks it beside all other options, and that of limits under faults."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

import palm
from palm.tasks.run_now import run_now, run_retries_now
from palm.testing import Simulation, simulate
from tests.released.trees import PREVIOUS, released
from tests.support.cluster import cluster
from tests.support.cluster import palm as run_palm
from tests.tasks.steps import BROKEN, SPANS, Steps, now, on_table, started

__all__ = ["released"]  # a fixture

TENANT = {"key": "tenant", "limit": 2, "ordered": False}


class Hooks(Steps):
    def run_plain(self, seconds: float) -> float:
        return seconds

    @palm.function(retries=3, backoff=600, max_backoff=600)
    async def send(self, seconds: float) -> float:
        return await self.run(seconds)

    async def wait(self, seconds: float) -> float:
        """Snooze for `seconds` while the task is broken."""
        try:
            return await self.run(0.1)
        except ConnectionError:
            raise palm.Snooze(seconds) from None


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with simulate(Hooks, name="hooks", seed=1) as simulation:
        yield simulation


def enqueue_waiting(client: palm.Client, cause: str, **options) -> list[palm.Task]:
    """Add as many tasks as the key has slots, which will wait for minutes."""
    ids = ["first", "second"]
    if "delay" in cause:
        after = client.enqueue("hooks.block", 0.5) if "parent" in cause else None
        when = "ended" if "condition" in cause else "done"
        return client.enqueue_many("hooks.send", [1, 1], ids=ids, delay=600, after=after, when=when, **options)
    BROKEN.update(ids)
    routes = {
        "retry": "hooks.send",
        "retry of a later stage": ["hooks.run_plain", "hooks.send"],
        "snooze": "hooks.wait",
    }
    return client.enqueue_many(routes[cause], [600 if cause == "snooze" else 1] * 2, ids=ids, **options)


CAUSES = ["retry", "retry of a later stage", "snooze", "delay", "delay and parent", "delay, parent and condition"]


@pytest.mark.parametrize("cause", CAUSES)
def test_waiting_task_frees_its_slot_at_once_and_queues_for_one_when_it_is_due(sim: Simulation, cause: str) -> None:
    client, began = sim.client(), now()
    waiting = enqueue_waiting(client, cause, **TENANT)
    client.enqueue_many("hooks.send", [10] * 4, ids=[*"abcd"], **TENANT)
    sim.run(3)
    assert started()[-2:] == ["a", "b"] and SPANS[-1].start - began < 1.2
    assert [(info.is_blocked, info.due_at is None) for info in map(palm.Task.info, waiting)] == [(False, False)] * 2

    BROKEN.clear()
    numbers = [on_table(client, lambda table, id=task.id: table.read(id).number) for task in waiting]
    assert on_table(client, run_now, numbers) == 2
    with pytest.raises(palm.WaitTimeout, match="a free slot of the key 'tenant', which has a limit of 2; task 'a'"):
        waiting[0].result(timeout=2)
    client.task("d").result()
    assert started()[-6:] == ["a", "b", "first", "second", "c", "d"] and SPANS[-4].start - SPANS[-6].end < 0.1
    assert max(sum(other.start <= span.start < (other.end or now()) for other in SPANS) for span in SPANS) == 2


@pytest.mark.parametrize("cause", ["retry", "snooze", "delay"])
def test_ordered_task_keeps_its_slot_and_is_named_as_the_cause(sim: Simulation, cause: str) -> None:
    client = sim.client()
    enqueue_waiting(client, cause, key="tenant", limit=2)
    with pytest.raises(palm.WaitTimeout, match="task 'first' keeps its slot .* ordered=False"):
        client.enqueue("hooks.send", 0, key="tenant", limit=2).result(timeout=5)


def test_task_starts_on_time_if_its_key_has_a_free_slot(sim: Simulation) -> None:
    began = now()
    sim.client().enqueue("hooks.send", 0, delay=3.3, key="tenant", ordered=False).result()
    assert 3.3 <= SPANS[0].start - began < 3.4


def test_run_now_for_a_key_ends_the_backoff_of_its_tasks(sim: Simulation) -> None:
    client = sim.client()
    tasks = enqueue_waiting(client, "retry", **TENANT)
    with pytest.raises(palm.WaitTimeout, match="it will be retried in"):
        tasks[0].result(timeout=2)
    BROKEN.clear()
    assert on_table(client, lambda table: run_retries_now(table, None, "", None, key="tenant")) == 2
    assert [task.result(timeout=1.2, returns=float) for task in tasks] == [1, 1]


@pytest.mark.parametrize("limit", [None, 2])
def test_tasks_that_keep_snoozing_starve_neither_later_tasks_nor_each_other(sim: Simulation, limit: int | None) -> None:
    client, ids, options = sim.client(), [f"poll {index}" for index in range(8)], TENANT | {"limit": limit}
    BROKEN.update(ids)
    client.enqueue_many("hooks.wait", [0.01] * len(ids), ids=ids, **options)
    sim.run(2)
    client.enqueue_many("hooks.send", [0.1] * 3, **options)[-1].result(timeout=2)
    earlier = len(SPANS)
    sim.run(4)
    assert min(Counter(started()[earlier:])[id] for id in ids) >= 2


SERVER = """
import os, time
import palm

class Hooks(palm.RegisteredServer):
    @palm.function(concurrency=8, retries=1, backoff=1, max_backoff=1)
    def send(self, log: str) -> int:
        start = time.time()
        time.sleep(0.2)
        with open(log, "a") as file:
            print(self.message.id, start, time.time(), file=file)
        if self.message.id.startswith("fails") and self.message.tries == 1:
            raise ConnectionError("down")
        return os.getpid()
"""


def runs_in(log: Path) -> list[tuple[str, float, float]]:
    lines = map(str.split, log.read_text().splitlines())
    return sorted(((id, float(start), float(end)) for id, start, end in lines), key=lambda run: run[1])


def most_at_once(log: Path) -> int:
    runs = runs_in(log)
    return max(sum(start <= at < end for _, start, end in runs) for _, at, _ in runs)


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")


def test_real_worker_passes_tasks_that_await_a_retry(url: str, tmp_path: Path) -> None:
    (script := tmp_path / "hooks.py").write_text(SERVER.replace("backoff=1", "backoff=3600"))
    log = tmp_path / "log"
    with cluster() as machine, palm.Client(journal=url, timeout=60) as client:
        machine.serve("--journal", url, script=str(script))
        failing = client.enqueue_many("hooks.send", [str(log)] * 2, ids=["fails1", "fails2"], **TENANT)
        client.enqueue_many("hooks.send", [str(log)] * 4, **TENANT)[-1].result()
        assert [task.state for task in failing] == ["waiting"] * 2
        assert b"2 made due" in run_palm("tasks", "run-now", "--all", "--key", "tenant", "--journal", url).stderr
        assert all(task.result() for task in failing)
    assert most_at_once(log) <= 2


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_worker_of_the_previous_release_keeps_the_limit_when_parked_tasks_are_due(
    url: str, released: str, tmp_path: Path
) -> None:
    (script := tmp_path / "hooks.py").write_text(SERVER)
    log = tmp_path / "log"
    with cluster() as real, palm.Client(real.endpoint, journal=url, timeout=60) as client:
        real.start("run", str(script), "--journal", url, script=released).wait_for("serves at")
        tasks = client.enqueue_many("hooks.send", [str(log)] * 6, ids=range(6), delay=1, **TENANT)
        tasks += client.enqueue_many("hooks.send", [str(log)] * 2, ids=["fails1", "fails2"], **TENANT)
        tasks += client.enqueue_many("hooks.send", [str(log)] * 6, **TENANT)
        assert all(task.result() for task in tasks)
        real.start("run", str(script), "--journal", url).wait_for("serves at")
        ids = [f"fails{index}" for index in range(3, 15)]
        assert all(task.result() for task in client.enqueue_many("hooks.send", [str(log)] * 12, ids=ids, **TENANT))
    assert most_at_once(log) <= 2 and len(runs_in(log)) == 16 + 24
