"""Keys that the director gives to the processes of a real run.

A peer id follows from the key, and the director must know all ids before the processes start. The keys are worthless
outside of the run, and are sent on the channel between the two.
"""

from __future__ import annotations

import zmq
from zmq.utils import z85

from palm.net.zmq.keys import KeyPair, peer_of


class GivenKeys(KeyPair):
    __slots__ = ()

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()
        self._public = zmq.curve_public(self._secret)
        self.key = z85.decode(self._public).hex()
        self.peer = peer_of(self.key)


def new_secret() -> str:
    return zmq.curve_keypair()[1].decode()
