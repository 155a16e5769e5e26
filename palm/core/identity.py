"""The ids of processes and jobs, and the addresses of processes."""

from __future__ import annotations

from typing import NamedTuple, NewType

Peer = NewType("Peer", str)
"""The id of one incarnation of a process: 16 to 64 characters from `[A-Za-z0-9_-]`. It is also the ZeroMQ routing
id.
"""

Address = str
"""`tcp://host:port` on a real network, or `sim://host:port` in the simulator. An encrypted address has a public key
before the host (see `palm.core.peers.address`).
"""


class JobId(NamedTuple):
    """A job's unique id: the client's peer id, the revision at which it registered, and its job counter."""

    client: Peer
    incarnation: int
    number: int
