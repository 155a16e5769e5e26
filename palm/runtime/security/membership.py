"""Knows whether this cluster is secure, who its members are, and what each may do.

All of this follows from the registry, and so from the keys that etcd lets each user write. The namespace's record says
whether the cluster is secure. The place of a member's record says what the member is. Every process reads the
namespace's record. Processes that listen also keep the members' records in memory, and check each message against them.
"""

from __future__ import annotations

from typing import Callable

from palm.core.event import Event
from palm.core.message import Peer
from palm.ports.host import Host
from palm.runtime.registry.mirror import Mirror
from palm.runtime.security.open_instances import OpenInstances
from palm.wire.record import cluster_prefix
from palm.wire.secure_record import MemberRecord, State, decode_state, secure_key, standing_of


class Membership:
    def __init__(
        self,
        host: Host,
        cluster: str,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._warn = warn
        self.state: State = "open"
        self.changed: Callable[[State], None] = lambda state: None
        """Called with each new state."""
        self.on_roll_call: Callable[[], None] = lambda: None
        """Called when `palm secure revoke` asks every member to rewrite its record."""
        self._record = Mirror(host, secure_key(cluster), self._look, log, exact=True)
        self._members = Mirror(host, cluster_prefix(cluster), self._stand, log)
        self._standings: dict[Peer, MemberRecord] = {}
        self._knows_members = False
        self._open: OpenInstances | None = None

    async def start(self) -> None:
        """Learn whether the cluster is secure. Raises a RegistryError."""
        await self._record.start()

    async def learn_members(self) -> None:
        """Read the members' records. `standing` and `may_join` need them. Raises a RegistryError."""
        if not self._knows_members:
            await self._members.start()
            self._knows_members = True

    def look_again(self) -> None:
        """Read all records again."""
        self._record.reload()
        self._members.reload()

    async def aclose(self) -> None:
        await self._record.aclose()
        await self._members.aclose()

    @property
    def is_guarded(self) -> bool:
        """Whether listeners should let in members only."""
        return self.state in ("securing", "on")

    def hide_open(self, post: Callable[[Event], None], warn: Callable[[str], None]) -> Callable[[Event], None]:
        """Wrap `post`, which gets a directory's events: in a secure cluster it does not hear of instances that anybody
        can listen to."""
        self._open = OpenInstances(post, warn)
        return self._open.post

    def may_join(self, peer: Peer) -> bool:
        return peer in self._standings

    def standing(self, peer: Peer) -> MemberRecord | None:
        return self._standings.get(peer)

    def _look(self, key: str, value: bytes | None) -> None:
        if value is None:
            # Only a word opens a cluster: without its record, it is the registry that has lost its data.
            if self.is_guarded:
                self._warn(
                    "the registry has forgotten that this cluster is secure: this process stays so "
                    "(say `palm secure on` again, or `palm secure off`)"
                )
            return
        before, self.state = self.state, decode_state(value)
        if self._open is not None:
            self._open.hide(self.state == "on")
        if before != self.state:
            self.changed(self.state)
        elif self.state == "on":
            self.on_roll_call()

    def _stand(self, key: str, value: bytes | None) -> None:
        found = standing_of(key)
        if found is None:
            return
        peer, standing = found
        if value is not None:
            self._standings[peer] = standing
        elif self._standings.get(peer) == standing:  # else it stands elsewhere by now
            del self._standings[peer]
