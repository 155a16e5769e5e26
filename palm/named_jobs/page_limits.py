"""Bounds the pages in which a job's stored data is read, in rows and in bytes."""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate
from typing import Any, Sequence

from palm.named_jobs.queries import Queries

PAGE_ROWS = 1000
PAGE_BYTES = 16 << 20
"""The size of a page. A row that is larger gets a page of its own."""


def page_length(tx: Queries, size: str, clauses: str, parameters: Sequence[Any]) -> int:
    """Return the `LIMIT` for the next page of a query.

    `size` is the SQL for the bytes of a row, and `clauses` is the query from `FROM` to `ORDER BY`. Neither database
    reads a value to find its length.
    """
    sizes = f"SELECT {size} AS size {clauses} LIMIT {PAGE_ROWS}"
    [(total,)] = tx.execute(f"SELECT coalesce(sum(size), 0) FROM ({sizes}) AS sizes", parameters)
    if total <= PAGE_BYTES:
        return PAGE_ROWS
    return max(1, bisect_right(list(accumulate(row[0] for row in tx.execute(sizes, parameters))), PAGE_BYTES))
