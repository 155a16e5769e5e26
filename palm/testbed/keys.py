"""Key pairs that the scenario runner generates for the processes that it tests.

A process's peer ID is derived from its key, and the scenario runner must know all IDs before the processes start. The
runner sends each process its keys over a local socket. The keys are valid only for that test run.
"""

from __future__ import annotations

import zmq
from zmq.utils import z85

from palm.net.zmq.keys import KeyPair, peer_of


class PresetKeys(KeyPair):
    """A `KeyPair` built from an existing secret key."""

    __slots__ = ()

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()
        self._public = zmq.curve_public(self._secret)
        self.key = z85.decode(self._public).hex()
        self.peer = peer_of(self.key)


def new_secret() -> str:
    return zmq.curve_keypair()[1].decode()
