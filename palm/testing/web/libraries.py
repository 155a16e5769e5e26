"""Patches libraries for a simulation's web processes, which get their own PALM clients, pools and event loops.

An application creates these objects wherever it likes, often on import. So the objects stay as they are, and the
patches choose by the process that is running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from palm.client.aclient import AsyncClient
from palm.client.client import Client
from palm.client.connection import ClientConnection
from palm.errors import PalmError
from palm.messaging.core import ClientCore
from palm.messaging.steps import Steps
from palm.server.traced_calls import trace_calls
from palm.sim.cluster import Cluster
from palm.sim.host import Host
from palm.sim.libraries.sqlalchemy.engines import engine_class, with_own_pool
from palm.sim.portal import SimWorld
from palm.sim.timeline.model import Timeline
from palm.sim.timeline.requests import with_await_steps
from palm.sim.user_code.concurrency.eventloop import SimEventLoop
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import current_environment, outside_user_code
from palm.sim.user_code.executor import UserEnvironment
from palm.sim.user_code.origin import INHERITED, current_origin, is_importing
from palm.sim.user_code.patching.patches import Patches

_CLIENT_ATTRIBUTES = (
    (ClientConnection, "_core"),
    (ClientConnection, "named_jobs"),
    (Client, "_tasks"),
    (AsyncClient, "_tasks"),
)
"""The attributes through which a client reaches its cluster."""


class Libraries:
    """The patches of one simulation, which last until it is closed."""

    def __init__(self, cluster: Cluster, timeline: Timeline) -> None:
        self._cluster = cluster
        self._timeline = timeline
        self._clients: dict[tuple[Host, int], tuple[ClientConnection, ClientConnection]] = {}
        """For each process and id of an application's client, that client and the simulated one that replaces it."""
        patches = Patches()
        cluster.world.stacks.at_close(patches.restore)
        patches.wrap(ClientConnection, "__init__", _outside_web_process)
        for kind, name in _CLIENT_ATTRIBUTES:
            patches.set(kind, name, _ClientAttribute(name, vars(kind).get(name), self._simulated_client))
        patches.wrap(asyncio, "run", self._with_thread_loops)
        patches.wrap(engine_class(), "raw_connection", partial(with_own_pool, self._web_host))

    def trace_tasks(self, loop: SimEventLoop) -> None:
        """Record the awaits of the tasks that a request starts, because frameworks run handlers in such tasks."""

        def wrap(running: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
            execution = self._timeline.current_execution()
            return running if execution is None else with_await_steps(execution, running)

        loop.wrap_coroutine = wrap

    def _web_host(self) -> Host | None:
        """Return the web process whose code is running. Its clients' threads are in processes named `web[0]/...`."""
        process = current_process()
        if process is None or process.kernel is not self._cluster.world.kernel:
            return None
        host = self._cluster.world.processes[process.name.partition("/")[0]] if "/" in process.name else process
        return host if isinstance(host, Host) and host.state.is_web else None

    # -- PALM's clients -----------------------------------------------------------------------------------------------

    def _simulated_client(self, client: ClientConnection) -> ClientConnection | None:
        """Return the client that stands in for a real one in the running process, if that is a web process."""
        host, real = self._web_host(), vars(client).get("_core")
        if host is None or real is None or isinstance(real.world, SimWorld):
            return None
        key = host, id(client)
        if key not in self._clients:
            kind = AsyncClient if isinstance(client, AsyncClient) else Client
            self._clients[key] = client, kind.of(self._simulated_core(real, host))
        return self._clients[key][1]

    def _simulated_core(self, real: ClientCore, host: Host) -> ClientCore:
        world = _WebClientWorld(self._cluster, f"{host.name}/client-{len(self._clients)}", host.machine, host)
        world.caller = real.world.name
        core = real.copy_to(world, self._cluster.namespace)
        trace_calls(core)
        core.call = partial(self._noting_errors, core.call)
        return core

    def _noting_errors(self, call: Callable[..., Steps[Any]], *args: Any, **options: Any) -> Steps[Any]:
        """Make a call, and note its error in the request, whose handler may turn it into a 5xx response."""
        execution = self._timeline.current_execution()
        try:
            return (yield from call(*args, **options))
        except PalmError as error:
            if execution is not None and not execution.outcome:
                self._timeline.on_error(execution, error)
            raise

    # -- asyncio.run, with which Flask and Django call async views ----------------------------------------------------

    def _with_thread_loops(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def run(main: Coroutine[Any, Any, Any], **options: Any) -> Any:
            host = self._web_host()
            if host is None or not host.stacks.is_in_thread or is_importing():
                return real(main, **options)
            return self._run_on_new_loop(host, main)

        return run

    def _run_on_new_loop(self, host: Host, main: Coroutine[Any, Any, Any]) -> Any:
        caller = current_environment()
        assert caller is not None, "a web process is running"
        environment = UserEnvironment(host, f"loop-{host.state.next_serial()}")
        environment.thread = caller.thread
        loop = SimEventLoop(host, environment)  # type: ignore[abstract]  # the other methods are set at import
        self.trace_tasks(loop)
        return loop.run_main(main)


class _WebClientWorld(SimWorld):
    def spawn(self, name: str, body: Callable[[], None]) -> None:
        """Start a thread whose effects, such as the statements of an `enqueue`, belong to the caller's request."""
        origin = current_origin()

        def run() -> None:
            INHERITED.set(origin)
            body()

        super().spawn(name, run)


class _ClientAttribute:
    """A descriptor that reads an attribute from the client that `replacement_of` returns, if it returns one."""

    def __init__(
        self, name: str, original: Any, replacement_of: Callable[[ClientConnection], ClientConnection | None]
    ) -> None:
        self._name = name
        self._original = original
        self._replacement_of = replacement_of

    def __get__(self, client: ClientConnection | None, kind: type | None = None) -> Any:
        if client is None:
            return self
        if (replacement := self._replacement_of(client)) is not None:
            return getattr(replacement, self._name)
        if self._name in vars(client):
            return vars(client)[self._name]
        if self._original is None:
            raise AttributeError(self._name)
        return self._original.__get__(client, kind)

    def __set__(self, client: ClientConnection, value: object) -> None:
        vars(client)[self._name] = value


def _outside_web_process(real: Callable[..., None]) -> Callable[..., None]:
    """Make a client's constructor create real locks, because the client may outlive the simulation in a global."""

    def __init__(*args: Any, **options: Any) -> None:
        process = current_process()
        if process is None or not process.state.is_web:
            return real(*args, **options)
        with outside_user_code():
            return real(*args, **options)

    return __init__
