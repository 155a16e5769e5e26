"""The connection that carries one request to a web process, and its response back.

Both travel over the simulated network, so that partitions and slow links affect them. Like a framework's test client,
this connection accepts any response, and it ends only with the application's call. See `realistic_connection.py`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial

from palm.sim.host import Host
from palm.sim.network import Network, Pipe
from palm.sim.services.applications import MAX_SHOWN_BYTES, Headers, Mount, Request, preview
from palm.sim.timeline.model import Execution, Timeline

RETRANSMIT_NS = 200_000_000
MAX_UNREAD_CHUNKS = 64
"""How far a streamed response may run ahead of its reader. Without a limit, an endless one would stop the clock."""
DISCONNECTED_SEND_S = 0.001
"""How long it takes to send a chunk that nobody reads, for the same reason."""


class Stream:
    """Runs callbacks at the other end of a link, once each and in order, as TCP delivers its segments."""

    def __init__(self, network: Network, name: str, source: str, destination: str) -> None:
        self._kernel = network.kernel
        path = network.path(source, destination)
        self._pipe = Pipe[int](network, path, name, source, destination, self._on_arrival)
        self._unreceived: dict[int, Callable[[], None]] = {}
        self._arrived: set[int] = set()
        self._sent = self._received = 0

    def send(self, on_arrival: Callable[[], None], size_bytes: int = 0) -> None:
        self._unreceived[self._sent] = on_arrival
        self._transmit(self._sent, size_bytes)
        self._sent += 1

    def _transmit(self, number: int, size_bytes: int) -> None:
        # The content stays out of the trace's hash, because a test's own random values do not follow the seed.
        if not self._pipe.send(number, (bytes(size_bytes),)):
            self._kernel.call_at(self._kernel.now + RETRANSMIT_NS, partial(self._transmit, number, size_bytes))

    def _on_arrival(self, numbers: list[int]) -> None:
        self._arrived.update(numbers)
        while self._received in self._arrived:
            self._received += 1
            self._unreceived.pop(self._received - 1)()


class Exchange:
    """One request, and as much of its response as has reached the client.

    Attributes:
        number: The request's position among those of its application.
        status: The response's status, or 0 until it has arrived.
        chunks: The chunks of the body that the client has not read.
        is_answered: Whether the client has its whole response, and need not wait for `is_over`.
        is_cut_off: Whether the server has closed the connection before the end of the response.
        is_over: Whether the application's call has ended, including its background tasks, or its process has.
        lost_with: The name of the process, if it ended before the call did.
        error: The exception that escaped from the application.
        execution: The call's entry in the timeline.
        on_change: Called after any of these has changed.
    """

    def __init__(self, number: int, mount: Mount, request: Request, on_change: Callable[[], None]) -> None:
        self.number = number
        self.mount = mount
        self.request = request
        self.on_change = on_change
        self.status = 0
        self.headers: Headers = []
        self.chunks: deque[bytes] = deque()
        self.is_answered = self.is_cut_off = self.is_over = False
        self.lost_with = ""
        self.error: BaseException | None = None
        self.execution: Execution | None = None

    @property
    def name(self) -> str:
        return f"{self.request.method} {self.request.path}"


class Connection:
    """Both ends of a connection. The process's end implements `palm.sim.services.applications.Response`."""

    def __init__(
        self, network: Network, timeline: Timeline, client_machine: str, host: Host, exchange: Exchange
    ) -> None:
        self.exchange = exchange
        self.status = 0
        self.headers: Headers = []
        self.is_started = self.has_responded = self.is_over = self.is_disconnected = False
        self.ended = asyncio.Event()
        self._timeline = timeline
        self._host = host
        name = f"{host.label}/request-{exchange.number}"
        self._to_process = Stream(network, name, client_machine, host.machine)
        self._to_client = Stream(network, f"{name}/response", host.machine, client_machine)
        self._start_of_body = b""
        self._unread_chunks = 0
        self._writers: list[Callable[[], None]] = []
        """The callbacks that wake a handler which waits for the client to read."""

    # -- the client's end ---------------------------------------------------------------------------------------------

    def send_request(self, handle: Callable[[Connection], None]) -> None:
        self._to_process.send(partial(self._host.perform, partial(handle, self)), len(self.exchange.request.body))

    def read_chunk(self) -> bytes:
        self._unread_chunks -= 1
        self._wake_writers()
        return self.exchange.chunks.popleft()

    def disconnect(self) -> None:
        self._to_process.send(partial(self._host.perform, self._on_disconnect))

    def _on_chunk(self, status: int, headers: Headers, data: bytes) -> None:
        self.exchange.status, self.exchange.headers = status, headers
        if data:
            self.exchange.chunks.append(data)
        self.exchange.on_change()

    def _on_end(self, error: BaseException | None, lost_with: str) -> None:
        self.exchange.is_over, self.exchange.error, self.exchange.lost_with = True, error, lost_with
        self.exchange.on_change()

    # -- the process's end --------------------------------------------------------------------------------------------

    @property
    def summary(self) -> str:
        """The status and the start of the body, for the timeline."""
        return self._summary_with(b"")

    def _summary_with(self, data: bytes) -> str:
        body = (self._start_of_body + data[: MAX_SHOWN_BYTES + 1])[: MAX_SHOWN_BYTES + 1]
        return f"{self.status} {preview(body)}".rstrip()

    def start(self) -> None:
        """Do nothing, because the headers are sent with the first chunk."""

    def write(self, data: bytes) -> None:
        while self._is_full and self._host.stacks.is_in_thread:
            self._host.wait_in(self._writers, None)
        if not self._has_body:
            data = b""
        if data or not self.is_started:
            self.is_started = True
            self._start_of_body = (self._start_of_body + data[: MAX_SHOWN_BYTES + 1])[: MAX_SHOWN_BYTES + 1]
            self._unread_chunks += bool(data)
            self._to_client.send(partial(self._on_chunk, self.status, self.headers, bytes(data)), len(data))

    async def drain(self) -> None:
        while self._is_full:
            has_room = asyncio.Event()
            self._writers.append(has_room.set)
            await has_room.wait()
        if self.is_disconnected:
            await asyncio.sleep(DISCONNECTED_SEND_S)

    def end_body(self) -> None:
        assert self.exchange.execution is not None, "the application has been called"
        self.has_responded = True
        self.exchange.execution.response_index = len(self._timeline.steps)

    def finish(self) -> None:
        self.write(b"")
        self.is_over = True
        self.ended.set()

    def end(self, error: BaseException | None) -> None:
        """Tell the client that the application's call has ended, with the exception that escaped from it."""
        self._to_client.send(partial(self._on_end, error, ""))

    def reset(self) -> None:
        """Tell the client that the process has ended."""
        self._to_client.send(partial(self._on_end, None, self._host.name))

    @property
    def _has_body(self) -> bool:
        return self.exchange.request.method != "HEAD" and self.status not in (204, 304)

    @property
    def _is_full(self) -> bool:
        return self._unread_chunks >= MAX_UNREAD_CHUNKS and not self.is_disconnected

    def _on_disconnect(self) -> None:
        self.is_disconnected = True
        self.ended.set()
        self._wake_writers()

    def _wake_writers(self) -> None:
        while self._writers:
            self._writers.pop()()
