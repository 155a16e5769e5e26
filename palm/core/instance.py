"""The record that a server instance publishes in the registry."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from palm.core.control import (
    RestartStatus,
)
from palm.core.identity import Address, Peer
from palm.core.peers.address import without_key
from palm.core.text.names import BUILT_IN

PROTOCOL_VERSION = 1

Role = Literal["", "alone", "leader", "worker", "keeper"]
"""An instance's role. In a parallel server it is `leader`, `worker`, or `alone` for a leader without workers. In other
servers the elected instance is the store's primary (`keeper`), and the rest have no role.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """An instance's record in the registry."""

    server: str
    peer: Peer
    address: str
    functions: tuple[str, ...]
    kind: str = "RegisteredServer"
    host: str = ""
    pid: int = 0
    started_ms: int = 0
    """The start time as Unix time in milliseconds, by the instance's own clock. For display only."""
    draining: bool = False
    protocol: int = PROTOCOL_VERSION
    role: Role = ""
    term: int = 0
    """The election term if the instance is the leader, or else 0."""
    silent_leader: str = ""
    """The peer id of this worker's leader if the leader has stopped responding, or else ""."""
    leader_unreachable_by_client: str = ""
    """The peer id of the server's leader if a client has reported to this instance that it cannot reach the leader, or
    else "".
    """
    once: tuple[str, ...] = ()
    """The names of the instance's at-most-once functions."""
    join: str = ""
    """The join mode of a sink, or "" for other servers."""
    outputs: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """The output names of each function that declares them."""
    every: int = 0
    """The number of messages per result of a reduction, or 0 for a single result at the end of the job."""
    moving: bool = False
    """True if the instance has a new address and some connections to the previous one are still open."""
    restart: RestartStatus | None = None
    """The status for `palm restart`. None if the instance does not support that command, and would only drain."""
    monitoring: bool = False
    """Whether the instance understands `Monitoring` messages. Releases up to 0.2.0 do not."""
    slots: tuple[int, ...] | None = None
    """For each of `functions`, how many messages the instance needs to stay busy; 0 for no limit. None in releases up
    to 0.2.0, which send no `Done` and ignore `Recall`."""

    @property
    def place(self) -> Address:
        """The address without its public key, for display."""
        return without_key(self.address)[0]

    @property
    def takes_messages(self) -> bool:
        """Whether clients send messages to this instance. A worker gets its messages from its leader instead."""
        return self.role != "worker"

    def has(self, function: str) -> bool:
        return function in self.functions or function in BUILT_IN

    def slots_for(self, function: str) -> int:
        """Return the entry of `slots` for the function, or 0 (no limit) if there is none."""
        return self.slots[self.functions.index(function)] if self.slots and function in self.functions else 0
