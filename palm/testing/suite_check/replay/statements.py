"""Tells what a statement in a run did, in the same terms for SQLite and PostgreSQL."""

from __future__ import annotations

import re

from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.effects import SQL_KINDS
from palm.testing.suite_check.recording.requests import writes_in
from palm.testing.suite_check.replay.redaction import DATABASE_IS_LOCKED

_NO_ROWS = re.compile(r"0 rows|(INSERT 0|UPDATE|DELETE|SELECT) 0$")
_IGNORES_DUPLICATE = re.compile(r"(?is)\bINSERT\s+OR\s+IGNORE\b|\bON\s+CONFLICT\b.*\bDO\s+NOTHING\b")


def data_reads(call: Execution) -> list[Step]:
    return [step for step in call.effects if step.kind in SQL_KINDS and not step.writes and tables_of(step)]


def data_writes(call: Execution) -> list[Step]:
    """Return a call's attempts to change rows, without `BEGIN` and `COMMIT`."""
    return [step for step in call.effects if step.kind in SQL_KINDS and step.writes and tables_of(step)]


def tables_of(step: Step) -> set[str]:
    return {target.name for target in targets_of(step)}


def sql_of(step: Step) -> str:
    return "; ".join(sql for sql, _ in step.statements)


def verb_of(step: Step) -> str:
    """Return the keyword of a step's first write, such as `UPDATE`, or "" if it has none."""
    return next((write.verb for write in writes_in(sql_of(step))), "")


def is_insert(step: Step) -> bool:
    return verb_of(step) in ("INSERT", "REPLACE")


def has_failed(step: Step) -> bool:
    return step.outcome.startswith(("raised", "error"))


def is_locked_out(step: Step) -> bool:
    return step.kind == "sqlite" and step.outcome.endswith(DATABASE_IS_LOCKED)


def has_matched_nothing(step: Step) -> bool:
    # SQLite counts the rows of RETURNING only while they are fetched, which is after the step.
    is_counted = step.kind != "sqlite" or "RETURNING" not in sql_of(step).upper()
    return is_counted and bool(_NO_ROWS.match(step.outcome))


def is_ignored_duplicate(step: Step) -> bool:
    return bool(_IGNORES_DUPLICATE.search(sql_of(step)) and _NO_ROWS.match(step.outcome))


def is_unique_violation(step: Step) -> bool:
    return has_failed(step) and "unique constraint" in step.outcome.lower()
