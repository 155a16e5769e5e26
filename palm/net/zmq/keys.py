"""A process's key pair for ZeroMQ's CURVE encryption, and the peer ID derived from that key pair.

The peer ID is a digest of the public key, so only the holder of the secret key can use that ID. The secret key stays in
this process's memory and is never printed, copied or pickled.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final, NoReturn

import zmq
from zmq.utils import z85

from palm.core.message import Peer
from palm.wire.fragments import with_reassembly_flag

DOMAIN: Final = b"palm"
_ID_DIGITS: Final = 20


class KeyPair:
    """A newly generated CURVE key pair."""

    __slots__ = ("_public", "_secret", "key", "peer")

    def __init__(self) -> None:
        self._public, self._secret = zmq.curve_keypair()
        self.key = z85.decode(self._public).hex()
        """The public key in hexadecimal, as it appears in addresses and registry records."""
        self.peer = peer_of(self.key)

    def __repr__(self) -> str:
        return f"KeyPair({self.peer})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a secret key cannot be pickled or copied")

    def guard_listener(self, router: zmq.Socket[bytes]) -> None:
        """Enable encryption on a listening socket, and make it accept only peers whose key is approved by the ZeroMQ
        authentication (ZAP) handler.
        """
        self._set_own_keys(router)
        router.set(zmq.CURVE_SERVER, 1)
        router.set(zmq.ZAP_DOMAIN, DOMAIN)
        router.set(zmq.ZAP_ENFORCE_DOMAIN, 1)  # otherwise any key is accepted if there is no handler

    def guard_dialer(self, dealer: zmq.Socket[bytes], key: str) -> None:
        """Enable encryption on an outgoing socket, and make it connect only to the peer that owns the public key
        `key`.
        """
        self._set_own_keys(dealer)
        dealer.set(zmq.CURVE_SERVERKEY, z85.encode(bytes.fromhex(key)))

    def _set_own_keys(self, socket: zmq.Socket[bytes]) -> None:
        socket.set(zmq.CURVE_PUBLICKEY, self._public)
        socket.set(zmq.CURVE_SECRETKEY, self._secret)


def peer_of(key: str) -> Peer:
    """Return the peer ID for a public key."""
    return with_reassembly_flag(sha256(bytes.fromhex(key)).hexdigest()[:_ID_DIGITS])
