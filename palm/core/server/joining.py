"""Holds the messages of a sink that wait for their turn or for other parts, and gives them up when another instance
takes over. Also holds the parts that come to a reducer."""

from __future__ import annotations

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import Join, JoinInOrder, Zip, joiner
from palm.core.effect import Follow
from palm.core.event import InstanceDown, InstanceUp, Listed
from palm.core.message import Batch, Header, JobId
from palm.core.reduction.folding import Pack, Whole
from palm.core.server.dedup_tables import DedupTables, Row, row_of
from palm.core.server.siblings import Siblings


class Joining:
    """`join` is that of the sink; `pack` is set for a reducer. For all other servers nothing is ever held."""

    def __init__(self, join: Join, pack: Pack | None, siblings: Siblings, memories: DedupTables) -> None:
        self._join = join
        self._pack = pack
        self._siblings = siblings
        self._memories = memories
        self._joiners: dict[Row, Zip | JoinInOrder] = {}
        """What is held, by stage of a job. Each row has a memory."""
        self.moved: set[Row] = set()
        """Rows whose messages go to another instance from now on: moved <= _joiners."""

    def concerns(self, header: Header) -> bool:
        return self._join != "arrival" or (self._pack is not None and header.parts)

    def of(self, header: Header) -> Zip | JoinInOrder:
        row = row_of(header)
        join = self._joiners.get(row)
        if join is None:
            join = self._joiners[row] = joiner(self._join) if self._pack is None else Whole(self._pack)
        return join

    def waiting(self, job: JobId) -> list[DedupTable]:
        """The memories of the job's stages at which messages are joined."""
        memories = self._memories
        return [memories.by_row[row] for row in memories.rows_of.get(job, ()) if row in self._joiners]

    def forget(self, row: Row) -> None:
        self._joiners.pop(row, None)
        self.moved.discard(row)

    # -- other instances ----------------------------------------------------------------------------------------------

    def follow(self) -> list[Follow]:
        """Follow the sink's other instances, which may take over a job. A reducer need not: parts are sent to the
        worker that folds them."""
        return self._siblings.follow() if self._pack is None else []

    def is_elsewhere(self, header: Header) -> bool:
        return self._pack is None and self._siblings.job_moved_elsewhere(header)

    def heed(self, event: InstanceUp | InstanceDown | Listed, now: int) -> None:
        self._siblings.heed(event, now)
        self.moved = {
            row for row in self._joiners if self._siblings.job_moved_elsewhere(self._memories.by_row[row].header)
        }

    def leave(self) -> None:
        """This instance drains: other instances take over all jobs."""
        self.moved.update(self._joiners)

    def release(self, running: set[Row]) -> list[tuple[DedupTable, Batch]]:
        """Give up the messages that other instances take over, with their memories. Nothing is given up while messages
        of the same stage run, so that the order is kept."""
        released = []
        for row in [row for row in self._joiners if row in self.moved and row not in running]:
            memory = self._memories.by_row[row]
            self.moved.discard(row)
            for item in self._joiners[row].release(memory):
                released.append((memory, Batch(memory.header.of(item), memory.floor, [item], [b""])))
        return released
