"""Buffers the messages that a sink or reduce server cannot run yet, because earlier messages or other parts of the same
message are missing.

Senders choose the sink instance for a job from the current list of instances, so a job may move to an instance that has
just started. If the old instance did not notice the move, its buffered messages would wait forever for related messages
that now go to the new instance. A sink therefore watches the registry for the other instances of its server.
"""

from __future__ import annotations

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import JoinInOrder, Zip, sink_instance_for
from palm.core.effect import WatchServer
from palm.core.event import InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Batch, Header, JobId, Peer
from palm.core.peers.link import Link
from palm.core.reduction.folding import PartsJoin
from palm.core.server.dedup_tables import DedupTables, TableKey, table_key
from palm.core.server.state import ServerState


class JoinBuffers:
    """Keeps a join buffer for each job and stage, and empties a job's buffers if another instance takes over the job.

    Only sink servers and reduce servers buffer messages for a join.
    """

    def __init__(self, state: ServerState, tables: DedupTables) -> None:
        self.is_watching = False
        """Whether the registry watch for this server's instances has been requested."""
        self._siblings: dict[Peer, Link] = {}
        """This server's instances, in the form that `sink_instance_for` takes. No connection to them is opened."""
        self._are_siblings_listed = False
        self._state = state
        self._tables = tables
        self._buffers: dict[TableKey, Zip | JoinInOrder] = {}
        """The join buffer of each job and stage. Each job and stage in this dict also has a deduplication table."""
        self.moved: set[TableKey] = set()
        """The keys of the join buffers whose jobs now go to another instance."""

    def applies_to(self, header: Header) -> bool:
        return self._state.join != "arrival" or (self._state.pack is not None and header.parts)

    def buffer_for(self, header: Header) -> Zip | JoinInOrder:
        key, pack = table_key(header), self._state.pack
        if key not in self._buffers:
            self._buffers[key] = PartsJoin(pack) if pack else Zip() if self._state.join == "zip" else JoinInOrder()
        return self._buffers[key]

    def buffered_tables(self, job: JobId) -> list[DedupTable]:
        """Return the deduplication tables of the job's stages that have a join buffer."""
        return [table for table in self._tables.tables_of(job) if table_key(table.header) in self._buffers]

    def forget(self, key: TableKey) -> None:
        self._buffers.pop(key, None)
        self.moved.discard(key)

    # -- other instances ----------------------------------------------------------------------------------------------

    def watch_siblings(self) -> list[WatchServer]:
        """Start watching the registry for other instances of this sink server, because one of them may take over a job.

        A reduce server does not need to watch the registry, because its leader sends all parts of a message to the same
        worker.
        """
        if self.is_watching or self._state.pack is not None:
            return []
        self.is_watching = True
        return [WatchServer(self._state.server)]

    def has_job_moved(self, header: Header) -> bool:
        """Whether the messages of this job now go to another instance of the sink."""
        if not self._are_siblings_listed:
            return False
        link = sink_instance_for(header.job, self._siblings.values(), header.target.function)
        return link is not None and link.instance.peer != self._state.peer

    def on_registry_event(self, event: InstanceUp | InstanceDown | InstancesListed, now: int) -> None:
        match event:
            case InstanceUp():
                self._siblings[event.instance.peer] = Link(event.instance, now)
            case InstanceDown():
                self._siblings.pop(event.peer, None)
            case InstancesListed():
                self._are_siblings_listed = True
        self.moved = {key for key in self._buffers if self.has_job_moved(self._tables.by_key[key].header)}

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
