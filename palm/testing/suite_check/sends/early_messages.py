"""Finds the tasks and messages that hold the primary key of a row that their request has not committed yet.

In a test's database, keys are small numbers, which also occur by chance. So a match must repeat in a run in which every
table generates other keys. That run also reads the database after each commit, which is too slow for all runs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from palm.sim.timeline.model import Step
from palm.testing.findings.facts import MARK, Fact, parse
from palm.testing.suite_check.databases.rows import NEW, Table, bare_name
from palm.testing.suite_check.recording.requests import Write
from palm.testing.suite_check.replay.runs import Commits, ReplayRun, Runs, writes_of
from palm.testing.suite_check.sends.model import Send

MIN_DISTINCTIVE_DIGITS = 6
"""The length from which a number that the application has chosen as a key is unlikely to occur by chance."""

_TOKEN = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[^\W_]+", re.IGNORECASE)


class EarlyMessage(NamedTuple):
    run: ReplayRun
    send: Send
    table: str
    key: str
    insert: Step


def early_messages(runs: Runs, serial: ReplayRun) -> Iterator[EarlyMessage]:
    """Yield the early messages of the first request of a serial run."""
    tables = runs.database.tables
    suspects = list(_matches(serial, tables))
    if not suspects:
        return
    run, committed = runs.with_other_keys()
    for match in _matches(run, tables):
        earlier_keys = {
            other.key for other in suspects if (other.send.place, other.table) == (match.send.place, match.table)
        }
        visible = [fact for step, facts in committed.items() if step.index < match.send.step.index for fact in facts]
        if not earlier_keys or match.key in {key for _, key in _new_keys(visible, tables)}:
            continue
        if match.key not in earlier_keys or _is_distinctive(match, runs):
            yield match


def _matches(run: ReplayRun, tables: Mapping[str, Table]) -> Iterator[EarlyMessage]:
    """Yield the messages that hold a new key, and come before a commit."""
    sends = [send for send in run.sends if send.step.execution is run.timeline.executions[0]]
    # In production, an eager task runs in a worker, with its own transactions.
    own = [step for step in run.statements(0) if not any(send.contains(step) for send in sends)]
    commits = list(filter(Commits().is_commit, own))
    for send in sends:
        if send.outer is not None and send.outermost.call.is_task:
            continue
        if not send.call.message or send.call.follows_commit or _is_stored_in_transaction(send, run):
            continue
        last_commit = max((step.index for step in commits if step.index < send.step.index), default=-1)
        words = {_normalized(word) for value in send.call.message for word in (value, *_TOKEN.findall(value))}
        for table, key in _new_keys(run.first_facts, tables):
            # An ORM may even run the INSERT after the message, if the application generates the key.
            inserts = (step for step in own if step.index > last_commit and _inserts_into(step, table))
            if key in words and (insert := next(inserts, None)) is not None:
                yield EarlyMessage(run, send, table, key, insert)


def _is_stored_in_transaction(send: Send, run: ReplayRun) -> bool:
    """Whether the queue's library, and not an eager task, has written the message in the request's transaction."""
    inside = list(filter(send.contains, run.statements(0)))
    is_eager = any(step.source != send.step.source for step in inside)
    return not is_eager and any(map(writes_of, inside)) and inside[-1].is_uncommitted


def _inserts_into(step: Step, table: str) -> bool:
    return Write("INSERT", bare_name(table)) in writes_of(step)


def _new_keys(facts: Sequence[Fact], tables: Mapping[str, Table]) -> Iterator[tuple[str, str]]:
    """Yield the table and key of each new row, unless the key is that of another table's row."""
    for fact in facts:
        table = tables[fact.place]
        for column, text in fact.fields if fact.kind == NEW else ():
            if (column,) == table.key and column not in table.references:
                yield fact.place, _normalized(str(parse(text)).removeprefix(f"{MARK}{fact.place}_"))


def _is_distinctive(match: EarlyMessage, runs: Runs) -> bool:
    """Whether a key that is the same in every run, such as a slug, can only mean the new row."""
    if match.key.isdigit() and len(match.key) < MIN_DISTINCTIVE_DIGITS:
        return False
    return all(_normalized(str(value)) != match.key for row in runs.database.rows() for value in row.values())


def _normalized(key: str) -> str:
    """SQLite stores a UUID without its hyphens."""
    return key.replace("-", "").lower()
