"""A simulated cluster of servers and clients, built from the same components as in production.

A server instance keeps its name, such as `count[1]`, across restarts, but each restart creates a new simulated process.
This module does not send messages or decide when faults occur; tests and scenario files are responsible for both.
"""

from __future__ import annotations

import posixpath
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Callable, Mapping, Protocol, Sequence

from palm.core.kinds import traits_of
from palm.core.message import JobId, Peer
from palm.errors import NameTaken, PalmError, RegistryError, StartFailed
from palm.fake_etcd.watch import PROGRESS_INTERVAL_NS
from palm.ports.child import ChildConfig, Parent
from palm.runtime.children.server import ChildServer
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld
from palm.runtime.polling import wait_until
from palm.runtime.registry.registration import LEASE_TTL_S, RENEW_INTERVAL_NS
from palm.runtime.security.secure_listener import SecuritySettings
from palm.runtime.server_instance import InstanceSettings, ServerInstance
from palm.runtime.user_code.declarations.functions import (
    Function,
    Tracing,
    default_function_names,
    functions_of,
    hooks_of,
    undecorated_methods,
)
from palm.runtime.user_code.declarations.options import options_of, set_options
from palm.runtime.user_code.lifecycle.hooks import lifecycle_of
from palm.runtime.user_code.process_context import ProcessContext, bind
from palm.sim.draws import ZERO, Distribution, DrawKey
from palm.sim.history import EntryKind
from palm.sim.host import Host
from palm.sim.leaks import clients_of_held_jobs, held_by_client, held_by_instance, open_jobs
from palm.sim.portal import SimWorld
from palm.sim.processor import FREE, Costs
from palm.sim.recorder import ClientInstrument, Recorder, ServerInstrument
from palm.sim.registry.client import RegistrySettings
from palm.sim.registry.observed import ObservedEtcd
from palm.sim.registry.server import PASSWORD, USER, RegistryServer
from palm.sim.repeats import RepeatInstrument, Repeats
from palm.sim.storage import Disk, SavedFolder, SimSavedCopies, SimStorage
from palm.sim.user_code import sandbox
from palm.sim.user_code.concurrency.unwinding import disable_finalizers
from palm.sim.user_code.environment import Environment
from palm.sim.user_code.executor import UserEnvironment
from palm.sim.user_code.processes.children import SimChild
from palm.sim.user_code.processes.process_state import MAIN_THREAD_ID
from palm.sim.user_code.system.import_time import ImportTimeEnvironment
from palm.sim.user_code.user_files import describe_error
from palm.sim.world import World
from palm.wire.record import instances_prefix

RESTART_DELAY_NS = 500_000_000
"""Delay before restarting a process that failed to start, for example because the registry was down. The delay imitates
a process supervisor such as systemd.
"""

POLL_INTERVAL_NS = 50_000_000


class Program(Protocol):
    """A process that is not a PALM server and has no record in the registry, such as that of a web application."""

    is_serving: bool

    def drain(self, stopped: Callable[[], None]) -> None:
        """Begin a graceful shutdown, and call `stopped` once when the process may exit."""


