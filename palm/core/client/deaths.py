"""Records which server instances died while they held a job's messages."""

from __future__ import annotations

from typing import Sequence

from palm.core.delivery.quarantine import ISOLATE_AT_DEATHS
from palm.core.message import Death, Peer, StageInput

MAX_EXCUSES = 8
"""The maximum number of instance crashes that may be ignored for one suspected poison message. A crash is not counted
against the message if the crashed instance never announced that it was running only that message. The limit ensures
that a poison message is eventually dead-lettered even if the instances' announcements are lost.
"""

MAX_EXCUSES_IN_ALL = 100
"""The same limit if it includes the crashes of instances at which the message had already finished. It ends the retries
of a message that crashes its process after its function has returned.
"""


class Deaths:
    """Records which instances died while processing each message of a job, to detect messages that crash servers.

    Crashes are counted separately for each server, because one failing machine may take down an instance of every
    server on the route.
    """

    def __init__(self) -> None:
        self.by_message: dict[int, dict[str, list[Peer]]] = {}
        """For each unfinished message, the instances that died while processing it, grouped by server."""
        self._notices: dict[int, dict[Peer, bool]] = {}
        """For each message, the instances that announced running it alone, and whether it has ended there."""
        self._inputs: dict[int, dict[Peer, StageInput | None]] = {}
        """For each message, the input in the latest announcement of each of those instances."""
        self._excused: dict[int, set[Peer]] = {}
        self._moved: dict[Peer, set[int]] = {}
        """For each unresponsive instance, the messages that have been resent elsewhere but may still be running on the
        unresponsive instance.
        """

    def __bool__(self) -> bool:
        return bool(self.by_message)

    def involves_any(self, sequences: Sequence[int]) -> bool:
        return not self.by_message.keys().isdisjoint(sequences)

    def count(self, sequence: int, server: str) -> int:
        """Return how many instances of the server died while holding the message."""
        return len(self.by_message.get(sequence, {}).get(server, ()))

    def record(self, sequence: int, server: str, instance: Peer) -> list[Peer] | None:
        """Record that `instance` of `server` died while holding the message.

        Returns all instances of that server that have died while holding the message, or None if this instance's death
        was already recorded.
        """
        dead = self.by_message.setdefault(sequence, {}).setdefault(server, [])
        if instance in dead:
            return None
        dead.append(instance)
        return dead

    def record_notice(
        self, sequences: Sequence[int], instance: Peer, *, has_ended: bool, stage_input: StageInput | None = None
    ) -> None:
        """Record that an instance is about to run these messages alone, or has finished them."""
        for sequence in filter(self.by_message.__contains__, sequences):
            self._notices.setdefault(sequence, {})[instance] = has_ended
            self._inputs.setdefault(sequence, {})[instance] = stage_input

    def stage_input(self, sequence: int, instance: Peer) -> StageInput | None:
        """Return the input with which an instance was running the message when it died, if it has announced that."""
        return self._inputs.get(sequence, {}).get(instance)

    def excuse(self, sequence: int, server: str, instance: Peer) -> bool:
        """Return True if the crash of `instance` should not be blamed on the message.

        Only the final crash, which would send the message to the dead-letter queue, can be excused. The final crash is
        blamed on the message if the instance last announced that it was running that message alone, or if too many
        crashes have already been excused. Otherwise another message has probably caused the crash, and the caller must
        not record the crash.
        """
        dead, notices = self.by_message.get(sequence, {}).get(server, ()), self._notices.get(sequence, {})
        if len(dead) < ISOLATE_AT_DEATHS or instance in dead or notices.get(instance) is False:
            return False
        excused = self._excused.setdefault(sequence, set())
        excused.add(instance)
        return len(excused - notices.keys()) <= MAX_EXCUSES and len(excused) <= MAX_EXCUSES_IN_ALL

    def is_excused(self, sequence: int, instance: Peer) -> bool:
        return instance in self._excused.get(sequence, ())

    def for_message(self, sequence: int) -> tuple[Death, ...]:
        """Return the instances, at any stage of the route, that died while holding the message."""
        servers = self.by_message.get(sequence, {}).items()
        return tuple(Death(server, instance) for server, dead in servers for instance in dead)

    def record_moved(self, instance: Peer, sequences: Sequence[int]) -> None:
        """Record that these messages are being resent to another instance because `instance` has stopped responding.

        If `instance` turns out to have crashed, the crash is counted against each of these messages.
        """
        self._moved.setdefault(instance, set()).update(sequences)

    def pop_moved(self, instance: Peer) -> list[int]:
        """Remove and return the unfinished messages that were sent to `instance`, and were then resent to another
        instance because `instance` had stopped responding. Call this method when `instance` has left the registry.
        """
        return sorted(self._moved.pop(instance, ()))

    def clear(self, instance: Peer) -> None:
        """Remove the instance from the crash records of all messages."""
        for sequence, servers in list(self.by_message.items()):
            for server, dead in list(servers.items()):
                if instance in dead:
                    dead.remove(instance)
                    if not dead:
                        del servers[server]
            if not servers:
                del self.by_message[sequence]

    def forget(self, sequences: Sequence[int]) -> None:
        """Delete the crash records of messages that have ended."""
        if self.by_message:
            for sequence in sequences:
                self.by_message.pop(sequence, None)
        for sequence in sequences if self._notices or self._excused else ():
            self._notices.pop(sequence, None)
            self._inputs.pop(sequence, None)
            self._excused.pop(sequence, None)
        for moved in self._moved.values():
            moved.difference_update(sequences)
