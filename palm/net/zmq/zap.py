"""The handler for ZeroMQ's authentication protocol (ZAP, RFC 27), which approves each handshake on an encrypted
listener.

The handler runs on the transport's event loop and consults only in-memory state. The handler does not reject an unknown
peer, because ZeroMQ never reconnects after an explicit rejection. Instead, the handler sends no reply, so the peer's
handshake times out and the peer connects again. A peer that has only just registered is therefore admitted as soon as
the listener sees its registration.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

import zmq

from palm.core.message import Peer
from palm.net.zmq.keys import peer_of
from palm.net.zmq.options import Context
from palm.ports.transport import MayJoin

ENDPOINT: Final = "inproc://zeromq.zap.01"
POLL_INTERVAL_S: Final = 0.005
"""How often to check whether a peer that is waiting for authentication has become a member of the cluster."""
HANDSHAKE_TIMEOUT_S: Final = 2.0
"""ZeroMQ's handshake timeout."""
MAX_WAITING: Final = 1024
"""Maximum number of unknown peers whose authentication requests are kept pending. Further requests are ignored."""


class ZapHandler:
    """Answers ZeroMQ's authentication (ZAP) requests. Create the handler before the sockets that it serves, and close
    it after them.

    The membership check `may_join` must not raise an exception.
    """

    def __init__(self, context: Context, may_join: MayJoin) -> None:
        self._may_join = may_join
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[tuple[bytes, ...], tuple[Peer, float]] = {}
        """The pending authentication requests. Each key is the sequence of frames with which the reply to the request
        must begin, and each value holds the peer and its handshake deadline.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._socket = context.socket(zmq.ROUTER)
        self._socket.set(zmq.LINGER, 0)
        self._socket.bind(ENDPOINT)
        self._fd = self._socket.fileno()
        self._loop.add_reader(self._fd, self._read_requests)
        self._read_requests()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._fd)
        self._socket.close(0)

    def _read_requests(self) -> None:
        """Read all pending requests. The socket's file descriptor is edge-triggered, so a request that is left unread
        would not be signalled again.
        """
        while int(self._socket.get(zmq.EVENTS)) & zmq.POLLIN:
            self._on_request(self._socket.recv_multipart(zmq.NOBLOCK))

    def _on_request(self, request: list[bytes]) -> None:
        *route, version, number, _domain, _address, _identity, mechanism, key = request
        if mechanism != b"CURVE":
            return
        head, peer = (*route, version, number), peer_of(key.hex())
        if self._may_join(peer):
            self._admit(head, peer)
        elif len(self._waiting) < MAX_WAITING:
            self._waiting[head] = peer, self._loop.time() + HANDSHAKE_TIMEOUT_S
            self._poll_later()

    def _admit(self, head: tuple[bytes, ...], peer: Peer) -> None:
        # ZeroMQ attaches this ID to each of the connection's messages as "User-Id".
        self._socket.send_multipart([*head, b"200", b"OK", peer.encode("ascii"), b""], zmq.NOBLOCK)

    def _poll_later(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(POLL_INTERVAL_S, self._poll_waiting)

    def _poll_waiting(self) -> None:
        self._timer = None
        now = self._loop.time()
        for head, (peer, until) in list(self._waiting.items()):
            if self._may_join(peer):
                del self._waiting[head]
                self._admit(head, peer)
            elif now >= until:
                del self._waiting[head]
        if self._waiting:
            self._poll_later()


def rejecting_on_error(may_join: MayJoin) -> MayJoin:
    """Return a version of the membership check `may_join` that does not raise. If `may_join` raises, the exception is
    logged and only the peer that was being checked is rejected.
    """

    def answer(peer: Peer) -> bool:
        try:
            return may_join(peer)
        except Exception:  # an error here must not stop the handler or the reader
            logging.getLogger("palm").exception("the membership check for %s failed: rejecting it", peer)
            return False

    return answer