@dataclass(slots=True)
class SimInstance:
    """One instance of a server, tracked across all its restarts.

    The `serving` attribute holds the `ServerInstance` of the running process, or None while the instance is down.
    """

    server: str
    index: int
    machine: str
    serving: ServerInstance | None = None
    host: Host | None = None
    context: ProcessContext | None = None
    make: Callable[[], object] | None = None
    """The factory that creates this instance's server object after an upgrade. If the value is None, the instance uses
    the factory that the server was originally configured with.
    """
    working_directory: str = ""
    """The directory in which the instance saves its store and looks for a saved one. By default, all share it."""
    is_draining: bool = False
    """Whether the instance's current process has been asked to shut down gracefully."""
    children: int = 0
    """The number of child processes that the instance has started, across all restarts."""
    refused: NameTaken | StartFailed | None = None
    """The error that prevented the instance from starting, if any."""
    reported: NameTaken | StartFailed | None = None
    """The latest value of `refused` that has been raised in the test."""
    program: Program | None = None
    """The instance's latest process, if it does not run a PALM server."""

    @property
    def name(self) -> str:
        return f"{self.server}[{self.index}]"

    @property
    def is_up(self) -> bool:
        return self.host is not None and self.host.alive and not self.host.suspended


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryShape:
    """The configuration of a simulated registry."""

    members: int = 1
    history: int | None = None
    """The number of past revisions that the simulated etcd keeps, or None to keep all of them."""
    progress_ns: int | None = None
    """The time (ns) between etcd's progress notifications on idle watches, or None to send no notifications."""
    progress_overtakes: bool = False
    token_ns: int | None = None
    """How long an unused authentication token stays valid. None disables authentication."""

    def set_up(self, server: RegistryServer) -> RegistrySettings:
        """Apply this configuration to the simulated etcd `server`, and return the settings that its clients need."""
        server.history = self.history
        server.notifies_progress = self.progress_ns is not None
        server.progress_overtakes = self.progress_overtakes
        if self.token_ns is None:
            return RegistrySettings()
        server.enable_auth(self.token_ns)
        return RegistrySettings(user=USER, password=PASSWORD)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerSpec:
    """The configuration shared by all instances of a server.

    The `make` callable creates a new object of the user's server class for each process.
    """

    name: str
    make: Callable[[], object]
    machines: Sequence[str]
    functions: Sequence[str] = ()
    service: Distribution = ZERO
    costs: Costs = FREE
    options: Mapping[str, Any] = field(default_factory=dict)
    """Values for fields of `InstanceSettings`."""
    allow_files: tuple[str, ...] = ()
    takes_shipped: bool = False
    durable: bool = False
    """Whether the instances keep their key-value stores on simulated disks, which survive crashes."""
    memory_only: bool = False
    """Whether the last instance exits without saving a store that is not durable."""
    port: int | None = None
    """The base port number: the instance with index n always listens on `port + n`. If `port` is None, each instance
    gets a new port at each restart.
    """
    start_ns: int = 0
    """The simulated time (ns) at which the server's instances start."""
    start_program: Callable[[SimInstance, Host], Program] | None = None
    """If set, it starts each process, in which no PALM server runs. The cluster then never calls `make`."""


