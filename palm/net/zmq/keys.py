"""The CURVE keys of a process, and the peer id that is derived from them.

The id is a digest of the public key. So whoever proves that he has the key has the id, and nobody else can use it. The
secret key stays in this process's memory, and is never printed, copied or pickled.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final, NoReturn

import zmq
from zmq.utils import z85

from palm.core.message import Peer
from palm.wire.fragments import joining

DOMAIN: Final = b"palm"
_ID_DIGITS: Final = 20


class KeyPair:
    """A new pair each time."""

    __slots__ = ("_public", "_secret", "key", "peer")

    def __init__(self) -> None:
        self._public, self._secret = zmq.curve_keypair()
        self.key = z85.decode(self._public).hex()
        """The public key, as in addresses and records."""
        self.peer = peer_of(self.key)

    def __repr__(self) -> str:
        return f"KeyPair({self.peer})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a secret key does not leave its process")

    def guard_listener(self, router: zmq.Socket[bytes]) -> None:
        """Only let in peers that prove a key which the context's ZAP handler accepts."""
        self._prove(router)
        router.set(zmq.CURVE_SERVER, 1)
        router.set(zmq.ZAP_DOMAIN, DOMAIN)
        router.set(zmq.ZAP_ENFORCE_DOMAIN, 1)  # without it and without a handler, any key is let in

    def guard_dialer(self, dealer: zmq.Socket[bytes], key: str) -> None:
        """Only connect to a peer that proves this public key."""
        self._prove(dealer)
        dealer.set(zmq.CURVE_SERVERKEY, z85.encode(bytes.fromhex(key)))

    def _prove(self, socket: zmq.Socket[bytes]) -> None:
        socket.set(zmq.CURVE_PUBLICKEY, self._public)
        socket.set(zmq.CURVE_SECRETKEY, self._secret)


def peer_of(key: str) -> Peer:
    """The peer id for a public key."""
    return joining(sha256(bytes.fromhex(key)).hexdigest()[:_ID_DIGITS])
