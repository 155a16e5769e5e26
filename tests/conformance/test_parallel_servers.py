"""Behaviour common to all parallel server kinds, in the simulator and on real processes.

New instances get work at once, cancelled work is not run, and deadlines reach the workers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

import pytest

from palm import AsyncClient, Client, JobCancelled, WaitTimeout
from palm.sim.portal import SimWorld
from palm.testing.simulate import Simulation
from tests.support import parallel_servers
from tests.support.cluster import Cluster, cluster

KINDS = ["butterfly", "shards", "eights"]
"""A butterfly, a scatter-gather, a reducer."""

EIGHT = [b"0|"] * 8
"""Enough messages to get a result from every kind."""

pytestmark = pytest.mark.conformance


class World(Protocol):
    """Two instances of each given kind, one of the other servers of `parallel_servers`, and a client."""

    client: Client
    late_s: float
    """The allowance for delays on a busy machine, or 0 in simulated time."""

    def now(self) -> float:
        """Return the time in seconds."""
        ...

    def join(self, kind: str) -> None:
        """Start one more instance."""
        ...

    def run(self, main: Callable[[AsyncClient], Awaitable[None]]) -> None:
        """Run a program with its own client to completion."""
        ...


class Simulated:
    late_s = 0.0

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.client = simulation.client(timeout=60)

    def now(self) -> float:
        return self._simulation.now

    def join(self, kind: str) -> None:
        self._simulation.restart(f"{kind}[2]")

    def run(self, main: Callable[[AsyncClient], Awaitable[None]]) -> None:
        async def program(_: object) -> None:
            async with AsyncClient(world=SimWorld(self._simulation.cluster, f"async-{self.now()}", "client")) as client:
                await main(client)

        ended: list[None] = []
        host = self._simulation.cluster.world.host(f"program-{self.now()}", machine="client")
        host.loop().run(program, None, lambda task: ended.append(task.result()))
        while not ended and self.now() < 200:
            self._simulation.run(1)
        assert ended


class Real:
    late_s = 10.0
    """Less than the time that the abandoned work would take."""

    def __init__(self, started: Cluster, client: Client) -> None:
        self._started = started
        self.client = client

    def now(self) -> float:
        return time.monotonic()

    def join(self, kind: str) -> None:
        self._started.start("run", f"{parallel_servers.__file__}:{kind.capitalize()}")

    def run(self, main: Callable[[AsyncClient], Awaitable[None]]) -> None:
        async def program() -> None:
            async with AsyncClient(self._started.endpoint) as client:
                await main(client)

        asyncio.run(program())


@contextmanager
def simulated(kinds: Sequence[str]) -> Iterator[World]:
    with Simulation(seed=3) as simulation:
        simulation.serve(parallel_servers.Front, name="front")
        simulation.serve(parallel_servers.TermRecorder, name="term_recorder")
        for kind in kinds:
            simulation.serve(getattr(parallel_servers, kind.capitalize()), name=kind, instances=3)
            simulation.crash(f"{kind}[2]")
        simulation.run(10)  # the lease has expired by then
        yield Simulated(simulation)


@contextmanager
def real(kinds: Sequence[str]) -> Iterator[World]:
    with cluster() as started:
        names = ["Front", "TermRecorder", *(kind.capitalize() for kind in kinds for _ in range(2))]
        for running in [started.start("run", f"{parallel_servers.__file__}:{name}") for name in names]:
            running.wait_for("serves at")
        with Client(started.endpoint, timeout=60) as client:
            yield Real(started, client)


MakeWorld = Callable[[Sequence[str]], AbstractContextManager[World]]


@pytest.fixture(scope="module", params=[simulated, real], ids=["sim", "net"])
def make_world(request: pytest.FixtureRequest) -> MakeWorld:
    return request.param


@pytest.fixture(scope="module", params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def world(make_world: MakeWorld, kind: str) -> Iterator[World]:
    """A world with one kind, because idle instances of the others would cost as much as the tests."""
    with make_world([kind]) as one:
        yield one


def workers(result: bytes) -> set[bytes]:
    return set(result.partition(b"|")[2].split(b","))


def test_leader_is_notified_of_its_term(world: World) -> None:
    """The leader is notified once, with the term that the rest of the cluster sees."""
    assert world.client.call("term_recorder.terms", b"") != b""
    [term_recorder] = [instance for instance in world.client.instances() if instance.server == "term_recorder"]
    assert term_recorder.term and world.client.call("term_recorder.terms", b"") == b"%d" % term_recorder.term


def test_deadlines_reach_the_workers(world: World, kind: str) -> None:
    """A worker sees the time that remains after the previous stage."""
    job = world.client.job(EIGHT, ["front.doze", f"{kind}.time_left"], deadline=30)
    for result in world.client.submit(job):
        assert all(0 < float(left) <= 29.7 for left in result.split(b",")), result
    assert job.ledger.delivered == 8


def test_expired_work_is_not_run(world: World, kind: str) -> None:
    """After a minute of work with a two-second deadline, the next job is answered promptly."""
    begin = world.now()
    job = world.client.job([b"100|"] * 600, f"{kind}.add_pid", deadline=2, errors="skip")
    assert list(world.client.submit(job)) is not None and job.ledger.expired > 300 and job.ledger.adds_up
    assert list(world.client.map(EIGHT, f"{kind}.add_pid"))
    assert 2 <= world.now() - begin < 15 + world.late_s


def test_cancelled_work_is_not_run(world: World, kind: str) -> None:
    """After a job with a minute of queued work is cancelled, the next job is answered promptly."""
    assert seconds_after_a_cancel(world, kind) < 10 + world.late_s


def test_abandoned_calls_are_not_run(world: World, kind: str) -> None:
    """After callers abandon half a minute of work queued at a later stage, the next call is answered promptly."""
    server = "front" if kind == "eights" else kind  # a reducer takes no single calls, so test a plain server instead
    assert seconds_after_giving_up(world, server) < 10 + world.late_s


def seconds_after_giving_up(world: World, kind: str) -> float:
    """Return how long the next call takes after earlier calls were abandoned.

    It takes the same route, because a call on another one would not queue behind them.
    """
    route = ["front.doze", f"{kind}.add_pid"]

    async def give_up(client: AsyncClient) -> None:
        calls = [asyncio.ensure_future(client.call(route, b"1000|")) for _ in range(60)]
        await asyncio.sleep(1)
        for call in calls:
            call.cancel()
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(end, asyncio.CancelledError) for end in ends)
        begin = world.now()
        assert await client.call(route, b"0|", timeout=100)
        seconds.append(world.now() - begin)

    seconds: list[float] = []
    world.run(give_up)
    return seconds[0]


def seconds_after_a_cancel(world: World, kind: str) -> float:
    """Return how long the next job takes after a job was cancelled."""
    job = world.client.job([b"100|"] * 600, f"{kind}.add_pid", errors="yield")
    results = world.client.submit(job, timeout=1)
    try:
        next(results), next(results)  # the first one opens the window
    except WaitTimeout:
        pass  # a reducer has no result yet
    job.cancel()
    begin = world.now()
    assert all(isinstance(end, bytes | JobCancelled) for end in results)
    assert job.ledger.adds_up and job.ledger.failed > 300
    assert list(world.client.map(EIGHT, f"{kind}.add_pid"))
    return world.now() - begin


def test_new_instance_gets_work_immediately(world: World, kind: str) -> None:
    """An instance that joins during a long job gets its share from its first result on."""
    before: set[bytes] = set()
    after: list[bool] = []

    def source() -> Iterator[bytes]:
        for _ in range(40_000):
            if len(after) >= 25:
                return
            yield b"10|"

    job = world.client.job(source(), f"{kind}.add_pid", window=64)
    for index, result in enumerate(world.client.submit(job)):
        if index < 20:
            before |= workers(result)
            if index == 19:
                world.join(kind)
        elif after or workers(result) - before:
            after.append(bool(workers(result) - before))
    assert len(after) >= 25, f"only the old instances {before} got work"
    assert sum(after) >= len(after) / 5, f"{sum(after)} of {len(after)}"
