"""Recognizes the outcomes that no serial order gives, but that an application probably intends.

Each rule needs evidence in the statements. Equal rows are not enough: a coupon that two requests both redeem also
leaves the rows of one request.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from urllib.parse import unquote

from palm.sim.timeline.model import Execution, Step
from palm.testing.findings.outcomes import Difference
from palm.testing.suite_check.databases.rows import NEW, RowChanges, Table, bare_name
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.redaction import sent_fields
from palm.testing.suite_check.replay.runs import ReplayRun
from palm.testing.suite_check.replay.statements import (
    data_reads,
    data_writes,
    is_ignored_duplicate,
    is_insert,
    is_unique_violation,
    tables_of,
    verb_of,
)

MAX_NAME_BYTES = 1000

_NAME_COLUMN = re.compile(r"(?i)(name|slug|title|label|handle|alias)$")
_STATE_COLUMN = re.compile(r"(?i)stat(e|us)|token|secret|password|nonce|version|owner|_id$")
"""A request that finds its row by such a column and then changes it has claimed something."""


def has_only_ignored_insert(run: ReplayRun) -> bool:
    """Whether one request's only writes were inserts that the database ignored as duplicates."""
    losers = [call for call in run.timeline.executions if data_writes(call) and not _has_sent(run, call)]
    return any(all(map(is_ignored_duplicate, data_writes(call))) for call in losers)


def is_merged_by_constraint(run: ReplayRun, gap: Difference, history: Collection[str]) -> bool:
    """Whether a request got a unique violation, and was content with the other's row.

    `gap` is the difference from both requests in a row.
    """
    for call in run.timeline.executions:
        violation = next(filter(is_unique_violation, data_writes(call)), None)
        if violation is None or not is_insert(violation) or _has_sent(run, call):
            continue
        allowed = tables_of(violation) | set(map(bare_name, history))
        if all(is_insert(write) or tables_of(write) <= allowed for write in data_writes(call)):
            return not gap.missing or _has_adopted_row(call, violation, gap)
    return False


def is_rename(request: Request, serial: ReplayRun, tables: Mapping[str, Table], history: Collection[str]) -> bool:
    """Whether a request only gives a row a new name, so that its repetition does not find the old one."""
    if serial.answers[1].status != 404:
        return False
    changes = {name: change for name, change in serial.first_changes.items() if name not in history}
    updated = {table for step in serial.statements(0) if verb_of(step) == "UPDATE" for table in tables_of(step)}
    for name, change in changes.items():
        if bare_name(name) in updated and _has_new_name(request, change):
            # A form may save the row's children too.
            return all(name in tables[other].references.values() for other in changes.keys() - {name})
    return False


def has_only_spare_rows(gap: Difference, tables: Collection[str]) -> bool:
    return not gap.missing and all(fact.kind == NEW and fact.place in tables for fact in gap.extra)


def _has_sent(run: ReplayRun, call: Execution) -> bool:
    # Tests usually mock a payment or collect their mail in memory, so that neither reaches the network.
    if any(send.step.execution is call and send.call.key is None for send in run.sends):
        return True
    return any(step.writes and step.kind in ("http", "smtp") for step in call.effects)


def _has_adopted_row(call: Execution, violation: Step, gap: Difference) -> bool:
    """Whether the request has fetched the existing row instead of adding its own. A lost increment is not a merge."""
    tables = tables_of(violation)
    has_fetched = any(read.index > violation.index and tables & tables_of(read) for read in data_reads(call))
    return has_fetched and not gap.extra and any(bare_name(fact.place) in tables for fact in gap.missing)


def _has_new_name(request: Request, change: RowChanges) -> bool:
    """Whether the request has both the old and the new value of a name. A token's next value is the server's choice."""
    if len(change.added) != 1 or len(change.removed) != 1:
        return False
    [new], [old] = change
    in_path = {_letters(unquote(part)) for part in request.path.split("/") if part not in request.route.split("/")}
    whole_body = request.body[:MAX_NAME_BYTES].decode(errors="replace")
    sent = {_letters(whole_body)} | {_letters(value) for _, value in sent_fields(request)} | in_path
    for column, value in new.items():
        if not isinstance(value, str) or value == old[column] or not _letters(value) or _letters(value) not in sent:
            continue
        is_name = _NAME_COLUMN.search(column) and not _STATE_COLUMN.search(column)
        if is_name and _letters(old[column]) in sent - {""}:
            return True
        is_address = request.method in ("PUT", "PATCH") and _letters(old[column]) in in_path - {""}
        if is_address and not _STATE_COLUMN.search(column):
            return True
    return False


def _letters(value: object) -> str:
    """Return the part of a text that its slug keeps."""
    return "".join(filter(str.isalnum, value.lower())) if isinstance(value, str) else ""
