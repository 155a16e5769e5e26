"""Key pairs that the scenario runner generates for the processes of a real run.

Peer IDs are derived from keys, and the scenario runner must know all IDs before the processes start. The keys are sent
over the control channel and are useless outside the run.
"""

from __future__ import annotations

import zmq
from zmq.utils import z85

from palm.net.zmq.keys import KeyPair, peer_of


class GivenKeys(KeyPair):
    """A `KeyPair` built from an existing secret key."""

    __slots__ = ()

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()
        self._public = zmq.curve_public(self._secret)
        self.key = z85.decode(self._public).hex()
        self.peer = peer_of(self.key)


def new_secret() -> str:
    return zmq.curve_keypair()[1].decode()
