"""Finds the statements with which a driver or PALM's journal prepares a PostgreSQL connection.

They touch no data, so a delay or a fault there shows what it would show at the statement that follows them. Every run
has new processes, in which they can be half of a call's statements.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from itertools import takewhile

from palm.sim.timeline.journal_operations import journal_operations
from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.targets import is_transaction_control, targets_of

_JOURNAL_DATA = re.compile(r"\bpalm_(?!schema\b)")


def preamble_steps(executions: Iterable[Execution]) -> list[Step]:
    steps = []
    for execution in executions:
        steps += _leading(execution.effects, _prepares_driver)
        for operation in journal_operations(execution.effects):
            steps += _leading(operation, _prepares_journal)
    return steps


def _leading(steps: list[Step], prepares: Callable[[Step], bool]) -> list[Step]:
    """Return the first steps that only prepare, provided that another step follows and can stand for them."""
    leading = list(takewhile(lambda step: step.kind == "postgres" and prepares(step), steps))
    return leading if len(leading) < len(steps) else []


def _prepares_driver(step: Step) -> bool:
    looks_up_type = not step.writes and {target.name for target in targets_of(step)} == {"pg_type"}
    return looks_up_type or is_transaction_control(step, excluding=("START", "COMMIT", "SET", "RESET"))


def _prepares_journal(step: Step) -> bool:
    return not any(_JOURNAL_DATA.search(sql) for sql, _ in step.statements)
