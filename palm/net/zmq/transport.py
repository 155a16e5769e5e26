"""The ZeroMQ transport: one listening ROUTER socket, and one DEALER socket for each peer that this process connects to.

The transport runs on an asyncio loop, but no frame passes through a task, future or queue. Incoming frames go directly
to the receiving callback (the sink), and `send` writes directly to the socket. By default, ZeroMQ silently drops some
frames that it cannot send. The transport detects such frames by using ROUTER_MANDATORY, IMMEDIATE and non-blocking
sends, and reports them as `Undeliverable`. Socket options are in `palm.net.zmq.options`, and queueing is in
`palm.net.zmq.link`.
"""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Final, Literal, Mapping, Sequence

import zmq

from palm.errors import PayloadTooLarge
from palm.net.system.descriptors import DescriptorMonitor, raise_limit
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.link import ZmqLink
from palm.net.zmq.options import Context, TransportSettings, new_context
from palm.net.zmq.router import RouterSocket
from palm.net.zmq.zap import ZapHandler, rejecting_on_error
from palm.ports.transport import (
    Address,
    Arrival,
    Frame,
    LinkState,
    MayJoin,
    Peer,
    PeerGone,
    Sink,
    TransportCounters,
    Undeliverable,
)
from palm.runtime.link_handover import OLD_LINK_LINGER_S, LinkHandover

__all__ = ["TransportSettings", "ZmqTransport"]

REBIND_ATTEMPTS: Final = 200
REBIND_DELAY_S: Final = 0.01
"""The delay between attempts to rebind a port. Several attempts may be needed, because ZeroMQ releases a port only a
short time after the socket is closed.
"""

_Reason = Literal["unknown", "unreachable", "full", "closed"]


