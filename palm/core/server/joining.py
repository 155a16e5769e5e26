"""Buffers the messages that a sink or reduce server cannot run yet, because earlier messages or other parts of the same
message are missing.
"""

from __future__ import annotations

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import Join, JoinInOrder, Zip, make_joiner
from palm.core.effect import WatchServer
from palm.core.event import InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Batch, Header, JobId
from palm.core.reduction.folding import Pack, PartsJoin
from palm.core.server.dedup_tables import DedupTables, TableKey, table_key
from palm.core.server.siblings import Siblings


class JoinBuffers:
    """Keeps a join buffer for each job and stage, and empties a job's buffers if another instance takes over the job.

    `join` is the join mode of a sink server. `pack` is given only for a reduce server, and combines the parts of a
    message into one payload. Other kinds of server never buffer messages for a join.
    """

    def __init__(self, join: Join, pack: Pack | None, siblings: Siblings, tables: DedupTables) -> None:
        self._join = join
        self._pack = pack
        self._siblings = siblings
        self._tables = tables
        self._buffers: dict[TableKey, Zip | JoinInOrder] = {}
        """The join buffer of each job and stage. Each job and stage in this dict also has a deduplication table."""
        self.moved: set[TableKey] = set()
        """The keys of the join buffers whose jobs now go to another instance."""

    def applies_to(self, header: Header) -> bool:
        return self._join != "arrival" or (self._pack is not None and header.parts)

    def buffer_for(self, header: Header) -> Zip | JoinInOrder:
        key = table_key(header)
        join = self._buffers.get(key)
        if join is None:
            join = self._buffers[key] = make_joiner(self._join) if self._pack is None else PartsJoin(self._pack)
        return join

    def buffered_tables(self, job: JobId) -> list[DedupTable]:
        """Return the deduplication tables of the job's stages that have a join buffer."""
        tables = self._tables
        return [tables.by_key[key] for key in tables.keys_of.get(job, ()) if key in self._buffers]

    def forget(self, key: TableKey) -> None:
        self._buffers.pop(key, None)
        self.moved.discard(key)

    # -- other instances ----------------------------------------------------------------------------------------------

    def watch_siblings(self) -> list[WatchServer]:
        """Start watching the registry for other instances of this sink server, because one of them may take over a job.

        A reduce server does not need to watch the registry, because its leader sends all parts of a message to the same
        worker.
        """
        return self._siblings.start_watching() if self._pack is None else []

    def has_job_moved(self, header: Header) -> bool:
        return self._pack is None and self._siblings.job_moved_elsewhere(header)

    def on_registry_event(self, event: InstanceUp | InstanceDown | InstancesListed, now: int) -> None:
        self._siblings.on_registry_event(event, now)
        self.moved = {
            key for key in self._buffers if self._siblings.job_moved_elsewhere(self._tables.by_key[key].header)
        }

    def mark_all_moved(self) -> None:
        """Mark all buffered jobs as having moved to another instance, because this instance is draining."""
        self.moved.update(self._buffers)

    def pop_moved_messages(self, running: set[TableKey]) -> list[tuple[DedupTable, Batch]]:
        """Remove and return the buffered messages of jobs that have moved to another instance, each with its
        deduplication table.

        To preserve the order of messages, a buffer is not emptied while earlier messages of the same job and stage are
        still running.
        """
        released = []
        for key in [key for key in self._buffers if key in self.moved and key not in running]:
            table = self._tables.by_key[key]
            self.moved.discard(key)
            for item in self._buffers[key].release(table):
                released.append((table, Batch(table.header.for_item(item), table.floor, [item], [b""])))
        return released
