"""Divides a chunk of inputs into pages by the size of its results, which can be far larger than the inputs.

The results are in one row for each commit, in the order in which their messages ended. A page needs consecutive
messages, so a large chunk is read twice: first to find each message's row and size, and then page by page.
"""

from __future__ import annotations

from typing import NamedTuple, Sequence

from palm.named_jobs import page_limits
from palm.named_jobs.records import Results, results_of, unpack_results
from palm.ports.journal import Transaction


class ResultPage(NamedTuple):
    """Consecutive messages of the chunk that begins at `start`, and the commits that have their results."""

    start: int
    sequences: range
    commits: set[int]

    def load(self, tx: Transaction, job: int) -> Results:
        results: Results = {}
        for commit in sorted(self.commits):  # the results of a retry replace the earlier ones
            stored = _load_commit(tx, job, self.start, commit).items()
            results.update((sequence, ending) for sequence, ending in stored if sequence in self.sequences)
        return results


def plan_pages(tx: Transaction, job: int, chunk: range, commit_bytes: Sequence[tuple[int, int]]) -> list[ResultPage]:
    """Return pages that cover the chunk, or none if its results fit in one.

    `commit_bytes` has the number and size of each of the chunk's rows in `palm_results`.
    """
    sizes = [size for _, size in commit_bytes]
    max_bytes = max([page_limits.PAGE_BYTES, *sizes])  # smaller pages would read the largest row again and again
    if sum(sizes) <= max_bytes:
        return []
    places: dict[int, tuple[int, int]] = {}
    for commit, _ in sorted(commit_bytes):
        for sequence, ending in _load_commit(tx, job, chunk.start, commit).items():
            places[sequence] = commit, sum(map(len, results_of(ending)))
    pages, first, commits, total = [], chunk.start, set[int](), 0
    for sequence, (commit, size) in sorted(places.items()):
        if commits and total + size > max_bytes:
            pages.append(ResultPage(chunk.start, range(first, sequence), commits))
            first, commits, total = sequence, set(), 0
        commits.add(commit)
        total += size
    return [*pages, ResultPage(chunk.start, range(first, chunk.stop), commits)]


def _load_commit(tx: Transaction, job: int, start: int, commit: int) -> Results:
    """Return the results of one row, or none if the row has been pruned."""
    query = "SELECT data FROM palm_results WHERE job = ? AND start = ? AND number = ?"
    return unpack_results(tx.execute(query, [job, start, commit]))
