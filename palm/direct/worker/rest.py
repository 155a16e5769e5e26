"""Works out which rows of a split are left when its turn ends."""

from __future__ import annotations

from types import NoneType

from msgspec.structs import replace

from palm.direct.splits import FileRange, InputSplit
from palm.direct.worker.outcomes import Block, classes_of


class Rest:
    """The rows of `split` that have not run. Rows finish out of order, so a range also lists its finished lines."""

    def __init__(self, split: InputSplit) -> None:
        self._split = split
        self._ranges: dict[int, FileRange] = {}
        """The rest of each file that has one, by its number."""
        self._advanced: set[int] = set()
        """The numbers of the files in which a row has ended."""
        self._last_range: FileRange | None = None

    def add(self, block: Block) -> None:
        """Note the next block. This may set more of its outcomes to None."""
        rows, outcomes = block
        self._last_range = rows.range
        left = self._ranges.get(rows.range.number)
        if left is None and NoneType not in classes_of(outcomes):
            self._advanced.add(rows.range.number)
            return
        unrun_lines = {line for line, outcome in zip(rows.lines, outcomes, strict=True) if outcome is None}
        for index, line in enumerate(rows.lines):
            if line in unrun_lines:  # the unreadable rows of a chunk have its line, and are read again with it
                outcomes[index] = None
        if not unrun_lines.issuperset(rows.lines):
            self._advanced.add(rows.range.number)
        if left is None:
            left = replace(rows.range, start=rows.position_of(outcomes.index(None)))
        done_lines = {*left.done, *rows.lines} - unrun_lines
        done = [line for line in done_lines if line > left.start.line]
        self._ranges[rows.range.number] = replace(left, done=done)

    def as_splits(self, *, has_unread_rows: bool) -> list[InputSplit]:
        """Return one split, or none if all rows have run."""
        if not self._ranges or self._last_range is None:
            return []
        originals = {file_range.number: file_range for file_range in self._split.ranges}
        ranges = []
        for number, left in self._ranges.items():
            # A file without an ended row must still count as not begun, so that it may change.
            ranges.append(left if number in self._advanced else originals[number])
        if has_unread_rows:
            ranges += self._split.ranges[self._split.ranges.index(self._last_range) + 1 :]
        return [replace(self._split, ranges=ranges)]
