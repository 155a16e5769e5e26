"""The interface for code that only reads the journal, and works with or without a transaction."""

from __future__ import annotations

from typing import Any, Protocol, Sequence

from palm.ports.journal import Row, Statement


class Queries(Protocol):
    """A `Transaction`, or `SenderContext.queries`. With the latter, each call sees a snapshot of its own."""

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]: ...

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]: ...
