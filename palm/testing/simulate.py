"""`Simulation` and `simulate`: a user's server classes in a simulated cluster.

    with simulate(SomeServer, name="my_server", instances=3, seed=7) as sim:
        assert sorted(sim.client().map(payloads, "my_server.business_logic")) == ...

The client is a `palm.Client` and the servers are what `palm run` would run. Only the network, the registry and time are
simulated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Self, TypeVar

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.client.middleware import ClientMiddleware
from palm.core.client.window import WINDOW
from palm.errors import BadRequest, HarnessError, did_you_mean
from palm.scenario.run.simulation import cluster_with
from palm.scenario.world import OPTIONS, RegistryBlock
from palm.server.dispatching import start_dispatcher
from palm.sim.cluster import ServerSpec, SimInstance
from palm.sim.draws import Distribution, Fixed
from palm.sim.history import EntryKind, History
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Link
from palm.sim.processor import FREE, Costs
from palm.sim.timing import default_link, default_service_time
from palm.sim.user_code import sandbox
from palm.sim.user_code.kept import modules_around
from palm.sim.user_code.refused import RefusedCall, refused_in
from palm.testing.clients import ClientProcess, RecordedAsyncClient, RecordedClient
from palm.testing.fault_controls import NO_END_S
from palm.testing.recorder import Recorded
from palm.testing.scripting import assert_check, read_block
from palm.testing.services import OutsideServices

Value = TypeVar("Value")

CLIENT_PLACE = "client"
_QUOTED_CHARACTERS = 100
"""The number of leading characters of an unsupported call's error text to look for in a failed message's error."""


class Simulation(OutsideServices):
    """A simulated cluster for a test. Use it in a `with` block. All times are simulated seconds.

    By default each instance runs on a host with the instance's name, such as `orders[0]`. Clients run on the host
    `client`, and the registry on `registry`.

    Args:
        seed: Determines everything that is random, including latencies and the order of tasks. Seed 0 has no jitter.
        registry: The `world.registry` block of a scenario file, such as `{"members": 3, "lease": {"ttl": 10}}`.
        can_be_secure: Allow `inject("secure")`. Each process then watches the registry for the secure mode.
        durable: Whether stores are kept on disk, for servers that do not say.
    """

    def __init__(
        self,
        *,
        seed: int = 0,
        registry: Mapping[str, Any] | None = None,
        can_be_secure: bool = False,
        durable: bool = False,
    ) -> None:
        block = RegistryBlock() if registry is None else read_block(RegistryBlock, registry, "registry")
        super().__init__(cluster_with(block, seed))
        self.cluster.can_be_secure = can_be_secure
        self.cluster.start_dispatcher = start_dispatcher
        self.cluster.world.network.default_link = default_link(seed)
        self.cluster.world.fabric.orders_peers = seed == 0
        self.cluster.world.network.add_host(CLIENT_PLACE)
        self._durable = durable
        self._clients: list[RecordedClient | RecordedAsyncClient] = []
        self._program: Host | None = None
        """The process of the coroutines that `complete` runs."""
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._stack.enter_context(sandbox.installed(modules_around(self._modules.values())))
        Recorded.latest = self.told
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        swallowed: list[RefusedCall] = []
        try:
            if kind is None:
                for client in self._clients:
                    if isinstance(client, RecordedAsyncClient):
                        self.complete(client.aclose())
                    else:
                        client.close()
                swallowed = self._swallowed()
        finally:
            self.told.end()
            with self._stack:
                self.cluster.world.close()
        if swallowed:
            lines = "".join(f"\n  {one}" for one in swallowed)
            raise HarnessError(f"user code ignored errors that only the simulator raises:{lines}")

    def _swallowed(self) -> list[RefusedCall]:
        """Return the calls that the simulator refused as unsupported but that failed no message, so went unnoticed."""
        failures = "\n".join(one.detail for one in self.cluster.recorder.entries if one.kind is EntryKind.FAILED)
        return [one for one in refused_in(self._kernel) if one.reason[:_QUOTED_CHARACTERS] not in failures]

    # -- servers and clients ------------------------------------------------------------------------------------------

    def add_host(self, name: str, *, zone: str = "", cores: int | None = None) -> None:
        """Add a machine, for `serve(hosts=...)` and `client(host=...)`.

        Args:
            name: The name of the host.
            zone: A name that several hosts share. Links and faults refer to it as `zone:NAME`.
            cores: How many of its processes can compute at the same time. None means no limit.
        """
        self.cluster.world.network.add_host(name, zone)
        self.cluster.world.machine(name, cores)
        self.told.hosts[name] = {**({"zone": zone} if zone else {}), **({"cores": str(cores)} if cores else {})}

    def serve(
        self,
        server: Callable[[], object],
        *,
        name: str,
        instances: int = 1,
        functions: Sequence[str] = (),
        service_s: float | Distribution | None = None,
        durable: bool | None = None,
        hosts: Sequence[str] = (),
        cpu_s: float | Distribution | None = None,
        options: Mapping[str, int] | None = None,
    ) -> list[SimInstance]:
        """Start instances of a server.

        Args:
            server: The server's class, or a factory. Each process gets its own object.
            name: The name under which clients reach it.
            instances: How many instances to start.
            functions: The methods that may be called. By default, all public methods.
            service_s: How long a message takes, in seconds or as a distribution from `palm.sim.draws`. The simulator
                cannot measure your code. By default the seed picks a time of at most a millisecond.
            durable: Keep each replica of the store on a disk, as `palm run --db` does. The default is True under
                `explore` and False otherwise.
            hosts: The hosts on which the instances run, in turn. By default each has its own.
            cpu_s: The CPU time that a message needs, for which the processes of a host compete.
            options: Settings of the server, as in a scenario file, such as `{"max_in_flight": 10}`.

        Returns:
            The instances, which are named `name[0]`, `name[1]` and so on.

        Raises:
            BadRequest: If a function or an option does not exist.
            StartFailed: If the constructor raises.
        """
        for option in options or {}:
            if option not in OPTIONS:
                raise BadRequest(f"no option {option!r}{did_you_mean(option, OPTIONS)}; there are {', '.join(OPTIONS)}")
        self._adopt(server)
        places = [hosts[index % len(hosts)] if hosts else f"{name}[{index}]" for index in range(instances)]
        for place in places:
            self._ensure_host(place)
        spec = ServerSpec(
            name=name,
            make=server,
            places=places,
            functions=tuple(functions),
            service=default_service_time(self._kernel.seed, name) if service_s is None else _distribution(service_s),
            costs=FREE if cpu_s is None else Costs(handling=_distribution(cpu_s)),
            options=options or {},
            durable=self._durable if durable is None else durable,
        )
        self.told.servers.append(spec)
        return self.cluster.add_server(spec)

    def client(
        self,
        *,
        timeout: float | None = None,
        window: int = WINDOW,
        host: str = CLIENT_PLACE,
        name: str = "client",
        middleware: Iterable[ClientMiddleware] = (),
    ) -> Client:
        """Start a client process, which is closed at the end of the simulation.

        Args:
            timeout: The default timeout of calls, in seconds.
            window: How many messages of a job may be in flight.
            host: The host on which it runs.
            name: The name that functions see as `self.message.caller`.
            middleware: Functions that run around each call, stream and job, as for `Client`.

        Returns:
            The client. The simulation runs while the client waits.
        """
        client = RecordedClient(
            world=(world := self._client_world(host)), timeout=timeout, window=window, middleware=middleware
        )
        client.process, world.caller = world.adopt(client), name
        self._clients.append(client)
        return client

    def async_client(
        self,
        *,
        timeout: float | None = None,
        window: int = WINDOW,
        host: str = CLIENT_PLACE,
        name: str = "client",
        middleware: Iterable[ClientMiddleware] = (),
    ) -> AsyncClient:
        """Start a client process for the coroutines that `complete` runs.

        Args:
            timeout: The default timeout of calls, in seconds.
            window: How many messages of a job may be in flight.
            host: The host on which it runs.
            name: The name that functions see as `self.message.caller`.
            middleware: Functions that run around each call, stream and job, as for `Client`.

        Returns:
            The client.
        """
        client = RecordedAsyncClient(
            world=(world := self._client_world(host)), timeout=timeout, window=window, middleware=middleware
        )
        client.process, world.caller = world.adopt(client), name
        self._clients.append(client)
        return client

    def complete(self, coroutine: Coroutine[Any, Any, Value], *, timeout: float = NO_END_S) -> Value:
        """Run a coroutine on a simulated event loop, as `asyncio.run` does.

        Args:
            coroutine: The coroutine, which usually uses an `async_client`.
            timeout: Simulated seconds to wait for it.

        Returns:
            The coroutine's result.

        Raises:
            AssertionError: If it has not finished in time.
        """
        if self._program is None:
            self.let_servers_start()
            self._program = self.cluster.world.host("program", place=CLIENT_PLACE)
        ended: list[asyncio.Task[Value]] = []
        self._program.loop().run(lambda _: coroutine, None, ended.append)
        if not self._kernel.run_until(lambda: bool(ended), self._after(timeout)):
            raise AssertionError(f"the coroutine has not ended after {timeout:g} simulated seconds")
        self.settle()
        return ended[0].result()

    def _client_world(self, host: str) -> ClientProcess:
        self._ensure_host(host)
        name = f"client-{len(self._clients)}"
        process = self._client_processes[name] = ClientProcess(self, name, host)
        return process

    def _ensure_host(self, name: str) -> None:
        if not self.cluster.world.network.knows(name):
            self.cluster.world.network.add_host(name)

    # -- what happened ------------------------------------------------------------------------------------------------

    @property
    def trace_hash(self) -> str:
        """A hash of everything that has happened so far. Runs with the same seed have the same hash."""
        return self._kernel.trace.hexdigest()

    @property
    def history(self) -> History:
        """The events so far, in the form that a scenario's custom check receives. Jobs are named `job-0`, `job-1` and
        so on.
        """
        return History(
            entries=tuple(self.cluster.recorder.entries),
            end_ns=self._kernel.now,
            seed=self._kernel.seed,
            active=self._script.intervals(),
            touched=self._script.touched(),
            counts={name: sent.job.ledger for name, sent in self.told.named_jobs.items() if sent.job is not None},
            sizes=self.cluster.sizes,
            left_open=self.left_open(),
        )

    def count(self, event: str, *, who: str | None = None) -> int:
        """Count events, as `sometimes` and `never` do in a scenario file.

        Args:
            event: The kind of event, such as `"redelivered"` or `"elected"`.
            who: Count only the events of this server or instance.

        Returns:
            How often it has happened so far.

        Raises:
            BadRequest: If there is no such event.
        """
        known = [kind.value for kind in EntryKind]
        if event not in known:
            raise BadRequest(f"no event {event!r}{did_you_mean(event, known)}")
        entries = self.cluster.recorder.entries
        return sum(one.kind.value == event and who in (None, one.server, one.instance) for one in entries)

    def check(self, name: str, **keys: Any) -> None:
        """Assert that a check of a scenario file's `expect` block holds.

        Args:
            name: The check, such as `"latency"` or `"one-holder"`.
            **keys: Its keys. Jobs are named `job-0`, `job-1` and so on, in the order in which they started.

        Raises:
            AssertionError: If the check is broken or inconclusive.
            BadRequest: If the check or a key is unknown.

        Example:
            sim.check("latency", job="job-0", p99=0.05)
        """
        assert_check(name, keys, self.history, self.told.named_jobs)

    def left_open(self) -> list[str]:
        """Look for leaks.

        Returns:
            A description of everything that processes still hold for finished jobs. Normally empty.
        """
        return self.cluster.left_open()


def _distribution(seconds: float | Distribution) -> Distribution:
    return Fixed(round(seconds * NANOSECONDS)) if isinstance(seconds, int | float) else seconds


def simulate(
    server: Callable[[], object],
    *,
    name: str,
    instances: int = 1,
    seed: int = 0,
    functions: Sequence[str] = (),
    service_s: float | Distribution | None = None,
    durable: bool = False,
) -> Simulation:
    """Create a simulated cluster with one server. `Simulation.serve` adds more.

    All instances and the test share the global variables of the server's module. A global list can therefore record
    what ran, and a global dict can stand in for a database. Real processes each have their own globals, and lose them
    in a crash.

    Args:
        server: The server's class, or a factory.
        name: The name under which clients reach it.
        instances: How many instances to start.
        seed: Determines everything that is random, including latencies and the order of tasks.
        functions: The methods that may be called. By default, all public methods.
        service_s: How long a message takes. By default the seed picks a time of at most a millisecond.
        durable: Keep each replica of the store on a disk, as `palm run --db` does.

    Returns:
        The simulation, for use in a `with` block.
    """
    simulation = Simulation(seed=seed)
    simulation.serve(server, name=name, instances=instances, functions=functions, service_s=service_s, durable=durable)
    return simulation


__all__ = ["Link", "Simulation", "simulate"]
