"""Groups the events of an etcd watch into complete revisions, and tracks the revision from which to resume the watch.

etcd may split a large response into fragments in the middle of a revision, and the connection may break between two
fragments. The events of a fragment's last revision are therefore held back until a later revision or the final fragment
arrives.
"""

from __future__ import annotations

from collections.abc import Sequence

from palm.ports.registry import WatchEvent
from palm.runtime.etcd import records
from palm.wire import etcd as wire


class Batches:
    """Groups etcd watch events into complete revisions. Events up to and including the revision `after` are skipped,
    because the caller already has them.
    """

    def __init__(self, after: int) -> None:
        self._delivered = after
        self._held: dict[bytes, wire.Event] = {}  # one revision, in which a key changes at most once
        self._held_revision = 0

    @property
    def resume_at(self) -> int:
        """The first etcd revision to request when the watch is reopened.

        This revision is computed from the events delivered so far. The revision in a response header is not used,
        because it can be higher than that of events that have not been delivered yet.
        """
        return self._delivered + 1

    def drop_incomplete(self) -> None:
        """Discard the events of a partly received etcd revision.

        No events are lost, because etcd sends the whole revision again when the watch is reopened.
        """
        self._held, self._held_revision = {}, 0

    def feed(self, events: Sequence[wire.Event], *, more: bool) -> tuple[WatchEvent, ...]:
        """Add the events of one watch response, and return the events of all revisions that are now complete. Set
        `more` if further fragments of the response will follow.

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
