"""Groups the SQL statements that PALM runs in its journal for one line of the user's code, such as an `enqueue`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from palm.sim.timeline.model import AWAIT, Execution, Step
from palm.sim.user_code.effects import SQL_KINDS

_FAILURES = ("error: ", "raised ", "no reply", "connection refused")


def journal_operations(steps: Iterable[Step]) -> list[list[Step]]:
    """Return the steps of each operation. Steps of other calls may come between them, but a fault divides them."""
    operations: list[list[Step]] = []
    open_operations: dict[Execution | str, list[Step]] = {}
    for step in steps:
        if step.kind == AWAIT:
            continue
        actor = step.execution or step.instance
        operation = open_operations.pop(actor, None)
        if not step.is_journal or step.source is None:
            continue
        if operation is None or operation[0].source != step.source:
            operation = []
            operations.append(operation)
        operation.append(step)
        open_operations[actor] = operation
    return operations


def with_folded_sql(steps: Sequence[Step]) -> list[Step]:
    """Replace the statements of each operation with one step, at the position of the last, which may be a commit."""
    shown = {step: step for step in steps}
    for operation in journal_operations(steps):
        *earlier, last = operation
        if last.kind not in SQL_KINDS:
            continue
        for step in earlier:
            del shown[step]
        shown[last] = replace(last, description="PALM's own SQL in the journal", outcome=_outcome_of(operation))
    return list(shown.values())


def _outcome_of(operation: list[Step]) -> str:
    for step in operation:
        if step.outcome.startswith(_FAILURES):
            return step.outcome
    last = operation[-1]
    if not last.is_done:
        return "not finished"
    if last.is_uncommitted:
        return "not committed yet"
    return "committed" if last.writes else ""
