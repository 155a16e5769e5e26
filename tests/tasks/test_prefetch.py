"""With `prefetch`, a worker claims some tasks before it has slots for them, and so does not wait for its journal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from dataclasses import replace
from random import Random

import pytest

import palm
from palm.runtime.user_code.declarations.options import Options, options_of
from palm.tasks.django_tasks import DjangoProject
from palm.testing import Simulation
from tests.tasks.test_django_tasks import OPTIONS, SHARED, Catalog, name_of, payload

KINDS = "def", "async", "process", "django", "django with timeout"
ROUTE = "django.run"
EAGER = payload("shop.eager")


@pytest.mark.parametrize("decorator", [palm.function, palm.rpc])
def test_invalid_prefetch_is_refused(decorator) -> None:
    for value in 0, -1, 1.01, True, "0.5", float("nan"):
        with pytest.raises(palm.BadRequest, match="prefetch is .*seconds above 0, up to 1$"):
            decorator(prefetch=value)(lambda self, text: text)
    for option in "at_most_once", "live":
        with pytest.raises(palm.BadRequest, match=f"{option}.* and prefetch"):
            decorator(prefetch=0.5, **{option: True})(lambda self, text: text)


def test_calls_keep_their_fast_path() -> None:
    assert options_of(palm.function(prefetch=1)(lambda self, text: text)).is_plain


class Cluster:
    """One worker whose journal is 40 ms away. Its tasks take `work_s`."""

    def __init__(self, sim: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sim, self.client, self._monkeypatch = sim, sim.client(), monkeypatch
        self.started: list[str] = []
        self.work_s = 0.1

    def serve(self, kind: str, prefetch: float | None = 0.5, slots: int = 1) -> None:
        def run(server, payload: bytes) -> None:
            self.started.append(server.message.id)
            time.sleep(self.work_s)

        async def run_async(server, payload: bytes) -> None:
            self.started.append(server.message.id)
            await asyncio.sleep(self.work_s)

        decorate = palm.function(prefetch=prefetch, concurrency=slots, process=kind == "process")
        members = {"run": decorate(run_async if kind == "async" else run)}
        if kind.startswith("django"):
            options = SHARED if kind == "django" else Options(process=True, timeout_ns=10**12)
            self._monkeypatch.setitem(OPTIONS, "shop.eager", replace(options, prefetch_ns=options_of(run).prefetch_ns))
            run._palm_options = replace(SHARED, concurrency=slots, name_of=name_of)
            run._palm_project = DjangoProject("default", {})
            members["_palm_catalog"] = Catalog([])
        self.sim.journal.round_trip_ns = 40_000_000
        self.sim.serve(type("Worker", (palm.RegisteredServer,), members), name="django")

    def unstarted(self, where: str = "state = 'running'") -> set[str]:
        [rows] = self.sim.journal.read([(f"SELECT id FROM palm_tasks WHERE {where}", ())])
        return {id for (id,) in rows}.difference(self.started)

    def longest_wait_s(self, where: str, seconds: int) -> float:
        """Run the simulation, and return the longest time for which one of these tasks was claimed and unstarted."""
        waits: dict[str, float] = {}
        longest_s = 0.0
        for _ in range(50 * seconds):
            self.sim.run(0.02)
            waits = {id: waits.get(id, -0.02) + 0.02 for id in self.unstarted(f"state = 'running' AND {where}")}
            longest_s = max([longest_s, *waits.values()])
        return longest_s


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    with Simulation(seed=1) as sim:
        yield Cluster(sim, monkeypatch)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("prefetch", "slots"), [(None, 1), (0.5, 1), (1, 3)])
def test_slots_stay_busy_only_with_prefetch(cluster: Cluster, kind: str, prefetch, slots: int) -> None:
    cluster.client.enqueue_many(ROUTE, [EAGER] * 100 * slots)
    cluster.serve(kind, prefetch, slots)
    cluster.sim.run(4)
    before = len(cluster.started)
    cluster.sim.run(4)
    busy_share = (len(cluster.started) - before) / (40 * slots)
    assert busy_share >= 0.95 if prefetch else busy_share < 0.75
    assert len(cluster.unstarted()) <= slots * (1 + 10 * (prefetch or 0))
    assert len(set(cluster.started)) == len(cluster.started)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("work_s", [0.004, 0.1])
@pytest.mark.parametrize("is_stopped", [True, False])
def test_stop_or_slow_task_returns_the_unstarted_claims_at_no_cost(cluster: Cluster, kind, work_s, is_stopped) -> None:
    cluster.work_s = work_s
    cluster.client.enqueue_many(ROUTE, [EAGER] * round(4 / work_s))
    cluster.serve(kind, prefetch=1)
    cluster.sim.run(2.6)
    cluster.work_s = 60
    cluster.sim.run(0.1)
    assert len(cluster.unstarted()) >= 3
    if is_stopped:
        cluster.sim.drain("django[0]")
    cluster.sim.run(0.5 if is_stopped else 2.5)
    assert not cluster.unstarted("state <> 'ready' OR attempts > 0 OR crashes > 0 OR holder IS NOT NULL")


@pytest.mark.parametrize("kind", ["def", "django"])
def test_crash_charges_the_prefetched_tasks_and_loses_none(cluster: Cluster, kind: str) -> None:
    cluster.client.enqueue_many(ROUTE, [EAGER] * 40)
    cluster.serve(kind)
    cluster.sim.run(3)
    cluster.sim.crash("django[0]")
    prefetched = cluster.unstarted()
    cluster.sim.restart("django[0]")
    cluster.sim.run(20)
    assert len(prefetched) >= 2 and len(set(cluster.started)) == 40
    assert {cluster.client.task(id).info().attempts for id in prefetched} == {2}


@pytest.mark.parametrize("kind", ["def", "django"])
def test_tasks_with_a_limit_are_not_prefetched_after_others(cluster: Cluster, kind: str) -> None:
    cluster.client.enqueue_many(ROUTE, [EAGER] * 20)
    limited = [cluster.client.enqueue(ROUTE, EAGER, key="tenant", limit=8).id for _ in range(8)]
    cluster.serve(kind)
    assert cluster.longest_wait_s("key IS NOT NULL", 9) <= 0.101  # the claim's own round trips
    assert cluster.started[20:] == limited


@pytest.mark.parametrize("slots", [1, 3])
def test_django_tasks_without_prefetch_never_wait_for_a_slot(cluster: Cluster, slots: int) -> None:
    rng = Random(slots)
    names = rng.choices(["shop.eager", "shop.plain", "shop.once"], [10, 1, 1], k=60)
    ids = [cluster.client.enqueue(ROUTE, payload(name)).id for name in names]
    cluster.serve("django", slots=slots)
    assert cluster.longest_wait_s("name <> 'shop.eager'", 18) <= 0.181  # the claim's own round trips
    assert cluster.started == ids if slots == 1 else sorted(cluster.started) == sorted(ids)
