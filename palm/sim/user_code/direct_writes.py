"""Counts the writes that a test makes itself, such as its own `UPDATE`. They are not steps of any timeline."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

_SQL_WRITE = re.compile(r"(?i)\b(INSERT|REPLACE\s+INTO|(?<!FOR )(?<!KEY )UPDATE|DELETE|MERGE|TRUNCATE|DROP|ALTER)\b")

count = 0
"""It is never reset, so compare two readings."""


def note() -> None:
    global count
    count += 1


@contextmanager
def ignored() -> Iterator[None]:
    global count
    before = count
    yield
    count = before


def note_sql(sql: str) -> None:
    """Count a statement if it changes data. A `COMMIT` does not count, because it also follows mere reads."""
    if _SQL_WRITE.search(sql):
        note()
