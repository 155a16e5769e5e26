"""A server name belongs to one kind of server, in the simulator and on real processes with a real etcd."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Protocol

import pytest

from examples.parallel.primes import Primes
from examples.text.clean import Clean
from palm.errors import NameTaken
from palm.process.options import EXIT_USAGE_ERROR
from palm.sim.cluster import ServerSpec, SimInstance
from palm.testing.simulate import Simulation
from tests.support.cluster import Cluster, Running, cluster, wait_until
from tests.support.forking_cluster import forking_cluster

EXAMPLES = Path(__file__).parents[2] / "examples"
SCRIPTS = {"clean": str(EXAMPLES / "text" / "clean.py"), "primes": str(EXAMPLES / "parallel" / "primes.py")}
CLASSES: dict[str, type[object]] = {"clean": Clean, "primes": Primes}

pytestmark = pytest.mark.conformance


class World(Protocol):
    """Starts instances of a RegisteredServer (`clean`) and a ButterflyServer (`primes`), all under the name `same`."""

    def start(self, *which: str) -> None:
        """Start one instance of each at the same time."""
        ...

    def kinds(self) -> list[str]:
        """Return the kinds of the registered instances."""
        ...

    def refusals(self, count: int) -> list[str]:
        """Wait until `count` instances have been rejected, and return their error messages."""
        ...

    def end(self) -> None:
        """Stop all serving instances gracefully."""
        ...


class Simulated:
    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._client = simulation.client()
        self._all: list[SimInstance] = []

    def start(self, *which: str) -> None:
        cluster = self._simulation.cluster
        for one in which:
            cluster.add_server(ServerSpec(name="same", make=CLASSES[one], machines=[]))
            self._all.append(SimInstance("same", len(self._all), f"place-{len(self._all)}"))
            cluster.start(self._all[-1])
        self._simulation.run(1)

    def kinds(self) -> list[str]:
        return [instance.kind for instance in self._client.instances()]

    def refusals(self, count: int) -> list[str]:
        refusal_text = [str(instance.refused) for instance in self._all if instance.refused is not None]
        assert all(isinstance(one.refused, NameTaken | None) for one in self._all) and len(refusal_text) == count
        return refusal_text

    def end(self) -> None:
        for instance in self._all:
            self._simulation.cluster.drain(instance)
        self._simulation.run(2)


class Real:
    def __init__(self, started: Cluster) -> None:
        self._started = started
        self._all: list[Running] = []

    def start(self, *which: str) -> None:
        new = [self._started.start("run", SCRIPTS[one], "--name", "same") for one in which]
        self._all += new
        wait_until(
            lambda: all("serves at" in one.output or one.process.poll() is not None for one in new),
            30,
            lambda: "".join(one.output for one in new),
        )

    def kinds(self) -> list[str]:
        from palm import Client

        with Client(self._started.endpoint) as client:
            return [instance.kind for instance in client.instances()]

    def refusals(self, count: int) -> list[str]:
        ended = [instance for instance in self._all if instance.process.poll() is not None]
        assert [one.process.returncode for one in ended] == [EXIT_USAGE_ERROR] * count
        return [one.output for one in ended]

    def end(self) -> None:
        alive = [instance for instance in self._all if instance.process.poll() is None]
        for one in alive:
            one.process.send_signal(signal.SIGTERM)
        assert [instance.wait() for instance in alive] == [0] * len(alive)
        self._all = [instance for instance in self._all if instance not in alive]


@contextmanager
def simulated() -> Iterator[World]:
    with Simulation(seed=5) as simulation:
        yield Simulated(simulation)


@contextmanager
def real() -> Iterator[World]:
    with cluster("wheel") as started:
        yield Real(started)


@pytest.fixture(params=[simulated, real], ids=["sim", "net"])
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    made: Callable[[], AbstractContextManager[World]] = request.param
    with made() as one:
        yield one


def test_second_kind_under_one_name_is_rejected(world: World) -> None:
    """The error names the existing server's kind, functions and host, and the fix. More instances of the first kind can
    still join.
    """
    world.start("clean")
    world.start("primes", "clean")
    assert world.kinds() == ["RegisteredServer"] * 2
    [refusal_text] = world.refusals(1)
    assert (
        "'same' is a RegisteredServer" in refusal_text
        and "serves line under that name; this is a ButterflyServer" in refusal_text
    )
    assert " on " in refusal_text and "palm drain same" in refusal_text


def test_one_of_two_kinds_that_start_together_is_rejected(world: World) -> None:
    """Either kind may win, as the registry decides in one transaction."""
    world.start("clean", "primes", "clean", "primes")
    assert len(set(world.kinds())) == 1 and len(world.kinds()) == 2
    world.refusals(2)


def test_name_is_free_after_its_last_instance_leaves(world: World) -> None:
    world.start("clean", "clean")
    world.end()
    world.start("primes")
    assert world.kinds() == ["ButterflyServer"] and world.refusals(0) == []


def test_workers_of_the_wrong_kind_are_not_restarted() -> None:
    """The supervisor exits when the first worker is rejected."""
    with forking_cluster() as started:
        started.serve("--name", "same", script=SCRIPTS["clean"])
        supervisor = started.start("run", SCRIPTS["primes"], "--name", "same", "--workers", "2")
        assert supervisor.wait() == EXIT_USAGE_ERROR
        assert "palm drain same" in supervisor.output and "a new one starts" not in supervisor.output
