"""Assembles watch responses into whole revisions, and tracks the revision to resume from.

etcd may split a response into fragments in the middle of a revision, and the connection may break between them. So the
last revision of a fragment is held back until a later event or the final fragment arrives.
"""

from __future__ import annotations

from collections.abc import Sequence

from palm.ports.registry import WatchEvent
from palm.runtime.etcd import records
from palm.wire import etcd as wire


class Batches:
    """Groups watch events into complete revisions. `after` is the last revision that the reader already has."""

    def __init__(self, after: int) -> None:
        self._delivered = after
        self._held: dict[bytes, wire.Event] = {}  # one revision, in which a key changes at most once
        self._held_revision = 0

    @property
    def resume_at(self) -> int:
        """The first revision to request on a new stream. Response headers do not count: they can be ahead of events."""
        return self._delivered + 1

    def drop_incomplete(self) -> None:
        """Discard the events of a partly received etcd revision. The next watch stream sends all of them again."""
        self._held, self._held_revision = {}, 0

    def feed(self, events: Sequence[wire.Event], *, more: bool) -> tuple[WatchEvent, ...]:
        """Add one response and return the revisions that are now complete. `more` means that fragments follow.

        Events that were already delivered are dropped, because etcd before 3.4.24 sometimes repeats them.
        """
        ready: list[WatchEvent] = []
        for event in events:
            revision = event.kv.mod_revision
            if revision > self._held_revision:
                ready += self._release()
            if revision > self._delivered and revision >= self._held_revision:
                self._held[event.kv.key], self._held_revision = event, revision
        if not more:
            ready += self._release()
        return tuple(ready)

    def _release(self) -> list[WatchEvent]:
        changes = [records.watch_event(event) for event in self._held.values()]
        self._delivered = max(self._delivered, self._held_revision)
        self.drop_incomplete()
        return changes
