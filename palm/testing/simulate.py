"""Defines `Simulation` and `simulate`, which run a user's server classes in a simulated cluster.

    with simulate(SomeServer, name="my_server", instances=3, seed=7) as sim:
        assert sorted(sim.client().map(payloads, "my_server.business_logic")) == ...

The clients and servers in a simulation run the same code as in production. Only the network, the registry (etcd) and
time are simulated.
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
from palm.sim.user_code.references import related_modules
from palm.sim.user_code.refused_calls import RefusedCall, refused_in
from palm.testing.clients import ClientProcess, RecordedAsyncClient, RecordedClient
from palm.testing.fault_controls import FOREVER_S
from palm.testing.recorder import Recording
from palm.testing.scripting import assert_check, read_block
from palm.testing.services import ExternalServices

Value = TypeVar("Value")

CLIENT_HOST = "client"
_QUOTED_CHARACTERS = 100
"""How many leading characters of the simulator's "unsupported call" error are searched for in the errors of failed
messages. A match shows that the unsupported call made a message fail.
"""


class Simulation(ExternalServices):
    """A simulated cluster for a test, to be used as a context manager. All times are in simulated seconds.

    By default each server instance runs on its own host, which has the same name as the instance, such as `orders[0]`.
    Clients run on the host named `client`, and the registry (etcd) runs on the host named `registry`.

    Args:
        seed: The random seed, which determines latencies, the order of tasks and all other randomness. With seed 0,
            latencies do not vary.
        registry: Settings of the simulated registry, in the format of a scenario file's `world.registry` block, such as
            `{"members": 3, "lease": {"ttl": 10}}`.
        can_be_secure: Whether the test may switch the cluster to secure mode with `inject("secure")`. If True, every
            process watches the registry for that switch.
        durable: Whether servers keep their key-value stores on disk by default. The `durable` argument of `serve`
            overrides this default.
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
        self.cluster.world.network.add_host(CLIENT_HOST)
        self._durable = durable
        self._clients: list[RecordedClient | RecordedAsyncClient] = []
        self._program: Host | None = None
        """The simulated process that runs the coroutines passed to `complete`."""
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._stack.enter_context(sandbox.installed(related_modules(self._modules.values())))
        Recording.latest = self.recording
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        ignored: list[RefusedCall] = []
        try:
            if kind is None:
                for client in self._clients:
                    if isinstance(client, RecordedAsyncClient):
                        self.complete(client.aclose())
                    else:
                        client.close()
                ignored = self._ignored_errors()
        finally:
            self.recording.stop()
            with self._stack:
                self.cluster.world.close()
        if ignored:
            lines = "".join(f"\n  {call}" for call in ignored)
            raise HarnessError(f"user code ignored errors that only the simulator raises:{lines}")

    def _ignored_errors(self) -> list[RefusedCall]:
        """Return the calls that the simulator does not support and whose errors went unnoticed. The simulator raised an
        error for each of these calls, but the user's code silently ignored the error.
        """
        failures = "\n".join(entry.detail for entry in self.cluster.recorder.entries if entry.kind is EntryKind.FAILED)
        return [call for call in refused_in(self._kernel) if call.reason[:_QUOTED_CHARACTERS] not in failures]

    # -- servers and clients ------------------------------------------------------------------------------------------

    def add_host(self, name: str, *, zone: str = "", cores: int | None = None) -> None:
        """Add a simulated machine, whose name can then be passed to `serve(hosts=...)` and `client(host=...)`.

        Args:
            name: The name of the host.
            zone: The name of a group of hosts, such as an availability zone. Network settings and faults can select
                all hosts in the group with `zone:NAME`.
            cores: How many processes on the host can compute at the same time. None means no limit.
        """
        self.cluster.world.network.add_host(name, zone)
        self.cluster.world.cpu_of(name, cores)
        self.recording.hosts[name] = {**({"zone": zone} if zone else {}), **({"cores": str(cores)} if cores else {})}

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
        """Start instances of a server in the simulated cluster.

        Args:
            server: The server's class, or a factory function. Each simulated process gets its own server object.
            name: The name that clients use to address the server.
            instances: How many instances to start.
            functions: The methods that clients may call. By default, clients may call all public methods.
            service_s: The simulated time that handling one message takes, in seconds or as a distribution from
                `palm.sim.draws`. The simulator does not measure how long your code really runs. The default is a time
                of at most a millisecond, chosen by the random seed.
            durable: Whether each instance keeps its replica of the key-value store on disk, as with `palm run --db`.
                The default is True in tests decorated with `explore`, and False otherwise.
            hosts: The hosts to which the instances are assigned, round-robin. By default each instance has its own
                host.
            cpu_s: The CPU time that handling one message needs. Processes on the same host compete for its cores.
            options: Settings of the server, as in a scenario file, such as `{"max_in_flight": 10}`.

        Returns:
            The instances, which are named `name[0]`, `name[1]` and so on.

        Raises:
            BadRequest: If a function or an option does not exist.
            StartFailed: If the server's constructor raises an exception.
        """
        for option in options or {}:
            if option not in OPTIONS:
                raise BadRequest(
                    f"unknown option {option!r}{did_you_mean(option, OPTIONS)}; choose from {', '.join(OPTIONS)}"
                )
        self._patch_module(server)
        machines = [hosts[index % len(hosts)] if hosts else f"{name}[{index}]" for index in range(instances)]
        for machine in machines:
            self._ensure_host(machine)
        spec = ServerSpec(
            name=name,
            make=server,
            machines=machines,
            functions=tuple(functions),
            service=default_service_time(self._kernel.seed, name) if service_s is None else _distribution(service_s),
            costs=FREE if cpu_s is None else Costs(handling=_distribution(cpu_s)),
            options=options or {},
            durable=self._durable if durable is None else durable,
        )
        self.recording.servers.append(spec)
        return self.cluster.add_server(spec)

    def client(
        self,
        *,
        timeout: float | None = None,
        window: int = WINDOW,
        host: str = CLIENT_HOST,
        name: str = "client",
        middleware: Iterable[ClientMiddleware] = (),
    ) -> Client:
        """Start a simulated client process. The client is closed at the end of the simulation.

        Args:
            timeout: The default timeout of calls, in seconds.
            window: How many messages of a job may be in flight.
            host: The simulated host on which the client runs.
            name: The client's name, which server functions see as `self.message.caller`.
            middleware: Functions that run around each call, stream and job, as for `Client`.

        Returns:
            The client. Simulated time advances whenever a call on this client blocks.
        """
        client = RecordedClient(
            world=(world := self._client_world(host)), timeout=timeout, window=window, middleware=middleware
        )
        client.process, world.caller = world.bind_client(client), name
        self._clients.append(client)
        return client

    def async_client(
        self,
        *,
        timeout: float | None = None,
        window: int = WINDOW,
        host: str = CLIENT_HOST,
        name: str = "client",
        middleware: Iterable[ClientMiddleware] = (),
    ) -> AsyncClient:
        """Start a simulated async client, for use in a coroutine that is passed to `Simulation.complete`.

        Args:
            timeout: The default timeout of calls, in seconds.
            window: How many messages of a job may be in flight.
            host: The simulated host on which the client runs.
            name: The client's name, which server functions see as `self.message.caller`.
            middleware: Functions that run around each call, stream and job, as for `Client`.

        Returns:
            The client.
        """
        client = RecordedAsyncClient(
            world=(world := self._client_world(host)), timeout=timeout, window=window, middleware=middleware
        )
        client.process, world.caller = world.bind_client(client), name
        self._clients.append(client)
        return client

    def complete(self, coroutine: Coroutine[Any, Any, Value], *, timeout: float = FOREVER_S) -> Value:
        """Run a coroutine on a simulated event loop, as `asyncio.run` does.

        Args:
            coroutine: The coroutine, which usually uses an `async_client`.
            timeout: Simulated seconds to wait for it.

        Returns:
            The coroutine's result.

        Raises:
            AssertionError: If the coroutine has not finished within `timeout`.
        """
        if self._program is None:
            self.let_servers_start()
            self._program = self.cluster.world.host("program", machine=CLIENT_HOST)
        ended: list[asyncio.Task[Value]] = []
        self._program.loop().run(lambda _: coroutine, None, ended.append)
        if not self._kernel.run_until(lambda: bool(ended), self._time_after(timeout)):
            raise AssertionError(f"the coroutine did not finish within {timeout:g} simulated seconds")
        self.settle()
        return ended[0].result()

    def _client_world(self, host: str) -> ClientProcess:
        self._ensure_host(host)
        name = f"client-{len(self._clients)}"
        process = self._client_processes[name] = ClientProcess(self, name, host)
        return process

    def _ensure_host(self, name: str) -> None:
        if not self.cluster.world.network.has_host(name):
            self.cluster.world.network.add_host(name)

    # -- what happened ------------------------------------------------------------------------------------------------

    @property
    def trace_hash(self) -> str:
        """A hash of everything that has happened so far. Runs with the same seed have the same hash."""
        return self._kernel.trace.hexdigest()

    @property
    def history(self) -> History:
        """The events of the simulation so far, as the `History` object that custom checks in scenario files receive.

        In the history, jobs are named `job-0`, `job-1` and so on.
        """
        return History(
            entries=tuple(self.cluster.recorder.entries),
            end_ns=self._kernel.now,
            seed=self._kernel.seed,
            active=self._script.intervals(),
            touched=self._script.affected_counts(),
            counts={name: sent.job.ledger for name, sent in self.recording.named_jobs.items() if sent.job is not None},
            sizes=self.cluster.sizes,
            left_open=self.left_open(),
        )

    def count(self, event: str, *, who: str | None = None) -> int:
        """Count the events of one kind that have occurred in the simulated cluster.

        Args:
            event: The kind of event, such as `"redelivered"` or `"elected"`.
            who: If given, count only the events of the server or instance with this name.

        Returns:
            The number of matching events so far.

        Raises:
            BadRequest: If there is no such event.
        """
        known = [kind.value for kind in EntryKind]
        if event not in known:
            raise BadRequest(f"unknown event {event!r}{did_you_mean(event, known)}")
        entries = self.cluster.recorder.entries
        return sum(entry.kind.value == event and who in (None, entry.server, entry.instance) for entry in entries)

    def check(self, name: str, **keys: Any) -> None:
        """Assert that the simulation so far passes one of the checks available in a scenario file's `expect` block.

        Args:
            name: The check, such as `"latency"` or `"one-holder"`.
            **keys: The check's settings, named as in a scenario file. Jobs are named `job-0`, `job-1` and so on, in the
                order in which they started.

        Raises:
            AssertionError: If the check fails or is inconclusive.
            BadRequest: If the check or a key is unknown.

        Example:
            sim.check("latency", job="job-0", p99=0.05)
        """
        assert_check(name, keys, self.history, self.recording.named_jobs)

    def left_open(self) -> list[str]:
        """List the state that simulated processes have failed to release after their jobs finished.

        Returns:
            A description of each piece of state that a process still keeps for a finished job. Normally empty.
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
    """Create a simulated cluster with one server. To add more servers, call `serve` on the returned simulation.

    All instances and the test share the global variables of the server's module. A test can therefore use a global list
    to record what the servers did, or a global dict in place of a database. In production, by contrast, each process
    has its own globals and loses them in a crash.

    Args:
        server: The server's class, or a factory function.
        name: The name that clients use to address the server.
        instances: How many instances to start.
        seed: The random seed, which determines latencies, the order of tasks and all other randomness.
        functions: The methods that clients may call. By default, clients may call all public methods.
        service_s: The simulated seconds that handling one message takes. The default is a time of at most a
            millisecond, chosen by the random seed.
        durable: Whether each instance keeps its replica of the key-value store on disk, as with `palm run --db`.

    Returns:
        The simulation, for use in a `with` block.
    """
    simulation = Simulation(seed=seed)
    simulation.serve(server, name=name, instances=instances, functions=functions, service_s=service_s, durable=durable)
    return simulation


__all__ = ["Link", "Simulation", "simulate"]
