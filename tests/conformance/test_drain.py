"""Draining instances, in the simulator and on real processes with a real etcd."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Protocol

import pytest

from examples.parallel.primes import Primes
from examples.text.clean import Clean
from palm import ButterflyServer, Client, RegisteredServer
from palm.errors import BadRequest, NoSuchServer
from palm.testing.simulate import Simulation
from tests.support import parallel_servers
from tests.support.cluster import Cluster, Running, cluster, wait_until

ROOT = Path(__file__).parents[2]
FILES: dict[str, tuple[type[object], str]] = {
    "clean": (Clean, "examples/text/clean.py"),
    "primes": (Primes, "examples/parallel/primes.py"),
    "shards": (parallel_servers.Shards, "tests/support/parallel_servers.py:Shards"),
    "eights": (parallel_servers.Eights, "tests/support/parallel_servers.py:Eights"),
}

pytestmark = pytest.mark.conformance


class World(Protocol):
    client: Client

    def roll(self, name: str, instances: int) -> Callable[[], bool]:
        """Start to drain and replace the instances one by one. Return a function that tells whether this has
        finished.
        """
        ...


class Simulated:
    def __init__(self, simulation: Simulation) -> None:
        self.client = simulation.client(timeout=120)
        self._simulation = simulation

    def roll(self, name: str, instances: int) -> Callable[[], bool]:
        simulation = self._simulation
        end = simulation.now + instances
        for index in range(instances):
            begin = end - instances + 0.1 + index
            one = f"{name}[{index}]"
            simulation.at(begin, lambda one=one: simulation.drain(one))  # type: ignore[misc]  # bound now
            simulation.at(begin + 0.8, lambda one=one: simulation.restart(one))  # type: ignore[misc]  # bound now
        return lambda: simulation.now > end


class Real:
    def __init__(self, started: Cluster, client: Client, running: list[Running], script: str) -> None:
        self.client = client
        self._started, self._running, self._script = started, running, script

    def roll(self, name: str, instances: int) -> Callable[[], bool]:
        codes: list[int] = []
        for _ in range(instances):  # on this thread, because a process dies with the thread that started it
            self._started.serve(script=self._script)

        def roll() -> None:
            for process in self._running:
                process.process.send_signal(signal.SIGTERM)
                codes.append(process.wait())

        rolling = threading.Thread(target=roll, daemon=True)
        rolling.start()
        return lambda: not rolling.is_alive() and codes == [0] * instances


@contextmanager
def simulated(name: str, instances: int) -> Iterator[World]:
    with Simulation(seed=5) as simulation:
        simulation.serve(FILES[name][0], name=name, instances=instances, service_s=0.02)
        simulation.run(2)
        yield Simulated(simulation)


@contextmanager
def real(name: str, instances: int) -> Iterator[World]:
    with ExitStack() as stack:
        started = stack.enter_context(cluster("wheel"))
        script = str(ROOT / FILES[name][1])
        running = [started.serve(script=script) for _ in range(instances)]
        client = stack.enter_context(Client(started.endpoint, timeout=60))
        wait_until(lambda: len(client.instances()) == instances, 20, lambda: "they are not all there")
        yield Real(started, client, running, script)


MakeWorld = Callable[[str, int], AbstractContextManager[World]]


@pytest.fixture(params=[simulated, real], ids=["sim", "net"])
def make_world(request: pytest.FixtureRequest) -> MakeWorld:
    chosen: MakeWorld = request.param
    return chosen


@pytest.mark.sample("sim-clean.line-200-1", "sim-eights.add_pid-20|-8", "net-clean.line-200-1")
@pytest.mark.parametrize(
    ("route", "payload", "for_each"),
    [
        ("clean.line", b"200", 1),
        pytest.param("primes.below", b"200", 1, marks=pytest.mark.long),
        pytest.param("shards.add_pid", b"20|", 1, marks=pytest.mark.long),
        ("eights.add_pid", b"20|", 8),
    ],
)
def test_rolling_restart_loses_nothing(make_world: MakeWorld, route: str, payload: bytes, for_each: int) -> None:
    """All instances, including the leader, are replaced under load. Each message is delivered once, and each group of a
    reduction has one result.
    """
    name = route.partition(".")[0]
    with make_world(name, 2) as world:
        before = {instance.peer for instance in world.client.instances()}
        is_over = world.roll(name, 2)

        def payloads() -> Iterator[bytes]:
            while not is_over():
                yield payload

        job = world.client.job(payloads(), route, window=32)
        results = list(world.client.submit(job))
        assert job.ledger.adds_up and job.ledger.delivered == job.ledger.sent > 0
        assert len(results) == -(-job.ledger.sent // for_each)
        assert not before & {instance.peer for instance in world.client.instances()}


def test_client_can_drain_one_instance(make_world: MakeWorld) -> None:
    """The instance is chosen by a prefix of its id. An unknown id gives an error that lists the known ones."""
    with make_world("clean", 2) as world:
        first, second = sorted(world.client.instances(), key=lambda one: one.peer)
        [departure] = world.client.drain("clean", instance=first.peer[:12])
        assert departure.instance.peer == first.peer and departure.heard and departure.left
        assert [instance.peer for instance in world.client.instances()] == [second.peer]
        with pytest.raises(BadRequest, match=second.peer):
            world.client.drain("clean", instance="nobody")
        with pytest.raises(NoSuchServer, match="did you mean 'clean'"):
            world.client.drain("clear")


# -- drain duration ---------------------------------------------------------------------------------------------------


class Slow(RegisteredServer):
    def work(self, message: bytes) -> bytes:
        time.sleep(1)
        return message


def seconds_to_drain(simulation: Simulation, name: str) -> float:
    begin = simulation.now
    simulation.drain(name)
    while simulation.instance(name).is_up:
        simulation.run(0.1)
    return simulation.now - begin


@pytest.mark.parametrize("kind", [RegisteredServer, ButterflyServer])
def test_drain_does_not_wait_for_a_vanished_client(kind: type) -> None:
    """The instance holds a hundred seconds of work that no client is waiting for."""
    with Simulation(seed=3) as simulation:
        simulation.serve(type("Slow", (kind,), dict(vars(Slow))), name="slow")
        client = simulation.client()
        results = client.map([b"x"] * 100, "slow.work")
        next(results)
        simulation.cut("client <-> *")
        simulation.run(3)
        assert seconds_to_drain(simulation, "slow[0]") < 2


def test_drain_keeps_at_most_once_results_until_the_client_lease_expires() -> None:
    """The running message takes 3 s, so the connection is known to be down when its result is ready."""
    with Simulation(seed=3) as simulation:
        simulation.serve(Slow, name="slow", service_s=2)
        client = simulation.client()
        next(client.submit(client.job([b"x"] * 100, "slow.work", at_most_once=True)))
        simulation.cut("client <-> *")
        assert 4 < seconds_to_drain(simulation, "slow[0]") < 10


@pytest.mark.parametrize("kind", [RegisteredServer, ButterflyServer])
def test_drain_does_not_wait_for_an_unavailable_registry(kind: type) -> None:
    """Records that cannot be deleted expire with their lease."""
    with Simulation(seed=3) as simulation:
        simulation.serve(type("Slow", (kind,), dict(vars(Slow))), name="slow")
        simulation.run(3)
        simulation.registry_down(60)
        assert seconds_to_drain(simulation, "slow[0]") < 2


def test_killed_client_does_not_keep_an_instance_busy(tmp_path: Path) -> None:
    """Neither the next client nor a drain, which has 30 s, waits for the killed client's ten-minute job."""
    program = tmp_path / "program.py"
    program.write_text(
        "import sys\nfrom palm import Client\n"
        "for result in Client(sys.argv[2]).map([b'0.5'] * 1200, 'letters.nap'):\n    print('one', flush=True)\n"
    )
    with cluster() as make_world:
        server = make_world.serve()
        for _ in range(2):
            job = make_world.start(script=str(program))
            job.wait_for("one")
            job.kill()
            with Client(make_world.endpoint, timeout=60) as client:
                assert client.call("letters.shout", b"x") == b"X"
        server.interrupt()
        assert server.wait(60) == 0
