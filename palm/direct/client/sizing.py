"""Chooses how large splits are and how long they run, so that all workers finish at about the same time."""

from __future__ import annotations

from math import ceil

from msgspec.structs import replace

from palm.direct.splits import FileRange, InputSplit

MIN_SPLIT_BYTES = 256 << 10
"""The least size of a split while the function's speed is unknown."""

MAX_SPLIT_BYTES = 64 << 20
"""The largest piece that is cut off a file."""

MAX_SPLIT_FILES = 256
"""The most files in one split. Opening a remote file takes tens of milliseconds."""

RUN_S = 10.0
"""How long a worker runs a split before it answers. This bounds lost work, and lets idle workers share the rest."""

FIRST_RUN_S = 1.0
"""The same for a split whose results must settle the schema of a Parquet folder before any other runs."""

SETTLED_RUN_S = 0.1
"""The same once that split has a type for every column of the return hint. The other workers are idle until it ends."""

LAST_RUN_S = 2.0
"""The same near the end of a job, and while the function's speed is unknown."""

MIN_RUN_S = 0.5
"""No split is cut into pieces that would be quicker than this."""


class Pace:
    """The speed of one worker, and the sizes that follow from it.

    Attributes:
        bytes_per_s: How fast the last split has read its input, or 0 until one has run.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0.0

    def record(self, done_bytes: int, ran_s: float) -> None:
        self.bytes_per_s = max(1, done_bytes) / ran_s

    def share_bytes(self, left_bytes: float, workers: int) -> int:
        """Return one worker's share of the rest, but no less than is worth a split."""
        share = ceil(left_bytes / max(1, workers))
        if not self.bytes_per_s:
            return max(share, MIN_SPLIT_BYTES)
        return max(share, ceil(self.bytes_per_s * MIN_RUN_S))

    def run_s(self, share_bytes: int, workers: int) -> float:
        """Return how long a split may run. Workers differ in speed, so a slow one must hand back the rest of its share
        before the others have finished theirs.
        """
        if workers == 1:
            return RUN_S
        share_s = share_bytes / self.bytes_per_s if self.bytes_per_s else 0
        return min(RUN_S, max(LAST_RUN_S, share_s / 2))


def piece_bytes(split: InputSplit, share_bytes: int) -> int:
    """Return the size of the pieces into which a worker should cut a split, or 0 if it should run the split."""
    if len(split.ranges) != 1 or split.is_suspect:
        return 0
    if split.size_bytes <= 1.5 * share_bytes:
        return 0
    return min(share_bytes, MAX_SPLIT_BYTES)


def first_splits(files: list[FileRange], workers: int, *, writes_tables: bool) -> list[InputSplit]:
    """Group new files into about four splits for each worker, or one if the job writes the rows of tables.

    Tables can be produced as fast as the disk writes them, so the sync that ends each split leaves its worker idle. A
    split that turns out to be slow is divided after `LAST_RUN_S`.
    """
    total_bytes = sum(file.size_bytes for file in files)
    split_bytes = total_bytes // (4 * workers)
    if writes_tables and files:
        # Groups end below their limit, so an exact share would leave files for a second round.
        half_file_bytes = total_bytes // (2 * len(files))
        split_bytes = total_bytes // workers + half_file_bytes
    return grouped(InputSplit(files), max(MIN_SPLIT_BYTES, min(MAX_SPLIT_BYTES, split_bytes)))


def grouped(split: InputSplit, split_bytes: int) -> list[InputSplit]:
    """Divide a split's ranges into groups of at most `split_bytes`. A larger range stays alone, for a worker to cut.

    A group has only consecutive files, because a map-reduce folds it into one table.
    """
    groups: list[list[FileRange]] = []
    group_bytes = 0
    for file_range in split.ranges:
        is_consecutive = bool(groups) and file_range.number == groups[-1][-1].number + 1
        is_too_large = group_bytes + file_range.size_bytes > split_bytes
        if not is_consecutive or is_too_large or len(groups[-1]) == MAX_SPLIT_FILES:
            groups.append([])
            group_bytes = 0
        groups[-1].append(file_range)
        group_bytes += file_range.size_bytes
    return [replace(split, ranges=group) for group in groups]
