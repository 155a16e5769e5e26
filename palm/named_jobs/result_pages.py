"""Divides a chunk of inputs into pages by the size of its results, which can be far larger than the inputs.

The results are in one row for each commit, in the order in which their messages ended. A page needs consecutive
messages, so a large chunk is read twice: first to find each message's row and size, and then page by page.
"""

from __future__ import annotations

from typing import Iterator, Mapping, NamedTuple, Sequence

from palm.named_jobs import page_limits
from palm.named_jobs.records import Results, results_of, unpack_results
from palm.ports.journal import Transaction

MAX_WHOLE_PAGES = 4
"""A chunk whose results fill up to this many pages is read at once, because dividing it takes twice as long."""


class ResultPage(NamedTuple):
    """Consecutive messages of the chunk that begins at `start`, and the size of each commit with their results."""

    start: int
    sequences: range
    commits: dict[int, int]

    def load(self, tx: Transaction, job: int) -> Results:
        results: Results = {}
        for _, stored in _load_commits(tx, job, self.start, self.commits):  # a retry replaces the earlier results
            results.update((sequence, ending) for sequence, ending in stored.items() if sequence in self.sequences)
        return results


def plan_pages(tx: Transaction, job: int, chunk: range, commit_bytes: Sequence[tuple[int, int]]) -> list[ResultPage]:
    """Return pages that cover the chunk, or none if it can be read at once.

    `commit_bytes` has the number and size of each of the chunk's rows in `palm_results`.
    """
    sizes = dict(commit_bytes)
    # Smaller pages would read the largest row again and again.
    max_bytes = max([page_limits.PAGE_BYTES, *sizes.values()])
    if sum(sizes.values()) <= max(max_bytes, MAX_WHOLE_PAGES * page_limits.PAGE_BYTES):
        return []
    places: dict[int, tuple[int, int]] = {}
    for commit, stored in _load_commits(tx, job, chunk.start, sizes):
        for sequence, ending in stored.items():
            places[sequence] = commit, sum(map(len, results_of(ending)))
    pages, first, commits, total = [], chunk.start, dict[int, int](), 0
    for sequence, (commit, size) in sorted(places.items()):
        if commits and total + size > max_bytes:
            pages.append(ResultPage(chunk.start, range(first, sequence), commits))
            first, commits, total = sequence, {}, 0
        commits[commit] = sizes[commit]
        total += size
    return [*pages, ResultPage(chunk.start, range(first, chunk.stop), commits)]


def _load_commits(tx: Transaction, job: int, start: int, sizes: Mapping[int, int]) -> Iterator[tuple[int, Results]]:
    """Yield each commit with its results, oldest first, in one round trip for each page. A pruned one has none."""
    groups: list[list[int]] = []
    free_bytes = 0
    for commit, size in sorted(sizes.items()):
        if size > free_bytes or not groups:
            groups.append([])
            free_bytes = page_limits.PAGE_BYTES
        groups[-1].append(commit)
        free_bytes -= size
    query = "SELECT data FROM palm_results WHERE job = ? AND start = ? AND number = ?"
    for commits in groups:
        found = tx.execute_batch([(query, [job, start, commit]) for commit in commits])
        yield from zip(commits, map(unpack_results, found), strict=True)
