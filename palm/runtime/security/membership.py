"""Tracks whether the cluster is in secure mode, and which processes are its members.

The security state and the list of members are read from the registry. Security therefore relies on etcd's permissions,
which control the keys that each etcd user may write. The cluster's `secure` key holds the security state. The key
prefix under which a process has registered determines that process's permissions.
"""

from __future__ import annotations

from typing import Callable

from palm.core.bounded import put_bounded
from palm.core.event import Event
from palm.core.message import Peer
from palm.ports.host import Host
from palm.runtime.registry.mirror import Mirror
from palm.runtime.security.open_instances import OpenInstances
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import (
    GUARDED_STATES,
    MemberRecord,
    SeenState,
    State,
    decode_state,
    is_turned_off,
    is_undo,
    parse_member_key,
    secure_key,
)

MAX_FORMER_MEMBERS = 10_000
"""How many peers without a record a server remembers. Most have exited, and the least recently used is dropped."""


class Membership:
    """The security state of a cluster, as one process sees it.

    Every process watches the cluster's `secure` key in the registry. Servers also keep the registry records of all
    cluster members in memory, and use them to authorize each connection and message.

    A process continues from the `inherited` state of the one that it replaces, as if it had seen that state itself.
    """

    def __init__(
        self,
        host: Host,
        cluster: str,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
        *,
        inherited: SeenState = SeenState(),
        on_seen: Callable[[SeenState], None] = lambda seen: None,
        on_state: Callable[[State], None] = lambda state: None,
        on_roll_call: Callable[[], None] = lambda: None,
    ) -> None:
        self._warn = warn
        self.state: State = inherited.state if inherited.state in GUARDED_STATES else "open"
        self.is_turned_off = False
        """Whether the operator's last completed choice was `palm secure off`."""
        self._on_seen = on_seen
        """Called with the state that a replacement of this process has to inherit, whenever the record changes."""
        self._on_state = on_state
        """Called with the security state whenever it or `is_turned_off` changes, also during `start`."""
        self._on_roll_call = on_roll_call
        """Called when `palm secure revoke` asks every member to rewrite its record."""
        self._record = Mirror(host, secure_key(cluster), self._on_state_record, log, exact=True)
        self._members = Mirror(host, cluster_prefix(cluster), self._on_member_record, log)
        self._by_peer: dict[Peer, MemberRecord] = {}
        self._former_members: dict[Peer, None] = {}
        self._has_loaded_members = False
        self._revision = inherited.revision
        """The revision of the last security record, or 0 if there is none."""
        self._open: OpenInstances | None = None

    async def start(self) -> None:
        """Read from the registry whether the cluster is secure, and keep watching for changes. Raises
        `RegistryError`.
        """
        await self._record.start()
        if not self._record.records:
            self._on_state_record("", None)

    async def load_members(self) -> None:
        """Read the registry records of all cluster members, and watch them for changes. Call this method before
        `may_join` or `member`. Raises `RegistryError` if the records cannot be read.
        """
        if not self._has_loaded_members:
            await self._members.start()
            self._has_loaded_members = True

    def reload(self) -> None:
        """Read all records again."""
        self._record.reload()
        self._members.reload()

    async def aclose(self) -> None:
        await self._record.aclose()
        await self._members.aclose()

    @property
    def is_guarded(self) -> bool:
        """Whether every server should accept connections only from members, even one that listens on loopback."""
        return self.state in GUARDED_STATES

    def hide_open_instances(
        self, post: Callable[[Event], None], warn: Callable[[str], None]
    ) -> Callable[[Event], None]:
        """Wrap the `post` callback for service discovery events, so that it receives no events about unencrypted
        instances while the cluster is secure.
        """
        self._open = OpenInstances(post, warn)
        self._open.hide(self.state == "on")
        return self._open.post

    def may_join(self, peer: Peer) -> bool:
        return peer in self._by_peer

    def admits(self, peer: Peer) -> bool:
        """Whether the peer may connect, and may use its connection.

        Until roles are on, nobody can be revoked, so a peer whose record is gone has merely lost the registry. It may
        reconnect too, because idle connections are closed.
        """
        if self.may_join(peer):
            return True
        if self.state == "on" or peer not in self._former_members:
            return False
        self._former_members[peer] = self._former_members.pop(peer)  # now the most recently used
        return True

    def member(self, peer: Peer) -> MemberRecord | None:
        return self._by_peer.get(peer)

    def _on_state_record(self, key: str, value: bytes | None) -> None:
        known, self._revision = self._revision, 0 if value is None else self._record.records[key].mod_revision
        self._apply_state(value, is_outdated=self._revision <= known)
        self._on_seen(SeenState(self.state, self._revision))

    def _apply_state(self, value: bytes | None, *, is_outdated: bool) -> None:
        # A missing or older record means that the registry has lost data. Only `palm secure off` opens a cluster.
        if value is None or (is_outdated and self.is_guarded and decode_state(value) not in ("on", self.state)):
            if self.is_guarded:
                self._warn(
                    "the registry has forgotten that this cluster is secure: this process stays secure "
                    "(run `palm secure on` again, or `palm secure off`)"
                )
            return
        if self.state == "on" and (is_undo(value) or decode_state(value) == "securing"):
            return  # `palm secure on` does not know that this process is already secure
        previous = self.state, self.is_turned_off
        self.state = decode_state(value)
        self.is_turned_off = is_turned_off(value) or (self.is_turned_off and self.state != "on")
        if self._open is not None:
            self._open.hide(self.state == "on")
        if previous != (self.state, self.is_turned_off):
            self._on_state(self.state)
        elif self.state == "on":
            self._on_roll_call()

    def _on_member_record(self, key: str, value: bytes | None) -> None:
        parsed = parse_member_key(key)
        if parsed is None:
            return
        peer, member = parsed
        if value is not None:
            self._by_peer[peer] = member
        elif self._by_peer.get(peer) == member:  # otherwise the record has moved to another folder
            del self._by_peer[peer]
            put_bounded(self._former_members, peer, None, MAX_FORMER_MEMBERS)
