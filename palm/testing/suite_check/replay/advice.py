"""Chooses the fix for a finding, in the words of the application's ORM.

The run shows which precautions the code takes already, such as a lock or a unique constraint. The advice then says why
that precaution was not enough, instead of recommending it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from palm.sim.libraries.django import queries as django_orm
from palm.sim.libraries.sqlalchemy import queries as sqlalchemy_orm
from palm.sim.timeline.columns import assignments_of
from palm.sim.timeline.explain import cite, location, race_sentences
from palm.sim.timeline.model import Step
from palm.sim.timeline.races import Race
from palm.sim.timeline.targets import targets_of
from palm.testing.suite_check.databases.rows import bare_name
from palm.testing.suite_check.replay import statements, verdicts
from palm.testing.suite_check.replay.blame import is_on_one_table, parting_lines, row_locks
from palm.testing.suite_check.replay.locks.table import ROW, Lock
from palm.testing.suite_check.replay.statements import data_writes, is_insert, sql_of, tables_of, verb_of
from palm.testing.suite_check.replay.verdicts import RequestVerdict


class _Words(NamedTuple):
    lock: str
    reread: str
    transaction: str
    savepoint: str
    compute: str
    claim: str
    row_count: str
    constraint: str
    violation: str
    own_columns: str
    immediate: str


_SQL = _Words(
    lock="`SELECT ... FOR UPDATE`",
    reread="in the locking statement or after it",
    transaction="`BEGIN` ... `COMMIT`",
    savepoint="a savepoint",
    compute="`SET n = n - 1 WHERE n > 0`",
    claim="`UPDATE ... WHERE` it is unchanged, or `DELETE`",
    row_count="its row count",
    constraint="`UNIQUE`",
    violation="its error",
    own_columns="in `SET`",
    immediate="`BEGIN IMMEDIATE`",
)
_SQLITE = _SQL._replace(lock="`SELECT ... FOR UPDATE`, or `BEGIN IMMEDIATE` if production uses SQLite")
_DJANGO = _Words(
    lock="`select_for_update()` inside `transaction.atomic()`",
    reread="from a new query or after `refresh_from_db()`",
    transaction="`transaction.atomic()`",
    savepoint="a `transaction.atomic()` of its own",
    compute='`F()`, as in `filter(n__gt=0).update(n=F("n") - 1)`',
    claim="`filter(...)` on the old state, then `update()` or `delete()`",
    row_count="its row count",
    constraint="`UniqueConstraint`",
    violation="`IntegrityError`",
    own_columns="with `save(update_fields=[...])`",
    immediate='`BEGIN IMMEDIATE` (`"transaction_mode": "IMMEDIATE"` in the database\'s `OPTIONS`)',
)
_SQLALCHEMY = _SQL._replace(
    lock="`with_for_update()`",
    reread="with `populate_existing` or `session.refresh()`, because a session keeps the values that it has loaded",
    transaction="`flush()` between them, and one `commit()` at the end",
    savepoint="`session.begin_nested()`",
    compute="`update(Model).where(Model.n > 0).values(n=Model.n - 1)`",
    claim="`update()` or `delete()`, with the old state in `where()`",
    row_count="its `rowcount`",
    constraint="`UniqueConstraint`",
    violation="`IntegrityError`",
    own_columns="in `values()`",
    immediate="`BEGIN IMMEDIATE` (in a listener for the engine's `begin` event)",
)

_QUESTIONS = {
    verdicts.IGNORED_INSERT: "The database ignored the second insert as a duplicate. May both requests report success?",
    verdicts.RENAMED_TWICE: "Both gave the row the same new name. May both requests report success?",
    verdicts.MERGED: "One request handled a unique violation, and kept the other's row. May a double click count once?",
}
_AGGREGATE = re.compile(r"(?i)\b(count|sum|max)\(")
_NUMBER = re.compile(r'"?-?\d+(\.\d+)?"?')


def advice_for(verdict: RequestVerdict, race: Race | None) -> str:
    words = _words_for(verdict)
    if verdict.kind in _QUESTIONS:
        return _QUESTIONS[verdict.kind]
    if verdict.kind == verdicts.LOST:
        return f"Make these writes in one transaction ({words.transaction})."
    if verdict.lock is not None:
        return _ask_about_lock(verdict.lock, words)
    if race_sentences(verdict.run.timeline.executions, []):  # which describe a deadlock
        return "Lock rows in the same order in every request."
    flaw = "" if race is None else _flaw_of_lock(verdict, race, words)
    if verdict.is_locked_out and _begins_immediately(verdict):
        return (
            "One request gave up waiting for SQLite's write lock. Raise the connection's `timeout`, or commit sooner."
        )
    if verdict.is_locked_out:
        return (
            f"{flaw} SQLite says `database is locked` if two transactions read and then write. If production uses "
            f"SQLite, start them with {words.immediate}. Otherwise run this check on PostgreSQL, where the same race "
            "may corrupt rows without any error."
        ).lstrip()
    return _advise_on_duplicate(verdict, race, words) or flaw or _advise_on_race(verdict, race, words)


def _words_for(verdict: RequestVerdict) -> _Words:
    writes = [step for call in verdict.run.timeline.executions for step in data_writes(call)]
    tables = {table for step in writes for table in tables_of(step)}
    for orm, words in ((django_orm, _DJANGO), (sqlalchemy_orm, _SQLALCHEMY)):
        if not tables.isdisjoint(map(bare_name, orm.model_names())):
            return words
    if any("/sqlalchemy/" in line.file for step in writes for line in step.stack):
        return _SQLALCHEMY
    if _begins_immediately(verdict):
        return _SQL._replace(lock="by moving the read into the transaction that writes")
    return _SQLITE if any(step.kind == "sqlite" for step in writes) else _SQL


def describe_lock(lock: Lock) -> str:
    return (
        f"Both took the lock `{lock.name}` at {cite(lock.step)}, but {lock.reason}. With a working lock, this race "
        "did not occur. Does the lock work across processes in production?"
    )


def _begins_immediately(verdict: RequestVerdict) -> bool:
    sent = (step.description.upper() for step in verdict.run.timeline.steps if step.kind == "sqlite")
    begins = [sql for sql in sent if sql.startswith("BEGIN")]
    return bool(begins) and all("IMMEDIATE" in sql or "EXCLUSIVE" in sql for sql in begins)


def _ask_about_lock(lock: Lock, words: _Words) -> str:
    question = describe_lock(lock)
    if lock.reason != ROW:
        return question
    return (
        f"{question} If production uses SQLite, it does not: start transactions with {words.immediate}. Otherwise you "
        "can confirm it by running this check on PostgreSQL."
    )


def _flaw_of_lock(verdict: RequestVerdict, race: Race, words: _Words) -> str:
    """If the request takes a lock, say why that did not help."""
    # A key that stays in the cache is probably a cached value.
    locks = [*row_locks(verdict.run), *(lock for lock in verdict.run.locks if lock.reason != ROW and not lock.is_held)]
    related = [lock for lock in locks if lock.call is race.call and _is_meant_for(lock, race)]
    if not related:
        return ""
    lock = max(related, key=lambda lock: (lock.covers(race.write), lock.covers(race.read)))
    subject = " at ".join(filter(None, (f"The lock `{lock.name}`", location(lock.step.cited_line))))
    if any(other.is_denied for other in locks):
        return f"{subject} was refused to one request, which continued anyway. Check the result, and wait or give up."
    if not lock.keys or lock.misses_new_rows():
        return (
            f"{subject} does not cover rows that do not exist yet. Lock their parent row before this read, or let a "
            f"unique constraint ({words.constraint}) reject the second row."
        )
    if verdict.is_locked_out and not lock.ends_before_commit():
        return ""  # SQLite's error does not show whether the lock would be enough elsewhere
    if not any(map(lock.excludes, locks)):
        return f"{subject} does not keep the other request out. Both must take the same lock before they read or write."
    if lock.step.index > race.read.index:
        return f"{subject} is taken after this read. Take it earlier, or use and check only values read {words.reread}."
    if not lock.covers(race.write) or lock.ends_before_commit():
        remedy = (
            "Keep the read and the write in one transaction" if lock.reason == ROW else "Release it after the commit"
        )
        return f"{subject} ends before the write is committed. {remedy}."
    return f"{subject} does not cover all that the requests read and write. Take it before their first statement."


def _is_meant_for(lock: Lock, race: Race) -> bool:
    reads = [step for step in statements.data_reads(race.call) if step.index >= lock.step.index]
    is_locking_read = lock.reason == ROW and race.read in reads[:1]
    return is_locking_read or lock.is_denied or lock.covers(race.read) or lock.covers(race.write)


def _advise_on_duplicate(verdict: RequestVerdict, race: Race | None, words: _Words) -> str:
    """Return the advice for an insert that a unique constraint has stopped, if there was one."""
    writes = [step for call in verdict.run.timeline.executions for step in data_writes(call)]
    violation = next(filter(statements.is_unique_violation, writes), None)
    errors = " ".join(answer.error for answer in verdict.run.answers.values())
    if violation is not None and re.search("TransactionManagement|PendingRollback|InFailedS|InternalError", errors):
        return f"The duplicate has aborted the whole transaction. Put that write in {words.savepoint}."
    if violation is not None and verdict.kind == verdicts.NEW_500:
        if not errors.strip():
            return "The application answers the rejected duplicate with a 500. Use the existing row, or send a 4xx."
        if not re.search("Integrity|Unique", errors):
            return "The database rejects the duplicate, and the code that handles this fails. Fix it at that line."
        undo = f" Its earlier writes remained, so make them all in one transaction ({words.transaction})."
        return (
            f"The database already rejects the duplicate. Catch {words.violation} around that write (in "
            f"{words.savepoint}, if the transaction continues), and then do what the request does when it finds the "
            f"row.{undo if _has_spare_rows(verdict) else ''}"
        )
    stopped = violation or next(filter(statements.is_ignored_duplicate, writes), None)
    if stopped is not None and race is not None and tables_of(stopped) & tables_of(race.rival):
        return (
            "The database rejects the duplicate, but the request continues as if it had inserted the row. In that "
            "case, do what the request does when it finds the row."
        )
    return ""


def _advise_on_race(verdict: RequestVerdict, race: Race | None, words: _Words) -> str:
    lock = f"lock the row when you read it ({words.lock})"
    if race is not None and not race.read.statements:
        return "Hold a lock that all processes share, from this read until the write is committed."
    if race is not None and is_insert(race.rival):
        return _advise_on_new_row(race, words)
    if verdict.kind == verdicts.NEW_500:
        return f"The other request has changed or deleted a row. Catch the exception and answer with a 4xx, or {lock}."
    if race is None and row_locks(verdict.run):
        return "The lock does not cover all that the requests read and write. Take it before their first statement."
    if race is None:
        return f"Make the writes in one transaction, and begin it by locking a row that both use ({words.lock})."
    if targets_of(race.read)[0].name not in tables_of(race.rival) and verb_of(race.rival) == "DELETE":
        return f"Both requests replaced or deleted the rows that belong to this one, so {lock}."
    own_writes = [step for step in data_writes(race.call) if tables_of(step) & tables_of(race.rival)]
    if missed := next(filter(statements.has_matched_nothing, own_writes), None):
        place = location(parting_lines(race._replace(write=missed))[1]) or cite(missed)
        subject = f"The {verb_of(missed)} at {place} matched no row"
        if any(answer.status >= 400 for answer in verdict.run.answers.values()):
            return f"{subject}, but the earlier writes remained. Move that conditional write before them, or {lock}."
        return (
            f"{subject}, but the request continued. Claim the row with that write before any other, and stop if "
            f"{words.row_count} is 0. Or {lock}."
        )
    if _is_computed_in_sql(race.write) and is_on_one_table(race):
        return f"The check used a stale value. Make it a condition of the UPDATE and test {words.row_count}, or {lock}."
    is_overwritten = verb_of(race.write) == "UPDATE" and is_on_one_table(race) and verdict.difference.missing
    if not is_overwritten or any(answer.status >= 400 for answer in verdict.expected.values()):
        return (
            f"Both requests acted on the same state of the row. Either {lock}, or first claim it with a conditional "
            f"write ({words.claim}), and stop if {words.row_count} is 0."
        )
    if verdict.run.requests[0] is not verdict.run.requests[1] and len(assignments_of(race.write)) > 1:
        return f"Write only the columns that the request changes ({words.own_columns}), or {lock}."
    if _differs_only_in_numbers(verdict):
        return f"Compute and check the value in the UPDATE itself, with {words.compute}, or {lock}."
    return f"The write is based on a stale value, so {lock}."


def _advise_on_new_row(race: Race, words: _Words) -> str:
    parent = f"lock their parent row before this read ({words.lock})"
    constraint = f"a unique constraint ({words.constraint}) on the columns that the read looks up"
    if any("_or_create(" in line.text for line in race.read.stack):
        return f"Nothing stops both requests from creating the row. Add {constraint}."
    if _AGGREGATE.search(sql_of(race.read)):
        return (
            f"The read misses rows that the other request adds, so {parent}. If only one may exist, add {constraint}."
        )
    return f"Add {constraint}, and handle {words.violation}. If several such rows may exist, {parent}."


def _has_spare_rows(verdict: RequestVerdict) -> bool:
    return verdict.difference.extra.total() > verdict.difference.missing.total()


def _is_computed_in_sql(write: Step) -> bool:
    return any(re.search(rf'\b{column}"?\s*[-+]', value) for column, value in assignments_of(write).items())


def _differs_only_in_numbers(verdict: RequestVerdict) -> bool:
    missing, extra = ({field for fact in facts for field in fact.fields} for facts in verdict.difference)
    return all("." not in name and _NUMBER.fullmatch(value) for name, value in missing ^ extra)
