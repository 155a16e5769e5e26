"""Chooses the server instances on which to retry suspected poison messages. This module handles only messages that may
have crashed an instance at the first stage of the route.
"""

from __future__ import annotations

from typing import Collection, Iterable, NamedTuple

from palm.core.delivery.quarantine import CRASH_WINDOW_NS, ISOLATE_AT_DEATHS, MAX_CLEARING_NS, suspect_room
from palm.core.message import Peer
from palm.core.peers.link import Link


class _Reservation(NamedTuple):
    """An instance that is sent no ordinary messages until the time `until`, so that a suspected poison message can run
    on it alone.
    """

    link: Link
    until: int


class SuspectPlacement:
    """Chooses the server instances on which to retry suspected poison messages. A message is suspected if an instance
    died while holding the message.

    The limits on how many suspected messages may run together (see `palm.core.delivery.quarantine`) apply to each
    instance separately. If a suspected message must run alone, even ordinary messages are kept off its instance,
    because any ordinary message could be an undetected poison message. The client therefore reserves an instance for
    the suspected message. A reserved instance first finishes its current messages, then receives the suspected message,
    and is then sent nothing else for `CRASH_WINDOW_NS`. Each suspected message is identified by its job number and
    sequence number.
    """

    def __init__(self) -> None:
        self._running: dict[Peer, dict[tuple[int, int], int]] = {}
        """For each instance, the suspected poison messages that were sent to the instance. Each message is stored with
        the number of crashes that the message was involved in.
        """
        self._sent_to: dict[tuple[int, int], set[Peer]] = {}
        """For each message in `_running`, the instances under which it is listed."""
        self.reservations: dict[tuple[int, int], _Reservation] = {}

    def __bool__(self) -> bool:
        return bool(self._running or self.reservations)

    def choose_instance(
        self, suspect: tuple[int, int], deaths: int, links: list[Link], now: int, *, in_order: bool
    ) -> Link | None:
        """Return the instance that a suspected poison message should be sent to now, or None if the message has to
        wait.

        `in_order` means that the route has a sink server that processes messages in order. If the route has such a
        sink, the client sends the suspected message without waiting for the chosen instance to finish its other
        messages. Waiting could deadlock, because the sink may hold those messages until the suspected message arrives.
        """
        if free := [link for link in links if link.instance.peer not in self._running]:
            link = next((link for link in free if not link.is_blocked), free[0])
        elif free := [link for link in links if suspect_room(deaths, self._held_by(link))]:
            link = min(free, key=lambda link: (len(self._held_by(link)), link.is_blocked))
        else:
            return None
        # A leader with workers runs no user code, and isolates suspected poison messages on its workers itself.
        if deaths >= ISOLATE_AT_DEATHS and not in_order and link.instance.role != "leader":
            reserved = self.reservations.get(suspect)
            if reserved is None or reserved.link not in free:
                link = min(free, key=lambda link: (link.is_blocked, link.outstanding))
                reserved = self.reservations[suspect] = _Reservation(link, now + MAX_CLEARING_NS)
            link = reserved.link
            if link.outstanding and now < reserved.until:
                return None
            self.reservations[suspect] = _Reservation(link, now + CRASH_WINDOW_NS)
        self._running.setdefault(link.instance.peer, {})[suspect] = deaths
        self._sent_to.setdefault(suspect, set()).add(link.instance.peer)
        return link

    def _held_by(self, link: Link) -> Collection[int]:
        return self._running.get(link.instance.peer, {}).values()

    def unreserved(self, links: list[Link], now: int) -> list[Link]:
        """Return the connections to the instances that are not reserved for a suspected poison message."""
        reserved = [key.link for key in self.reservations.values() if now < key.until]
        return [link for link in links if link not in reserved]

    def sequences_of(self, number: int) -> list[int]:
        """Return the messages of the job with this number for which an instance is used or reserved."""
        return [sequence for job, sequence in (*self._sent_to, *self.reservations) if job == number]

    def release(self, number: int, sequences: Iterable[int]) -> None:
        """Free the instances that are used by or reserved for these messages of the job with this number."""
        for sequence in sequences:
            suspect = number, sequence
            self.reservations.pop(suspect, None)
            for peer in self._sent_to.pop(suspect, ()):
                del self._running[peer][suspect]
                if not self._running[peer]:
                    del self._running[peer]

    def forget(self, peer: Peer) -> None:
        """Forget which suspected poison messages were sent to an instance that has left the registry."""
        for suspect in self._running.pop(peer, ()):
            self._sent_to[suspect].remove(peer)
            if not self._sent_to[suspect]:
                del self._sent_to[suspect]
