"""Finds the few parts that have changed since the last switch between processes, among thousands that never do.

Reading a part is a Python call, so only the parts that have changed before are read. The others are compared in bulk,
block by block. A first change, or a late import that adds parts, then costs the reading of one block and not of all.
"""

from __future__ import annotations

from palm.sim.user_code.processes.mutable_parts import Contents, Part, Snapshot, is_same

PARTS_PER_BLOCK = 256
"""Enough to make the calls for each block negligible."""


class ChangeDetector:
    """Watches `parts`, a list that its owner may extend.

    Attributes:
        active: The indexes of the parts that are read each time. All others still have their first contents.
    """

    def __init__(self, parts: list[Part]) -> None:
        self.active: set[int] = set()
        self._parts = parts
        self._idle: dict[range, Snapshot] = {}
        """The parts of each block that were not active when it was last read."""

    def update(self, saved: list[Contents]) -> None:
        """Store the present contents of the parts in `saved`. Unchanged contents keep their identity."""
        for index in self.active:
            if not is_same(contents := self._parts[index].read(), saved[index]):
                saved[index] = contents
        indexes = range(len(self._parts))
        blocks = [indexes[start : start + PARTS_PER_BLOCK] for start in indexes[::PARTS_PER_BLOCK]]
        self._idle = {block: self._current_snapshot(block, saved) for block in blocks}

    def _current_snapshot(self, block: range, saved: list[Contents]) -> Snapshot:
        if (snapshot := self._idle.get(block)) is not None and snapshot.is_current():
            return snapshot
        for index in block:
            if not is_same(contents := self._parts[index].read(), saved[index]):
                saved[index] = contents
                self.active.add(index)
        # A snapshot compares all slots of an object at once, so it cannot have only some of them.
        owners = {id(self._parts[index].owner) for index in self.active}
        self.active.update(index for index in block if id(self._parts[index].owner) in owners)
        return Snapshot([self._parts[index] for index in block if index not in self.active])
