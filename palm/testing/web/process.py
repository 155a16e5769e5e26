"""One simulated process of a web application."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import partial

from palm.errors import StartFailed
from palm.sim.cluster import SimInstance
from palm.sim.history import EntryKind
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.recorder import Recorder
from palm.sim.services.applications import Application, Asgi, call_wsgi, is_asgi
from palm.sim.timeline.model import Timeline
from palm.sim.timeline.requests import ESCAPING, RequestTrace
from palm.sim.user_code import sandbox
from palm.sim.user_code.executor import UserEnvironment
from palm.testing.web.connection import Connection

__tracebackhide__ = True  # for pytest, when the application's exception reaches the test

DRAIN_NS = 30 * NANOSECONDS
"""How long a graceful shutdown waits for the requests and the lifespan to end, as gunicorn does."""


class WebProcess:
    """Runs a WSGI application with a thread for each request, or an ASGI application on the process's event loop.

    Implements `palm.sim.cluster.Program`. `on_change` is called when the process begins to serve, and when it ends.
    """

    def __init__(
        self,
        instance: SimInstance,
        host: Host,
        app: Application,
        timeline: Timeline,
        recorder: Recorder,
        on_change: Callable[[], None],
    ) -> None:
        self.host = host
        self.index = instance.index
        self.has_begun = self.is_serving = False
        self._instance = instance
        self._app = app
        self._timeline = timeline
        self._recorder = recorder
        self._on_change = on_change
        self._asgi: Asgi | None = None
        self._executor = host.executor("requests")
        self._connections: list[Connection] = []
        self._on_drained: Callable[[], None] | None = None
        host.state.is_web = True
        host.at_end(self._on_end)

    @property
    def is_starting(self) -> bool:
        return self.host.alive and not self.is_serving and self._on_drained is None

    def begin(self) -> None:
        """Start the application, once the simulation runs."""
        self.has_begun = True
        self.host.call_soon(partial(self.host.stacks.start, self._load))

    def accept(self, connection: Connection) -> None:
        self._connections.append(connection)
        connection.send_request(self._handle)

    def drain(self, stopped: Callable[[], None]) -> None:
        self.is_serving = False
        self._on_drained = stopped
        self.host.call_after(DRAIN_NS, self._stop)
        self.host.call_soon(self._shut_down_if_idle)

    # -- starting and stopping ----------------------------------------------------------------------------------------

    def _load(self) -> None:
        previous = sandbox.fork(UserEnvironment(self.host, "init"))
        try:
            if is_asgi(self._app):
                self._asgi = Context().run(Asgi, self._app, self.host.loop())
                self._asgi.started.add_done_callback(self._on_lifespan_started)
            else:
                self.host.call_soon(partial(self._on_started, ""))
        finally:
            sandbox.enter(previous)

    def _on_lifespan_started(self, started: asyncio.Future[str]) -> None:
        self.host.call_soon(partial(self._on_started, started.result()))

    def _on_started(self, failure: str) -> None:
        if failure:
            self._instance.refused = _start_failure(failure)
            self.host.crash()
        else:
            self.is_serving = self._on_drained is None
            self._on_change()

    def _shut_down_if_idle(self) -> None:
        if self._on_drained is None or self._connections:
            return
        if self._asgi is None:
            self._stop()
        else:
            self._asgi.shut_down()
            self._asgi.lifespan.add_done_callback(lambda task: self.host.call_soon(self._stop))

    def _stop(self) -> None:
        assert self._on_drained is not None, "only a draining process stops by itself"
        stopped, self._on_drained = self._on_drained, lambda: None
        stopped()

    def _on_end(self) -> None:
        self.is_serving = False
        for connection in self._connections:
            connection.reset()
        self._connections.clear()
        self._on_change()

    # -- requests -----------------------------------------------------------------------------------------------------

    def _handle(self, connection: Connection) -> None:
        self._record(EntryKind.HANDLING, connection)
        self.host.call_soon(partial(self._execute, connection))  # after a fault that the entry has triggered

    def _execute(self, connection: Connection) -> None:
        done = partial(self._on_handled, connection)
        if self._asgi is None:
            self._executor.execute_in_threads(self._call_wsgi, [connection], done)
        else:
            self._executor.execute_async(self._call_asgi, [connection], done)

    def _call_wsgi(self, connection: Connection) -> BaseException | None:
        def handle() -> str:
            call_wsgi(self._app, connection.exchange.mount, connection.exchange.request, connection)
            return connection.summary

        try:
            self._trace(connection).run(handle)
        except ESCAPING as error:  # it goes to the test
            return error
        return None

    async def _call_asgi(self, connection: Connection) -> BaseException | None:
        async def handle() -> str:
            assert self._asgi is not None, "the application has been loaded"
            await self._asgi.call(connection.exchange.mount, connection.exchange.request, connection)
            return connection.summary

        try:
            await self._trace(connection).arun(handle)
        except ESCAPING as error:  # it goes to the test
            return error
        return None

    def _trace(self, connection: Connection) -> RequestTrace:
        exchange = connection.exchange
        trace = RequestTrace(self._timeline, self.host, exchange.number, exchange.request, self._version)
        exchange.execution = trace.execution
        return trace

    @property
    def _version(self) -> str:
        return "original" if self._instance.make is None else "upgraded"

    def _on_handled(self, connection: Connection, index: int, error: BaseException | None) -> None:
        self._connections.remove(connection)
        connection.end(error)
        self._record(EntryKind.ANSWERED, connection)
        self._shut_down_if_idle()

    def _record(self, kind: EntryKind, connection: Connection) -> None:
        instance = self._instance
        self._recorder.add(kind, sequence=connection.exchange.number, server=instance.server, instance=instance.name)


def _start_failure(message: str) -> StartFailed:
    """Turn the message of a failed lifespan, which is usually a traceback, into an error that begins with the cause."""
    lines = message.strip().splitlines() or [""]
    causes = [line for line in lines if not line.startswith((" ", "Traceback")) and ": " in line]
    error = StartFailed(f"the application's lifespan failed: {(causes or lines)[-1]}")
    if len(lines) > 1:
        error.add_note(message)
    return error
