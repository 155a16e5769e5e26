"""`GET /stream`: the WebSocket on which the Java and JavaScript clients run any number of jobs and calls.

protos/gateway.proto defines the protocol. The gateway never needs to pause reading from the socket to apply
backpressure. The protocol has its own flow control: each side sends only as much data as the other side has requested.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import aclosing, nullcontext
from functools import partial

from aiohttp import WSCloseCode, WSMsgType, web

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadFrame, BadRequest, PalmError
from palm.gateway.concealment import error_for
from palm.gateway.guard import granted_scopes
from palm.gateway.headers import TRACE_HEADERS, HeaderItems
from palm.gateway.live_share import LiveShare
from palm.gateway.live_streams import LiveWriter
from palm.gateway.memory import SMALL_BYTES, MemoryBudget, Reservation
from palm.gateway.problems import INTERNAL_ERROR, log, release_frames
from palm.gateway.remote import RemoteClient, RemoteJob
from palm.gateway.tokens import Scope, require_route
from palm.wire import gateway as wire

MAX_MESSAGE_BYTES = 2 * MAX_PAYLOAD_BYTES
"""The size limit for one WebSocket message, which leaves room for the largest payload plus several smaller ones."""

HEARTBEAT_S = 20.0
"""The interval between WebSocket pings. A client must answer a ping within half of this interval. Clients disconnect
from a gateway that sends nothing for two intervals.
"""

KEEPALIVE_S = 0.5
"""The interval between empty messages, once a connection has had a live stream. Such a stream may have no timeout, so
while one is open, its client disconnects after 4 s of silence, which is less than the lease of an instance.
"""

_MAX_CLOSE_REASON_BYTES = 120

_MAX_QUEUED_RESULTS = 64
"""The limit on WebSocket messages queued for a slow client. When the queue exceeds this length, the gateway pauses any
call that streams results to the client.
"""


class WebSocketRoute:
    """The handler of `GET /stream`, and its open connections."""

    def __init__(self, client: RemoteClient, memory: MemoryBudget) -> None:
        self._client = client
        self._memory = memory
        self._connections: set[Connection] = set()
        self._is_draining = False

    async def serve(self, request: web.Request) -> web.StreamResponse:
        if self._is_draining:
            raise web.HTTPServiceUnavailable(text="the gateway is shutting down")
        if request.method != "GET":  # aiohttp would upgrade a HEAD request too
            raise web.HTTPBadRequest(text="a WebSocket handshake must use GET")
        socket = web.WebSocketResponse(heartbeat=HEARTBEAT_S, max_msg_size=MAX_MESSAGE_BYTES, compress=False)
        # Ignore the handshake's tracing headers, because later jobs on this connection belong to other traces.
        handshake = [header for header in request.headers.items() if header[0].lower() not in TRACE_HEADERS]
        connection = Connection(socket, self._client, self._memory, granted_scopes(request), handshake)
        self._connections.add(connection)
        try:
            await socket.prepare(request)
            await connection.run()
        finally:
            self._connections.remove(connection)
        return socket

    def close_when_idle(self) -> None:
        """Close each connection as soon as it has no job or call. The client then reconnects to another gateway."""
        self._is_draining = True
        for connection in self._connections:
            connection.close_when_idle()

    def close_now(self) -> None:
        """Close all connections. Clients resume their unfinished jobs at another gateway."""
        for connection in self._connections:
            connection.close()


class Connection:
    """One client's WebSocket, with one asyncio task for each of the client's jobs and calls."""

    def __init__(
        self,
        socket: web.WebSocketResponse,
        client: RemoteClient,
        memory: MemoryBudget,
        scopes: Scope,
        handshake: HeaderItems,
    ) -> None:
        self._socket = socket
        self._client = client
        self._memory = memory
        self._scopes = scopes
        self._handshake = handshake
        self._jobs: dict[int, RemoteJob] = {}
        self._live_streams: dict[int, LiveWriter] = {}
        self._keepalive: asyncio.TimerHandle | None = None
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._outgoing: asyncio.Queue[bytes | asyncio.Event | None] = asyncio.Queue()
        """The queue of messages to send to the client. An event is set in its turn, and None closes the connection."""
        self._closes_when_idle = False

    async def run(self) -> None:
        """Serve the client until the connection closes, then cancel its jobs and calls."""
        reader, writer = asyncio.create_task(self._read_messages()), asyncio.create_task(self._write_messages())
        try:
            done, _ = await asyncio.wait([reader, writer], return_when=asyncio.FIRST_COMPLETED)
        finally:
            tasks = [reader, writer, *self._tasks.values()]
            for task in tasks:
                task.cancel()
            try:
                await asyncio.gather(*tasks, return_exceptions=True)
            finally:
                if self._keepalive is not None:
                    self._keepalive.cancel()
        # Now that the reader has stopped, `close` waits for the client's close frame. That wait ensures that the client
        # has received the last results.
        try:
            done.pop().result()
        except ConnectionError:
            pass  # the client has disconnected
        except PalmError as error:
            log.warning("closed the WebSocket of a client that violated the protocol: %s", error)
            reason = str(error).encode()[:_MAX_CLOSE_REASON_BYTES].decode(errors="ignore")
            await self._socket.close(code=WSCloseCode.POLICY_VIOLATION, message=reason.encode())
        else:
            await self._socket.close(code=WSCloseCode.GOING_AWAY, message=b"the gateway is shutting down")

    def close_when_idle(self) -> None:
        self._closes_when_idle = True
        if not self._tasks:
            self.close()

    def close(self) -> None:
        """Close the connection after sending the messages that are already queued."""
        self._outgoing.put_nowait(None)

    async def _read_messages(self) -> None:
        async for message in self._socket:
            if message.type != WSMsgType.BINARY:
                raise BadFrame("messages must be binary: see protos/gateway.proto")
            self._on_message(wire.decode_up(message.data))
            del message  # an idle connection must not keep its last payload

    def _on_message(self, up: wire.Up) -> None:
        if up.begin is not None:
            if up.job in self._tasks:
                raise BadRequest(f"job {up.job} has already started")
            number = up.job
            task = self._tasks[number] = asyncio.create_task(self._serve(number, up.begin, up.payloads))
            task.add_done_callback(lambda _: self._on_task_done(number))
            return
        job = self._jobs.get(up.job)
        if up.cancel and up.job in self._tasks:
            self._tasks[up.job].cancel()
        elif up.job in self._live_streams:
            self._live_streams[up.job].on_acknowledged(up.taken)
        elif job is not None:  # ignore late messages for a job that has already ended
            if up.payloads or up.withheld:
                job.on_payloads(up.payloads, up.withheld, up.size)
            if up.end:
                job.on_source_end()
            if up.taken:
                job.on_acknowledged(up.taken)

    def _on_task_done(self, number: int) -> None:
        del self._tasks[number]
        if self._closes_when_idle and not self._tasks:
            self.close()

    async def _serve(self, number: int, begin: wire.Begin, payloads: list[bytes]) -> None:
        with self._memory.reservation() as reservation:
            try:
                require_route(self._scopes, begin.route)
                begin = self._client.forwarded.merge_into(begin, self._handshake)
                if begin.call:
                    final_message = await self._run_call(number, begin, payloads, reservation)
                else:
                    payloads.clear()  # a job's payloads are sent only when the gateway asks for them
                    await self._run_job(number, begin, reservation)
                    final_message = wire.encode_end(number, None)
            except PalmError as error:
                release_frames(error)
                final_message = wire.encode_end(number, error_for(self._scopes, error))
            except Exception:  # a bug in the gateway: the details are for the log only
                log.exception("a job or call on a WebSocket failed")
                final_message = wire.encode_end(number, PalmError(INTERNAL_ERROR))
            self._outgoing.put_nowait(final_message)
            if len(final_message) > SMALL_BYTES:
                await self._wait_until_sent()  # keeps the reservation until the result is sent

    async def _run_call(self, number: int, begin: wire.Begin, payloads: list[bytes], reservation: Reservation) -> bytes:
        if len(payloads) != 1:
            raise BadRequest(f"call {number} has {len(payloads)} payloads; it must have one")
        reservation.reserve_nowait(len(payloads[0]))
        if begin.stream:
            await self._run_stream(number, begin, payloads.pop(), reservation)
            return wire.encode_end(number, None)
        result = await self._client.run_call(begin, payloads.pop())
        reservation.hold_result(len(result or b""))
        return wire.encode_call_result(number, result)

    async def _run_stream(self, number: int, begin: wire.Begin, payload: bytes, reservation: Reservation) -> None:
        runner, results = self._client.submit_call(begin, payload)
        share = LiveShare(self._memory, reservation, runner, len(payload), partial(self._on_live, number))
        try:
            with nullcontext() if begin.again else share:  # a live stream that is sent again only fails
                async with aclosing(results):
                    async for result in results:
                        if share.is_open:
                            await self._live_streams[number].write(result)
                            share.on_sent(result)
                        else:
                            await self._send_ordinary_result(number, result, reservation)
                        del result  # an idle stream must not keep its last result
        finally:
            if (writer := self._live_streams.pop(number, None)) is not None:
                writer.flush()  # the last results precede the end, or the error

    async def _send_ordinary_result(self, number: int, result: bytes, reservation: Reservation) -> None:
        reservation.hold_result(len(result))
        self._outgoing.put_nowait(wire.encode_streamed_results(number, [result]))
        if len(result) > SMALL_BYTES or self._outgoing.qsize() > _MAX_QUEUED_RESULTS:
            await self._wait_until_sent()

    def _on_live(self, number: int, share: LiveShare) -> None:
        self._live_streams[number] = LiveWriter(number, self._outgoing.put_nowait, self._wait_until_sent, share)
        self._outgoing.put_nowait(wire.encode_live(number))
        if self._keepalive is None:
            self._keep_alive()

    def _keep_alive(self) -> None:
        if self._outgoing.empty():
            self._outgoing.put_nowait(wire.KEEPALIVE)
        self._keepalive = asyncio.get_running_loop().call_later(KEEPALIVE_S, self._keep_alive)

    async def _run_job(self, number: int, begin: wire.Begin, reservation: Reservation) -> None:
        job = self._jobs[number] = await self._client.start_job(number, begin, self._outgoing.put_nowait, reservation)
        try:
            await job.run(partial(error_for, self._scopes))
        finally:
            del self._jobs[number]
            job.stop()
            if scope := job.take_scope():
                await scope.leave(sys.exception())

    async def _wait_until_sent(self) -> None:
        """Wait for the messages that are queued now. On a slow link, a live stream may never let the queue empty."""
        sent = asyncio.Event()
        self._outgoing.put_nowait(sent)
        await sent.wait()

    async def _write_messages(self) -> None:
        while (message := await self._outgoing.get()) is not None:
            if isinstance(message, asyncio.Event):
                message.set()
            else:
                await self._socket.send_bytes(message)
            del message  # an idle connection must not keep its last result
