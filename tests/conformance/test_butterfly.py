"""The guarantees of butterfly servers, tested in the simulator and on real processes with a real etcd."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Protocol

import pytest

from examples.parallel.fragile import Fragile
from examples.parallel.primes import Primes
from palm import Client, DeadLettered
from palm.testing.simulate import Simulation
from tests.support.cluster import Cluster, Running, cluster, wait_until

EXAMPLES = Path(__file__).parents[2] / "examples" / "parallel"
PRIMES = [b"%d" % count for count in (8, 25, 46)]
LIMITS = [b"20", b"100", b"200"]

pytestmark = pytest.mark.conformance


class World(Protocol):
    """Some instances of one butterfly server, and a client."""

    client: Client

    def crash(self, role: str) -> None:
        """Kill an instance whose current role is `leader` or `worker`."""
        ...


class Simulated:
    def __init__(self, simulation: Simulation, name: str) -> None:
        self.client = simulation.client(timeout=120)
        self._simulation = simulation
        self._name = name

    def crash(self, role: str) -> None:
        leading = {instance.name for instance in self._simulation.cluster.leader(self._name)}
        alive = [instance for instance in self._simulation.cluster.instances[self._name] if instance.is_up]
        self._simulation.crash(next(one.name for one in alive if (one.name in leading) == (role == "leader")))


class Real:
    def __init__(self, started: Cluster, running: list[Running], client: Client) -> None:
        self.client = client
        self._running = running

    def crash(self, role: str) -> None:
        alive = [process for process in self._running if process.process.poll() is None]
        leading = [instance for instance in alive if "is led by this instance" in instance.output]
        assert leading, "somebody leads"
        chosen = leading if role == "leader" else [instance for instance in alive if instance not in leading]
        chosen[0].kill()


@contextmanager
def simulated(server: type[object], name: str, instances: int) -> Iterator[World]:
    with Simulation(seed=5) as simulation:
        simulation.serve(server, name=name, instances=instances, service_s=0.005)
        simulation.run(2)
        yield Simulated(simulation, name)


@contextmanager
def real(server: type[object], name: str, instances: int) -> Iterator[World]:
    with ExitStack() as stack:
        started = stack.enter_context(cluster("wheel"))
        script = str(EXAMPLES / f"{name}.py")
        running = [started.serve("--info", script=script) for _ in range(instances)]
        wait_until(
            lambda: any("is led by this instance" in process.output for process in running),
            20,
            lambda: "nobody leads: " + "".join(process.output for process in running),
        )
        yield Real(started, running, stack.enter_context(Client(started.endpoint, timeout=60)))


MakeWorld = Callable[[type[object], str, int], AbstractContextManager[World]]


@pytest.fixture(params=[simulated, real], ids=["sim", "net"])
def make_world(request: pytest.FixtureRequest) -> MakeWorld:
    chosen: MakeWorld = request.param
    return chosen


def test_single_instance_delivers_each_message_once(make_world: MakeWorld) -> None:
    """The tests below get the same results from the same code with several instances."""
    with make_world(Primes, "primes", 1) as world:
        assert sorted(world.client.map(LIMITS * 20, "primes.below")) == sorted(PRIMES * 20)


@pytest.mark.parametrize("role", ["worker", "leader"])
def test_killed_instance_loses_no_message(make_world: MakeWorld, role: str) -> None:
    """Whether the leader or a worker is killed during a job, each message is delivered once and the ledger balances."""
    with make_world(Primes, "primes", 3) as world:
        job = world.client.job((LIMITS[n % 3] for n in range(120)), "primes.below", window=32)
        results = []
        for n, result in enumerate(world.client.submit(job)):
            results.append(result)
            if n == 40:
                world.crash(role)
        assert sorted(results) == sorted(PRIMES * 40)
        assert job.ledger.adds_up and job.ledger.delivered == 120


def test_message_that_kills_its_workers_is_dead_lettered(make_world: MakeWorld) -> None:
    """After three crashes the caller gets `DeadLettered`, which lists them. All other messages get their results."""
    with make_world(Fragile, "fragile", 5) as world:
        results = list(world.client.map([b"x"] * 50 + [b""] + [b"x"] * 50, "fragile.measure", errors="yield"))
        dead = [result for result in results if isinstance(result, DeadLettered)]
        assert len(dead) == 1 and "3 instances of" in str(dead[0])
        assert results.count(b"1") == 100


@pytest.mark.long
def test_development_registry_restart_loses_no_message_and_keeps_a_leader() -> None:
    """The registry is killed during a job, stays down for longer than a lease, and restarts empty."""
    over = threading.Event()
    with ThreadPoolExecutor(1) as pool, cluster() as started, Client(started.endpoint, timeout=60) as client:
        running = [started.serve("--info", script=str(EXAMPLES / "primes.py")) for _ in range(3)]
        job = client.job(iter(lambda: None if over.wait(0.1) else LIMITS[0], None), "primes.below", window=8)
        results = pool.submit(lambda: sum(1 for _ in client.submit(job)))
        try:
            wait_until(lambda: job.ledger.delivered > 0, 20, lambda: "nothing is delivered")
            assert started.registry is not None
            started.registry.kill()
            time.sleep(7)
            before = job.ledger.delivered
            wait_until(lambda: job.ledger.delivered > before + 8, 20, lambda: "nothing is dispatched in the outage")
            started.start_registry()
            for process in running:
                process.wait_for("it is registered again")
        finally:
            over.set()
        assert results.result() == job.ledger.delivered == job.ledger.sent
        wait_until(lambda: roles(client) == ["leader", "worker", "worker"], 20, lambda: str(roles(client)))


def roles(client: Client) -> list[str]:
    return sorted(instance.role for instance in client.instances() if instance.server == "primes")
