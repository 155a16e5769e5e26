"""A connection to one member of the simulated etcd cluster. In the simulator, the etcd client uses this connection
instead of a gRPC channel.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from palm.runtime.etcd.failures import CONNECTION_LOST, CONNECTION_REFUSED, TIMED_OUT, Failure
from palm.sim.kernel import Future
from palm.sim.process import Process
from palm.sim.registry.server import RegistryServer
from palm.sim.registry.session import RegistryRequest, RegistryResponse, RegistrySession
from palm.wire import etcd as wire


class SimConnection:
    """A simulated connection to one etcd member, which implements `palm.runtime.etcd.connection.Connection`.

    `name` must be unique, because it seeds the connection's random network delays.
    """

    def __init__(self, process: Process, server: RegistryServer, member: int, name: str) -> None:
        self.is_connected = False
        self.is_closed = False
        self.session: RegistrySession | None = None
        self._process = process
        self._server = server
        self._member = member
        self._name = name
        self._generation = 0
        """The number of times that the connection has been reset. Responses to requests from before the last reset are
        ignored.
        """
        self._requests = 0
        self._responses = 0
        self._receivers: dict[int, Callable[[Any], None]] = {}
        """The callbacks of the pending requests, keyed by request number. Each callback receives either the response to
        its request or a `Failure`.
        """

    async def call(
        self,
        method: wire.Method[wire.Q, wire.A],
        request: wire.Q,
        token: str,
        timeout_ns: int,
        *,
        require_leader: bool = True,
    ) -> wire.A | Failure:
        outcome: Future[wire.A | Failure] = Future()
        timer = self._process.call_at(self._process.now() + timeout_ns, partial(outcome.set, TIMED_OUT))
        number = self._send(method, request, token, require_leader, outcome.set)
        try:
            return await outcome
        finally:
            timer.cancel()
            self._receivers.pop(number, None)

    def watch(self, request: wire.WatchCreateRequest, token: str) -> SimWatchStream:
        return SimWatchStream(self._process, partial(self._send, wire.WATCH, request, token, True), self._cancel_watch)

    async def aclose(self) -> None:
        self.is_closed = True
        self.reset()

    def reset(self) -> None:
        """Break the connection, and fail all pending requests and watches. The next request reconnects."""
        session, self.session = self.session, None
        if session is not None:
            session.close_at_client()
        self.is_connected = False
        self._generation += 1
        self._responses = 0
        receivers, self._receivers = self._receivers, {}
        for receive in receivers.values():
            receive(CONNECTION_LOST)

    def _send(
        self,
        method: wire.Method[Any, Any],
        message: wire.Message,
        token: str,
        require_leader: bool,
        receive: Callable[[Any], None],
    ) -> int:
        """Send a request to etcd, and return the number that identifies the request on this connection."""
        self._requests += 1
        if self.is_closed:
            receive(CONNECTION_LOST)
        else:
            self._receivers[self._requests] = receive
            session = self.session or self._open_session()
            session.send(RegistryRequest(self._requests, method, message, token, require_leader))
        return self._requests

    def _cancel_watch(self, number: int) -> None:
        if self._receivers.pop(number, None) is not None and self.session is not None:
            self._requests += 1
            self.session.send(RegistryRequest(self._requests, wire.WATCH, wire.WatchCancelRequest(watch_id=number)))

    def _open_session(self) -> RegistrySession:
        process, generation = self._process, self._generation
        self.session = self._server.open(
            (process.machine, process.label),
            f"{self._name}.{generation}",
            lambda responses: process.perform(partial(self._on_responses, generation, responses)),
            lambda: process.perform(partial(self._on_reset, generation)),
            self._member,
        )
        return self.session

    def _on_responses(self, generation: int, responses: list[RegistryResponse]) -> None:
        if generation != self._generation or self.session is None:
            return
        self.session.down.mark_read(len(responses))
        for sequence, number, outcome in responses:
            if sequence <= self._responses:
                continue  # a duplicate
            if sequence > self._responses + 1:
                self.reset()  # a response was lost
                return
            self._responses = sequence
            self.is_connected = outcome is not CONNECTION_REFUSED
            receive = self._receivers.get(number)
            if receive is not None:
                receive(outcome)

    def _on_reset(self, generation: int) -> None:
        if generation == self._generation:
            self.reset()


class SimWatchStream:
    """Implements `palm.runtime.etcd.connection.WatchStream`.

    `send` starts the watch with a receiver for its responses, and returns the request number that `cancel` takes.
    """

    def __init__(
        self, process: Process, send: Callable[[Callable[[Any], None]], int], cancel: Callable[[int], None]
    ) -> None:
        self._process = process
        self._unread: deque[wire.WatchResponse | Failure] = deque()
        self._arrived: Future[None] = Future()
        self.close = partial(cancel, send(self.receive))

    def receive(self, outcome: wire.WatchResponse | Failure) -> None:
        self._unread.append(outcome)
        self._arrived.set(None)

    async def read(self, timeout_ns: int | None = None) -> wire.WatchResponse | Failure:
        if not self._unread:
            self._arrived = Future()
            timer = None
            if timeout_ns is not None:
                timer = self._process.call_at(self._process.now() + timeout_ns, partial(self.receive, TIMED_OUT))
            try:
                await self._arrived
            finally:
                if timer is not None:
                    timer.cancel()
        return self._unread.popleft()
