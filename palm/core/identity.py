"""The ids of processes and jobs, and the addresses of processes."""

from __future__ import annotations

from typing import NamedTuple, NewType

Peer = NewType("Peer", str)
"""The id of a process, which changes each time the process is restarted. An id has 16 to 64 characters from
`[A-Za-z0-9_-]`, and also serves as the process's ZeroMQ routing id.
"""

Address = str
"""A network address: `tcp://host:port` on a real network, or `sim://host:port` in the simulator. An encrypted address
has a public key before the host (see `palm.core.peers.address`).
"""


class JobId(NamedTuple):
    """A job's unique id. The id consists of the client's peer id, the etcd revision at which the client registered, and
    the job's number within that client.
    """

    client: Peer
    incarnation: int
    number: int
