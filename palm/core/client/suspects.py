"""Chooses instances for messages that may have crashed an instance of their first stage."""

from __future__ import annotations

from typing import Callable, Collection, NamedTuple

from palm.core.delivery.quarantine import CRASH_WINDOW_NS, ISOLATE_AT_DEATHS, MAX_CLEARING_NS, suspect_room
from palm.core.message import Peer
from palm.core.peers.links import Link


class _Reservation(NamedTuple):
    """An instance that gets no ordinary messages until `until`, so that a suspected poison message can run there
    alone.
    """

    link: Link
    until: int


class SuspectPlacement:
    """Chooses instances for *suspects*: messages that an instance held when it died, and that may have crashed it.

    The limits in `palm.core.delivery.quarantine` apply to each instance separately. A suspect that must run alone
    cannot share its instance with ordinary messages either, since one of those may be a second poison message. So the
    instance is reserved: it finishes its current messages, gets the suspect, and gets nothing else for
    `CRASH_WINDOW_NS`. Suspects are identified by job number and sequence number.
    """

    def __init__(self) -> None:
        self._running: dict[Peer, dict[tuple[int, int], int]] = {}
        """For each instance, its suspected poison messages and the number of crashes that each was involved in."""
        self.reservations: dict[tuple[int, int], _Reservation] = {}

    def __bool__(self) -> bool:
        return bool(self._running or self.reservations)

    def place(
        self, suspect: tuple[int, int], deaths: int, links: list[Link], now: int, *, in_order: bool
    ) -> Link | None:
        """Return the instance that a suspected poison message should be sent to now, or None if it has to wait.

        `in_order` means that the route has an ordered sink. Other messages may be waiting there for this one, so they
        cannot be expected to finish first.
        """
        free = [link for link in links if suspect_room(deaths, self._held_by(link))]
        if not free:
            return None
        link = min(free, key=lambda link: (len(self._held_by(link)), link.is_blocked))
        # A leader with workers runs no user code, and isolates suspects itself.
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
        return link

    def _held_by(self, link: Link) -> Collection[int]:
        return self._running.get(link.instance.peer, {}).values()

    def unreserved(self, links: list[Link], now: int) -> list[Link]:
        """Return the links that may get ordinary messages."""
        reserved = [one.link for one in self.reservations.values() if now < one.until]
        return [link for link in links if link not in reserved]

    def release(self, number: int, is_over: Callable[[int], bool]) -> None:
        """Free the instances used or reserved by those of the job's suspected poison messages for which `is_over` is
        true.
        """
        for suspect in [one for one in self.reservations if one[0] == number and is_over(one[1])]:
            del self.reservations[suspect]
        for suspects in self._running.values():
            for suspect in [one for one in suspects if one[0] == number and is_over(one[1])]:
                del suspects[suspect]
        self._running = {peer: suspects for peer, suspects in self._running.items() if suspects}

    def forget(self, peer: Peer) -> None:
        """Forget the suspected poison messages of an instance that is gone."""
        self._running.pop(peer, None)