class Cluster:
    """Starts, stops and tracks the simulated processes of one cluster.

    This class replaces the operating system and the process supervisor. `Cluster` runs the production server and client
    code (`ServerInstance` and `ClientEngine`) in simulated processes, and can crash, suspend, stop, upgrade and scale
    those processes. Scenario files and `palm.testing` both control a simulation through this class.
    """

    def __init__(
        self,
        seed: int,
        *,
        namespace: str = "palm",
        ttl_s: int = LEASE_TTL_S,
        renew: int = RENEW_INTERVAL_NS,
        registry: RegistryShape = RegistryShape(),
        can_be_secure: bool = False,
        start_dispatcher: Callable[[ServerInstance, ProcessContext], None] | None = None,
        trace: Callable[[str], None] | None = None,
        wrap: Callable[[str, Function], Function] | None = None,
    ) -> None:
        etcd = ObservedEtcd(
            instances_prefix(namespace),
            self._on_registry_change,
            progress_interval=registry.progress_ns or PROGRESS_INTERVAL_NS,
        )
        self.world = World(
            seed,
            registry_members=registry.members,
            etcd=etcd,
            on_watch=self._on_watch_events,
            on_stop=sandbox.restore_test_globals,
            trace=trace,
        )
        self.can_be_secure = can_be_secure
        """Whether each new process queries the registry to find out if the cluster requires encrypted connections.
        Processes in production make this query too. Checking for encryption adds one registry watch per process.
        """
        self.security = SecuritySettings()
        """The settings of each new instance, if `can_be_secure` is true."""
        self._credentials = registry.set_up(self.world.registry)
        self.recorder = Recorder(self.world.kernel)
        self.instances: dict[str, list[SimInstance]] = {}
        self.engines: dict[str, ClientEngine] = {}
        self.instruments: dict[str, ClientInstrument] = {}
        self.connecting: set[str] = set()
        """The names of the clients that have not reached the registry yet."""
        self.killed_clients: set[Peer] = set()
        """The clients whose processes have ended without closing them, including those of servers."""
        self.start_failures: list[tuple[SimInstance, NameTaken | StartFailed]] = []
        """Every failed start of a PALM server so far, even if the instance has started since."""
        self.sizes: dict[str, int] = {}
        """The desired number of instances of each server."""
        self.namespace = namespace
        self.registered: dict[str, dict[Peer, None]] = {}
        """The instances of each server that have a record in the registry."""
        self.wrap: Callable[[str, Function], Function] = wrap or (lambda instance, function: function)
        """A decorator that is applied to each of the user's server functions, so that tests can observe their calls.
        The decorator receives the name of the server instance and the function to wrap.
        """
        self.at_most_once: dict[str, set[str]] = {}
        """The functions to serve with `at_most_once`, whatever their own options, by the name of their server."""
        self.on_instance: Callable[[ServerInstance, ProcessContext, Tracing], None] = lambda *_: None
        """Called for each new instance, before it starts."""
        self.on_context: Callable[[ProcessContext], object] = lambda context: None
        """A callback that receives the `ProcessContext` of each new server process, before any of the user's server
        functions run.
        """
        self.on_failed_start: Callable[[SimInstance], None] = lambda instance: None
        self.repeats: Repeats | None = None
        """Counts the messages that run more than once, if it is set before the servers are added."""
        self.start_dispatcher = start_dispatcher
        """A callback that starts running background tasks in a server process, as `palm run --journal` does. The
        callback is not called until a background task or a task schedule has been added. Simulations without tasks
        therefore avoid the cost of running task dispatchers.
        """
        self.on_new_client: list[Callable[[], None]] = []
        """Callbacks that run before a client makes its first connection. The callbacks also run for clients that are
        created inside a server.
        """
        self.ttl_s = ttl_s
        self._renew = renew
        self._specs: dict[str, ServerSpec] = {}
        self._by_peer: dict[Peer, SimInstance] = {}
        self.disks: dict[str, Disk] = {}
        """The simulated disks of the instances that persist their data, by instance name."""
        self.saved_folders: dict[str, SavedFolder] = {}
        """The saved copies of stores, by the beginning of their paths."""
        self._by_label: dict[str, SimInstance] = {}

    @property
    def registry(self) -> RegistryServer:
        return self.world.registry

    @property
    def all_instances(self) -> list[SimInstance]:
        return [instance for group in self.instances.values() for instance in group]

    # -- servers ------------------------------------------------------------------------------------------------------

    def add_server(self, spec: ServerSpec) -> list[SimInstance]:
        """Start one instance on each host in `spec.machines`. Raises BadRequest if `spec.functions` names a function
        that the server class does not have.
        """
        if spec.start_program is None:
            environment = ImportTimeEnvironment(self.world.kernel.seed, spec.name, refuses=True)
            server = _construct_server(spec.make, environment)
            functions_of(server, spec.functions or default_function_names(server))
            traits_of(server)
            hooks_of(server)
        self._specs[spec.name] = spec
        instances = [SimInstance(spec.name, index, machine) for index, machine in enumerate(spec.machines)]
        self.instances[spec.name] = instances
        self.sizes[spec.name] = len(instances)
        for instance in instances:
            if spec.start_ns:
                self.world.kernel.call_at(spec.start_ns, partial(self.start, instance))
            else:
                self.start(instance)
        return instances

    def upgrade(self, instance: SimInstance, make: Callable[[], object]) -> None:
        """Shut an instance down gracefully, and restart the instance immediately. The restarted instance creates its
        server object by calling the factory function `make`.
        """
        instance.make = make
        self.drain(instance, partial(self.start, instance))

    def scale(self, server: str, to: int) -> int:
        """Start or stop instances of the server until the number of instances equals the argument `to`. Return the
        number of instances that were started or stopped.
        """
        instances, spec, before = self.instances[server], self._specs[server], self.sizes[server]
        for index in range(before, to):
            if index == len(instances):
                has_own_hosts = spec.machines[0] == instances[0].name
                machine = f"{server}[{index}]" if has_own_hosts else spec.machines[index % len(spec.machines)]
                instances.append(SimInstance(server, index, machine, make=instances[0].make if has_own_hosts else None))
            if not instances[index].is_up:
                self.start(instances[index])
        for instance in instances[to:before]:
            self.drain(instance)
        self.sizes[server] = to
        return abs(to - before)

    def start(self, instance: SimInstance) -> None:
        """Start an instance that is down, or resume a suspended one."""
        if instance.host is not None and instance.host.suspended and instance.host.alive:
            instance.host.resume()
            self._record(EntryKind.RESUMED, instance, instance.host.transport.peer)
            return
        spec = self._specs[instance.server]
        listen = None if spec.port is None else f"sim://{instance.machine}:{spec.port + instance.index}"
        host = self.world.host(
            instance.name,
            machine=instance.machine,
            service=spec.service,
            registry=self._credentials,
            listen=listen,
            costs=spec.costs,
        )
        instance.host = host
        instance.is_draining = False
        if spec.start_program is None:
            host.stacks.start(partial(self._construct, instance, host))  # a constructor may wait for a database
            return
        instance.refused = None
        instance.program = spec.start_program(instance, host)
        self._by_peer[host.transport.peer] = instance
        self._record(EntryKind.STARTED, instance, host.transport.peer)
        host.on_crash(lambda dead: self._on_process_end(dead, EntryKind.CRASHED))

    def _construct(self, instance: SimInstance, host: Host) -> None:
        spec = self._specs[instance.server]
        try:
            server = _construct_server(instance.make or spec.make, UserEnvironment(host, "init", MAIN_THREAD_ID))
        except StartFailed as error:
            self._refuse(instance, error)  # like a real process that exits with a traceback during startup
            host.crash()
            return
        peer = host.transport.peer
        if self.repeats is None:
            instrument = ServerInstrument(self.recorder, spec.name, instance.name, peer)
        else:
            instrument = RepeatInstrument(self.recorder, spec.name, instance.name, peer, self.repeats.add)
        context = instance.context = ProcessContext(
            spec.name, partial(self._nested_world, host, spec.name), instrument.marks
        )
        functions = functions_of(server, spec.functions or default_function_names(server))
        host.stacks.at_close(lambda: None if host.state.exits_cleanly else disable_finalizers(server))
        self._by_peer[peer] = instance
        disk = self.disks.setdefault(instance.name, Disk()) if spec.durable else None
        on_commit = partial(self._record, EntryKind.COMMITTING, instance, peer)
        self._by_label[host.label] = instance
        hooks = hooks_of(server)
        served = {name: self.wrap(instance.name, function) for name, function in functions.items()}
        for name in self.at_most_once.get(spec.name, set()).intersection(served):
            once = replace(options_of(served[name]), at_most_once=True, retries=0, bisect=False, prefetch_ns=0)
            set_options(served[name], once)
        serving = instance.serving = ServerInstance(
            host,
            spec.name,
            served,
            InstanceSettings(
                cluster=self.namespace,
                lease_ttl_s=self.ttl_s,
                renew=self._renew,
                undecorated=undecorated_methods(server, spec.functions),
                traits=traits_of(server),
                allow_files=spec.allow_files,
                takes_shipped=spec.takes_shipped,
                **spec.options,
            ),
            instrument=instrument,
            storage=None if disk is None else SimStorage(host, disk, on_commit),
            saved_copies=None if spec.memory_only else SimSavedCopies(host, self.saved_folder(instance)),
            lifecycle=lifecycle_of(server),
            hooks={name: self.wrap(instance.name, hook) for name, hook in hooks.items()},
            on_retire=lambda: self.drain(instance),
            context=context,
            start_child=partial(self._start_child, instance, host),
            guarded_transport=host.transport if self.can_be_secure else None,
            security=self.security,
        )
        bind(server, context)
        self.on_context(context)
        self.on_instance(serving, context, ({**functions, **hooks}, partial(self.wrap, instance.name)))
        self._record(EntryKind.STARTED, instance, peer)
        host.on_crash(lambda dead: self._on_process_end(dead, EntryKind.CRASHED))
        host.spawn(self._start_serving(instance, host, serving), "start")

    def saved_folder(self, instance: SimInstance) -> SavedFolder:
        """Return the saved copies of the server's store in the instance's working directory."""
        path = posixpath.join(instance.working_directory, ".palm", self.namespace, instance.server)
        return self.saved_folders.setdefault(path, SavedFolder(path))

    def _start_child(self, instance: SimInstance, host: Host, config: ChildConfig, parent: Parent) -> SimChild:
        """Start a simulated child process for the server instance. The child process instantiates the user's server
        class separately from its parent.
        """
        spec = self._specs[instance.server]
        instance.children += 1
        name = f"{instance.name}/child-{instance.children}"
        child = self.world.host(name, machine=instance.machine, service=spec.service, costs=spec.costs)

        def make() -> tuple[object, ChildServer]:
            server = _construct_server(instance.make or spec.make, UserEnvironment(child, "init", MAIN_THREAD_ID))
            context = ProcessContext(spec.name, partial(self._nested_world, child, spec.name), parent.on_marked)
            bind(server, context)
            self.on_context(context)
            ring = None if instance.serving is None else instance.serving.ring
            wrap = partial(self.wrap, instance.name)
            begins = parent.on_started if config.reports_starts else None
            child_server = ChildServer(
                server,
                config,
                host.now,
                yields=parent.on_yielded,
                begins=begins,
                on_cleanup=parent.on_cleanup,
                on_progress=parent.on_progress,
                on_lost_types=parent.on_lost_types,
                ring=ring,
                wrap=wrap,
            )
            return server, child_server

        return SimChild(child, host, make, parent)

    async def _start_serving(self, instance: SimInstance, host: Host, serving: ServerInstance) -> None:
        try:
            await serving.start()
        except (NameTaken, StartFailed) as error:
            # A real process would log the error and exit, because retrying would not help.
            self._refuse(instance, error)
            self._end(host)
        except RegistryError:
            self._end(host)
            kernel = self.world.kernel
            kernel.call_at(kernel.now + RESTART_DELAY_NS, lambda: None if instance.is_up else self.start(instance))
        else:
            if self.start_dispatcher is not None:
                self.world.journal.when_notified(partial(host.perform, partial(self._dispatch, instance)))

    def _refuse(self, instance: SimInstance, error: NameTaken | StartFailed) -> None:
        instance.refused = error
        self.start_failures.append((instance, error))
        self.on_failed_start(instance)

    def _dispatch(self, instance: SimInstance) -> None:
        if self.start_dispatcher and instance.serving and instance.context and not instance.is_draining:
            self.start_dispatcher(instance.serving, instance.context)

    def crash(self, instance: SimInstance) -> None:
        """Kill the instance's process, unless the instance is already down."""
        if instance.host is not None:
            instance.host.crash()

    def suspend(self, instance: SimInstance) -> None:
        """Suspend the instance's process, if it is running. The process keeps its memory, and `start` resumes it."""
        if instance.host is not None and instance.is_up:
            instance.host.suspend()
            self._record(EntryKind.SUSPENDED, instance, instance.host.transport.peer)

    def drain(self, instance: SimInstance, then: Callable[[], None] = lambda: None) -> None:
        """Shut the instance down gracefully, as Ctrl-C does, and call the `then` callback once it has stopped.

        This method does nothing if the instance is already shutting down.
        """
        host, serving = instance.host, instance.serving
        if host is not None and host.alive and instance.program is not None:
            if not instance.is_draining:
                instance.is_draining = True
                instance.program.drain(partial(self._on_drained, host, then))
        elif host is None or serving is None or not host.alive:
            self.crash(instance)  # the process may still be running the server's constructor
            then()
        elif not instance.is_draining:
            instance.is_draining = True
            host.spawn(self._drain(host, serving, then), "drain")

    async def _drain(self, host: Host, serving: ServerInstance, then: Callable[[], None]) -> None:
        # A process that is still starting drains once it is serving.
        await wait_until(host, lambda: serving.registration.registrations, POLL_INTERVAL_NS)
        context = self._by_peer[host.transport.peer].context
        assert context is not None, "it is created with the server object"
        await context.drain(host, serving.drain, serving.settings.drain_s)
        await serving.aclose()
        self._on_drained(host, then)

    def _on_drained(self, host: Host, then: Callable[[], None]) -> None:
        self._end(host)
        self.world.kernel.call_soon(then)

    def _end(self, host: Host) -> None:
        """End the simulated process, and record the end as a clean exit instead of a crash."""
        host.on_crash(lambda dead: self._on_process_end(dead, EntryKind.STOPPED))
        host.state.exits_cleanly = True
        self.world.kernel.call_soon(host.crash)

    def _on_process_end(self, host: Host, kind: EntryKind) -> None:
        instance = self._by_peer[host.transport.peer]
        instance.serving = instance.context = None
        disk = self.disks.get(instance.name)
        if disk is not None and (unsynced := len(disk.unsynced)):
            synced = disk.lose_power(DrawKey(self.world.kernel.seed, f"{host.label}/disk/power"))
            self._record(EntryKind.CUT_SHORT, instance, f"{unsynced} in progress, {synced} reached the disk")
        self._record(kind, instance, host.transport.peer)

    def _record(self, kind: EntryKind, instance: SimInstance, detail: str) -> None:
        self.recorder.add(kind, server=instance.server, instance=instance.name, detail=detail)

    def _on_registry_change(self, change: str, key: str) -> None:
        peer = Peer(key.rpartition("/")[2])
        instance = self._by_peer.get(peer)
        if instance is not None:
            self._record(EntryKind(change), instance, peer)
            peers = self.registered.setdefault(instance.server, {})
            if change == EntryKind.REGISTERED.value:
                peers[peer] = None
            else:
                peers.pop(peer, None)

    def _on_watch_events(self, client: str, events: int) -> None:
        instance = self._by_label.get(client)
        if instance is not None:
            self._record(EntryKind.WATCH_EVENT, instance, str(events))

    def describe_stale_view(self) -> str:
        """Describe a running process whose cached view of the registry is out of date, or return "" if there is
        none.
        """
        directories = [
            (instance.name, instance.serving.directory)
            for instance in self.all_instances
            if instance.serving is not None
        ]
        directories += [(name, engine.directory) for name, engine in self.engines.items()]
        for name, directory in directories:
            host = self.world.processes[name]
            if not host.alive or host.frozen:
                continue
            for server, table in directory.view.items():
                if table.keys() != self.registered.get(server, {}).keys():
                    return f"{name} sees {len(table)} of {server}, not {len(self.registered.get(server, {}))}"
        return ""

    @property
    def has_connecting_client(self) -> bool:
        """Whether a client is still making its first connection to the registry."""
        return any(self.world.processes[name].alive for name in self.connecting)

    def is_serving(self, instance: SimInstance) -> bool:
        """Whether the instance is up and its current process is in the registry, or its program has started."""
        if instance.program is not None:
            return instance.is_up and instance.program.is_serving
        registered = self.registered.get(instance.server, {})
        return instance.is_up and instance.host is not None and instance.host.transport.peer in registered

    def failed_starts(self) -> list[SimInstance]:
        """Return the instances that are down because they failed to start."""
        return [instance for instance in self.all_instances if instance.refused is not None and not instance.is_up]

    def leader(self, server: str) -> list[SimInstance]:
        """Return a one-element list with the server's most recently elected leader, or an empty list if no leader has
        been elected.
        """
        for entry in reversed(self.recorder.entries):
            if entry.kind is EntryKind.ELECTED and entry.server == server:
                return [instance for instance in self.instances[server] if instance.name == entry.instance]
        return []

    # -- clients ------------------------------------------------------------------------------------------------------

    def _nested_world(self, within: Host, server: str, name: str) -> ClientWorld:
        """Return the simulated clock, network and registry for a client that is created by a server's own code.

        The argument `within` is the simulated server process that creates the client, and `server` is the name of the
        server.
        """
        return SimWorld(self, f"{within.name}/{name}", within.machine, within, server)

    def client_host(self, name: str, machine: str, costs: Costs = FREE) -> Host:
        for callback in self.on_new_client:
            callback()
        return self.world.host(name, machine=machine, registry=self._credentials, costs=costs)

    def client(
        self,
        name: str,
        machine: str,
        ready: Callable[[ClientEngine, ClientInstrument], None],
        costs: Costs = FREE,
    ) -> None:
        """Start a client process, which keeps retrying until it has reached the registry.

        The `ready` callback then receives the client's `ClientEngine` and the object that records its events.
        """
        host = self.client_host(name, machine, costs)
        instrument = ClientInstrument(self.recorder)
        engine = self.engines[name] = ClientEngine(
            host,
            cluster=self.namespace,
            name="client",
            ttl_s=self.ttl_s,
            renew=self._renew,
            instrument=instrument,
            can_be_secure=self.can_be_secure,
        )

        async def begin() -> None:
            try:
                await engine.start()
            except RegistryError:
                self.world.kernel.call_soon(host.crash)
                restart_at = self.world.kernel.now + RESTART_DELAY_NS
                self.world.kernel.call_at(restart_at, lambda: self.client(name, machine, ready, costs))
                return
            ready(engine, instrument)

        host.spawn(begin(), "start")

    # -- leak detection -----------------------------------------------------------------------------------------------

    def left_open(self) -> list[str]:
        """Describe any state that processes still hold for finished jobs. The list is empty unless there is a leak."""
        still_open = self._open_jobs()
        leaks = [leak for engine in self.engines.values() for leak in held_by_client(engine)]
        for instance in self.all_instances:
            if instance.serving is not None and instance.is_up:
                leaks += held_by_instance(instance.name, instance.serving, still_open)
        return leaks

    def holds_only_jobs_of_killed_clients(self) -> bool:
        """Whether instances hold state for finished jobs, and the client of every such job has been killed."""
        if any(map(held_by_client, self.engines.values())):
            return False  # a job is unfinished
        still_open = self._open_jobs()
        clients: set[Peer] = set()
        for instance in self.all_instances:
            if instance.serving is not None and instance.is_up:
                clients |= clients_of_held_jobs(instance.serving, still_open)
        return bool(clients) and clients <= self.killed_clients

    def _open_jobs(self) -> set[JobId]:
        open_engines = [engine for engine in self.engines.values() if not engine.driver.is_closed]
        return {job for engine in open_engines for job in open_jobs(engine)}


def _construct_server(make: Callable[[], object], environment: Environment) -> object:
    """Create an object of the user's server class, and raise StartFailed if its constructor raises."""
    if isinstance(make, type) and "<locals>" in make.__qualname__:
        sandbox.adopt(make)  # a class defined in a function cannot be found through its module
    before = sandbox.fork(environment)
    try:
        server = make()
    except PalmError:
        raise
    except (Exception, SystemExit) as error:  # a constructor may raise anything
        name = getattr(make, "__name__", "the server's class")
        raise StartFailed(f"{name}() raised {describe_error(error)}") from error
    finally:
        sandbox.enter(before)
    if isinstance(process := environment.process, Host):
        process.state.entry_points = (make, type(server))
    return server
