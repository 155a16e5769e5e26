"""`Queries`, with which independent parts of a transaction share their round trips to the database.

A function that returns `Queries` is a generator. It yields the statements whose rows it needs next, and is resumed with
those rows. Nothing happens until it is passed to `TaskTransaction.run`:

    def count(lane: Lane) -> Queries[int]:
        [(tasks,)] = yield from query("SELECT COUNT(*) FROM palm_tasks WHERE queue = ?", [lane.key])
        return tasks

    counts = tx.run(together(*map(count, lanes)))  # one round trip for all lanes
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Generator, Sequence, TypeVar

from palm.ports.journal import Row, Statement

Result = TypeVar("Result")

Queries = Generator[Sequence[Statement], list[list[Row]], Result]


def query(sql: str, parameters: Sequence[Any] = ()) -> Queries[list[Row]]:
    [rows] = yield [(sql, parameters)]
    return rows


def together(*parts: Queries[Any]) -> Queries[list[Any]]:
    """Return the result of each part, in as many round trips as the longest of them takes.

    Each round trip has the next statements of every part, in the order of the parts. A statement that a part defers or
    executes by itself runs before all of those.
    """
    results: list[Any] = [None] * len(parts)
    answers: dict[int, Any] = dict.fromkeys(range(len(parts)))
    while True:
        requests = {}
        for index, answer in answers.items():
            try:
                requests[index] = parts[index].send(answer)
            except StopIteration as stop:
                results[index] = stop.value
        if not requests:
            return results
        rows = iter((yield [statement for statements in requests.values() for statement in statements]))
        answers = {index: list(islice(rows, len(statements))) for index, statements in requests.items()}