class ZmqTransport:
    """Implements `palm.ports.transport.GuardedTransport` with ZeroMQ. The transport's own ID, `peer`, must not have
    been used by any other process.

    No socket is opened before `start`. `bind` and `connect` raise OSError if the process is out of file descriptors.
    """

    def __init__(self, peer: Peer, settings: TransportSettings | None = None, keys: KeyPair | None = None) -> None:
        """Create the transport. `keys` is the key pair from which the ID `peer` is derived. Secure listeners reject an
        ID that does not match the key.
        """
        self.peer = peer
        self._keys = keys or KeyPair()
        self._may_join: MayJoin | None = None
        self.counters = TransportCounters()
        self._settings = settings or TransportSettings()
        self._context: Context | None = None
        self._links: dict[Peer, ZmqLink] = {}
        self._watched: dict[Peer, ZmqLink] = {}
        self._moving = LinkHandover(self._move, lambda callback: self._loop.call_later(OLD_LINK_LINGER_S, callback))
        self._zap: ZapHandler | None = None
        self._router: RouterSocket | None = None
        self._old_router: RouterSocket | None = None
        self._rejected: dict[tuple[Peer, _Reason], list[Frame]] = {}
        self._ended: asyncio.Future[None] | None = None
        self._flushed = asyncio.Event()

    def start(self, sink: Sink) -> None:
        assert self._context is None and self._ended is None, "a transport starts once"
        self._loop = asyncio.get_running_loop()
        self._sink = sink
        self._pid = os.getpid()
        self._descriptors = DescriptorMonitor(raise_limit())
        self._context = new_context()

    def bind(self) -> Address:
        if self._router is None:
            self._router = self._listen(self._settings.bind_port)
        return self._router.address

    def guard(self, may_join: MayJoin | None) -> Address:
        assert self._context is not None, "guard after start"
        self._may_join = None if may_join is None else rejecting_on_error(may_join)
        if may_join is not None and self._zap is None:
            self._zap = ZapHandler(self._context, self._admits)
        if self._router is None:
            return ""
        self._close_old_router()
        self._old_router, self._router = self._router, self._listen(0)
        return self._router.address

    def _admits(self, peer: Peer) -> bool:
        return self._may_join is not None and self._may_join(peer)

    @property
    def previous_links(self) -> int:
        return 0 if self._old_router is None else self._old_router.connections

    async def close_previous_listener(self) -> Address:
        self._close_old_router()
        port = self._settings.bind_port
        for _ in range(REBIND_ATTEMPTS):
            if self._router is None or port in (0, self._router.port):
                break
            try:
                # Bind a new socket instead of adding a port to the old one. If a peer connects to the same socket
                # twice, ZeroMQ drops the data in transit on the first connection.
                self._old_router, self._router = self._router, self._listen(port)
            except OSError:
                await asyncio.sleep(REBIND_DELAY_S)
        return self.bind()

    def _close_old_router(self) -> None:
        if self._old_router is not None:
            self._old_router.close()
            self._old_router = None

    def connect(self, peer: Peer, address: Address) -> None:
        if self._ended is not None:
            return
        replaced = self._links.get(peer)
        if replaced is not None and replaced.address == address:
            return
        if self._moving.is_connecting(peer, address):
            return
        link = self._dial(peer, address)
        if replaced is not None and replaced.is_up:
            self._moving.begin(peer, link)
            return
        self._moving.give_up(peer)
        if replaced is not None:
            link.enqueue(replaced.close())
        self._links[peer] = link

    def _move(self, peer: Peer, link: ZmqLink) -> ZmqLink:
        old_link, self._links[peer] = self._links[peer], link
        link.enqueue(old_link.take_queue())
        return old_link

    def disconnect(self, peer: Peer) -> None:
        self._moving.give_up(peer)
        link = self._links.pop(peer, None)
        if link is not None:
            link.close()
            self._rejected = {key: frames for key, frames in self._rejected.items() if key[0] != peer}

    def watch(self, peers: Mapping[Peer, Address]) -> None:
        if self._ended is not None:
            return
        for peer in [peer for peer, link in self._watched.items() if peers.get(peer) != link.address]:
            self._watched.pop(peer).close()
        for peer in peers.keys() - self._watched.keys():
            # Connect with a separate ID, so that the peer does not send its replies over this monitoring connection.
            self._watched[peer] = self._dial(peer, peers[peer], routing_id=Peer(f"{self.peer[:58]}-watch"))

    def send(self, peer: Peer, frame: Frame) -> None:
        frame_bytes = len(frame[0])
        if len(frame) > 1:
            frame_bytes += len(frame[1])
        elif frame_bytes <= self._settings.max_frame_bytes and self._ended is None:
            sender = self._links.get(peer) or self._router
            if sender is not None and sender.try_send_small(peer, frame[0], frame_bytes):
                self.counters.frames_sent += 1
                self.counters.bytes_sent += frame_bytes
                return
        if frame_bytes > self._settings.max_frame_bytes:
            limit = self._settings.max_frame_bytes
            raise PayloadTooLarge(f"frame of {frame_bytes} bytes for {peer} exceeds {limit} (raise max_frame_bytes)")
        assert os.getpid() == self._pid, "ZeroMQ sockets do not survive a fork; use the spawn start method"
        if self._ended is not None:
            self._reject(peer, [frame], "closed")
        elif (link := self._links.get(peer)) is not None:
            link.send(frame, frame_bytes)
        elif self._router is not None:
            self._send_via_router(self._router, peer, frame, frame_bytes)
        else:
            self._reject(peer, [frame], "unknown")

    def link_state(self, peer: Peer) -> LinkState:
        if peer in self._moving:
            return "moving"
        link = self._links.get(peer)
        return "none" if link is None else "up" if link.is_up else "down"

    async def aclose(self, linger_s: float = 0.0) -> None:
        if self._ended is not None:
            await asyncio.shield(self._ended)
            return
        loop = asyncio.get_running_loop()
        self._ended = loop.create_future()
        deadline = loop.time() + linger_s
        try:
            await self._flush_queues(deadline)
        finally:
            linger_ms = max(0, round(1000 * (deadline - loop.time()))) if linger_s else 0
            await self._close_sockets(linger_ms)
            self._ended.set_result(None)

    # -- sending ------------------------------------------------------------------------------------------------------

    def _send_via_router(self, router: RouterSocket, peer: Peer, frame: Frame, frame_bytes: int) -> None:
        """Send a frame to `peer` over the incoming connection that the peer opened."""
        refusal = router.send(peer, frame, frame_bytes)
        if refusal == "unknown" and self._old_router is not None:
            refusal = self._old_router.send(peer, frame, frame_bytes)
        if refusal is not None:
            self._reject(peer, [frame], refusal)
            return
        self.counters.frames_sent += 1
        self.counters.bytes_sent += frame_bytes

    def _reject(self, peer: Peer, frames: Sequence[Frame], reason: _Reason) -> None:
        """Report frames as undeliverable. The report is deferred, because the receiving callback (the sink) must not be
        called from inside `send`.
        """
        if not self._rejected:
            self._loop.call_soon(self._report_undeliverable)
        self._rejected.setdefault((peer, reason), []).extend(frames)
        self.counters.undeliverable += len(frames)
        self.counters.unread_frames += len(frames) if reason == "full" else 0

    def _report_undeliverable(self) -> None:
        refused, self._rejected = self._rejected, {}
        if refused:
            self._sink([Undeliverable(peer, frames, reason) for (peer, reason), frames in refused.items()])

    def _report_gone(self, peer: Peer, was_up: bool) -> None:
        if self._ended is None and peer not in self._moving:  # a moving peer listens at another address
            gone: list[Arrival] = [PeerGone(peer, was_up)]
            self._loop.call_soon(self._sink, gone)

    # -- opening and closing ------------------------------------------------------------------------------------------

    def _listen(self, port: int) -> RouterSocket:
        assert self._context is not None and self._ended is None, "listen after start and before aclose"
        guard = None if self._may_join is None else (self._keys, self._may_join)
        return RouterSocket(self._context, self._settings, self.counters, self._sink, self._descriptors, port, guard)

    def _dial(self, peer: Peer, address: Address, routing_id: Peer | None = None) -> ZmqLink:
        assert self._context is not None, "connect after start"
        try:
            link = ZmqLink(
                context=self._context,
                keys=self._keys,
                routing_id=routing_id or self.peer,
                peer=peer,
                address=address,
                settings=self._settings,
                counters=self.counters,
                sink=self._sink,
                on_undeliverable=self._reject,
                on_empty=self._flushed.set,
                on_gone=self._report_gone,
            )
        except zmq.ZMQError as refusal:
            raise OSError(refusal.errno, f"cannot open a link to {peer}: {refusal.strerror}") from refusal
        self._descriptors.record(link.descriptor)
        return link

    async def _flush_queues(self, deadline: float) -> None:
        while any(link.queue for link in self._links.values()):
            remaining_s = deadline - asyncio.get_running_loop().time()
            if remaining_s <= 0:
                return
            self._flushed.clear()
            try:
                await asyncio.wait_for(self._flushed.wait(), remaining_s)
            except TimeoutError:
                return

    async def _close_sockets(self, linger_ms: int) -> None:
        for peer, link in self._links.items():
            queued = [frame for _, frame in link.close(linger_ms)]
            if queued:
                self._reject(peer, queued, "closed")
        self._links.clear()
        for link in self._watched.values():
            link.close()
        self._watched.clear()
        self._moving.close()
        for router in (self._router, self._old_router):
            if router is not None:
                router.close(linger_ms)
        if self._zap is not None:
            self._zap.close()
        if self._context is not None:
            await _terminated(self._context)


async def _terminated(context: Context) -> None:
    """Terminate a ZeroMQ context on a separate thread, because terminating blocks until closed sockets have sent their
    remaining data.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()

    def terminate() -> None:
        context.term()
        loop.call_soon_threadsafe(done.set_result, None)

    thread = threading.Thread(target=terminate, name="zmq-term", daemon=True)
    thread.start()
    try:
        await asyncio.shield(done)
    finally:
        thread.join()  # also when cancelled; bounded by the linger time
