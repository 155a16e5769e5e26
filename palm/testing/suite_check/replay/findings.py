"""Explains a verdict: what differs from a serial order, which lines raced, and how that is usually fixed.

The user wrote no assertion for this check, so a finding must show by itself why the outcome is wrong.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence

from palm.sim.timeline.explain import all_steps, cite, cite_race, race_sentences
from palm.sim.timeline.model import Step
from palm.sim.timeline.races import Race
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.sites import function_at
from palm.testing.checking.facts import Fact
from palm.testing.checking.finding_text import describe_difference, wrapped
from palm.testing.checking.outcomes import Difference
from palm.testing.suite_check.databases.rows import CHANGED, IS_EMPTY, NEW, DatabaseCopy
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.blame import has_failed, race_behind
from palm.testing.suite_check.replay.redaction import DATABASE_IS_LOCKED, Redaction
from palm.testing.suite_check.replay.runs import Answer
from palm.testing.suite_check.replay.verdicts import ERRORS, LOST, NEW_500, Verdict
from palm.testing.suite_check.results import Finding

MAX_NAMED_COLUMNS = 3

_ONE_TRANSACTION = "Make these writes in one transaction."
_ONE_LOCK_ORDER = "Lock rows in the same order in every request."
_BEGIN_IMMEDIATE = (
    "SQLite says `database is locked` if two transactions read and then write. Start them with `BEGIN IMMEDIATE`, "
    "which in Django is the option `transaction_mode`. PostgreSQL does not have this problem."
)
_UNIQUE = "Let a unique constraint decide which request inserts the row, and handle its error (or use `ON CONFLICT`)."
_ATOMIC_UPDATE = (
    "Compute and check the value in the UPDATE itself, as in `SET n = n - 1 WHERE n > 0`, or lock the row when you "
    "read it (`SELECT ... FOR UPDATE`, or `BEGIN IMMEDIATE` in SQLite)."
)
_LOCK_OR_HANDLE = (
    "Lock the row when you read it (`SELECT ... FOR UPDATE`, or `BEGIN IMMEDIATE` in SQLite), or catch the exception "
    "and answer with a 4xx."
)


def finding_of(verdict: Verdict, requests: Sequence[Request], database: DatabaseCopy) -> Finding:
    """Explain a verdict. This redacts its timeline."""
    run = verdict.run
    redaction = Redaction(requests, run.facts, database.rows())
    redaction.apply_to(run.timeline)
    gap = Difference(*(Counter(map(redaction.fact, facts.elements())) for facts in verdict.difference))
    tables = sorted({fact.place for fact in gap.missing + gap.extra})
    race = None if verdict.kind == LOST else race_behind(run, tables)
    if verdict.kind == LOST:
        sentences, rows, advice = _describe_kill(verdict), describe_difference(_shortened(gap)), _ONE_TRANSACTION
    else:
        is_pair = requests[0] is not requests[1]
        sentences, rows = _describe_outcome(verdict, gap, "These two requests" if is_pair else "Two such requests")
        advice = _advice_for(verdict, race)
    lines = [*wrapped(sentences), *rows, *wrapped([*_describe_cause(verdict, race), advice])]
    # One setting fixes this for all endpoints, so it is one cause.
    cause = "sqlite:locked" if _is_locked_out(verdict) else _cause_of(verdict, race, requests, tables)
    is_error = verdict.kind in ERRORS
    rank = ERRORS.index(verdict.kind) if is_error else len(ERRORS)
    write = None if race is None else race.write.source
    insert_line = (write.file, write.line) if write and race and _is_insert(race.write) else None
    racing_lines = [] if race is None else [(line.file, line.line) for line in race.lines()[:2] if line is not None]
    return Finding(cause, verdict.kind, is_error, rank, lines, all_steps(run.timeline), insert_line, racing_lines)


def _describe_kill(verdict: Verdict) -> list[str]:
    run = verdict.run
    assert run.fault_step is not None, "nothing is lost without the kill"
    return [
        f"The process was killed right after the commit at {cite(run.fault_step)}.",
        f"The same request, sent again, got {_answer(run.answers[1])} and did not complete the work.",
    ]


def _describe_outcome(verdict: Verdict, gap: Difference, subject: str) -> tuple[list[str], list[str]]:
    """Return sentences, and a list of rows if those do not fit into a sentence."""
    actual, expected = ([answers[0], answers[1]] for answers in (verdict.run.answers, verdict.expected))
    sentences, subject = [], f"{subject} at once"
    if not gap.size or Counter(actual) != Counter(expected):
        sentences.append(f"{subject} get {_answers(actual)}. One after the other, they get {_answers(expected)}.")
        subject = "They"
    if columns := _differing_columns(gap):
        ours = " and ".join(f"{name} = {value}" for name, (value, _) in columns.items())
        theirs = " and ".join(value for _, value in columns.values())
        return [*sentences, f"{subject} leave {ours}. One after the other, they leave {theirs}."], []
    if gap.size:
        sentences.append(f"{subject} leave rows that no serial order gives.")
    return sentences, describe_difference(_shortened(gap))


def _differing_columns(gap: Difference) -> dict[str, tuple[str, str]]:
    """If only a few columns of one row differ, return the actual and the expected value of each."""
    if gap.extra.total() != 1 or gap.missing.total() != 1:
        return {}
    [actual], [expected] = gap.extra, gap.missing
    if actual[:2] != expected[:2]:
        return {}
    ours, theirs = ({name.removesuffix(IS_EMPTY): value for name, value in fact.fields} for fact in (actual, expected))
    absent = "(unchanged)" if actual.kind == CHANGED else "(absent)"
    columns = {
        f"{actual.place}.{name}": (ours.get(name, absent), theirs.get(name, absent))
        for name in ours | theirs
        if ours.get(name) != theirs.get(name)
    }
    return columns if len(columns) <= MAX_NAMED_COLUMNS else {}


def _shortened(gap: Difference) -> Difference:
    """Leave out the empty columns, and put those first that tell a missing row from an extra one."""

    def shorten(fact: Fact, others: Counter[Fact]) -> Fact:
        common = {field for other in others if other.place == fact.place for field in other.fields}
        filled = [field for field in fact.fields if not field[0].endswith(IS_EMPTY)]
        return fact._replace(fields=tuple(sorted(filled, key=common.__contains__)))

    missing = Counter(shorten(fact, gap.extra) for fact in gap.missing.elements())
    return Difference(missing, Counter(shorten(fact, gap.missing) for fact in gap.extra.elements()))


def _answers(answers: list[Answer]) -> str:
    return " and ".join(map(_answer, answers))


def _answer(answer: Answer) -> str:
    return f"{answer.status} ({answer.error})" if answer.error else str(answer.status)


def _describe_cause(verdict: Verdict, race: Race | None) -> list[str]:
    run = verdict.run
    is_deadlock = bool(race_sentences(run.timeline.executions, []))
    if race is not None and not is_deadlock and _is_symmetric(race):
        read, write = cite_race(race)
        return [f"Both read at {read} before either wrote at {write}."]
    if sentences := race_sentences(run.timeline.executions, [] if race is None else [race]):
        return sentences
    if verdict.kind == LOST or run.fault_step is None:
        return []
    return [f"One request ran while the other was about to execute {cite(run.fault_step)}."]


def _is_symmetric(race: Race) -> bool:
    """Whether two equal requests raced on the same two lines, which then say all that there is to say."""
    _, write, rival = race.lines()
    return race.call.payload == race.other.payload and write == rival


def _advice_for(verdict: Verdict, race: Race | None) -> str:
    if _is_locked_out(verdict):
        return _BEGIN_IMMEDIATE
    if race_sentences(verdict.run.timeline.executions, []):  # which describe a deadlock
        return _ONE_LOCK_ORDER
    has_extra_row = any(fact.kind == NEW for fact in verdict.difference.extra) and not verdict.difference.missing
    if has_extra_row if race is None else _is_insert(race.write):
        return _UNIQUE
    return _LOCK_OR_HANDLE if verdict.kind == NEW_500 else _ATOMIC_UPDATE


def _is_locked_out(verdict: Verdict) -> bool:
    """Whether SQLite has refused to let a transaction write, because it began by reading."""
    failed = [step for step in verdict.run.timeline.steps if step.kind == "sqlite" and has_failed(step)]
    return verdict.kind == NEW_500 and any(step.outcome.endswith(DATABASE_IS_LOCKED) for step in failed)


def _cause_of(verdict: Verdict, race: Race | None, requests: Sequence[Request], tables: list[str]) -> str:
    """Name a cause by its functions and its table, so that the name survives edits and suits each endpoint."""
    lines = () if race is None else race.lines()[:2]
    functions = dict.fromkeys(_function_name(line) for line in lines if line is not None)
    endpoints = sorted({request.endpoint for request in requests})
    written = tables if race is None else [target.name for target in targets_of(race.rival)]
    return ":".join(["+".join(functions or endpoints), *written[:1]])


def _function_name(line: SourceLine) -> str:
    return f"{os.path.splitext(os.path.basename(line.file))[0]}.{function_at(line)}"


def _is_insert(step: Step) -> bool:
    return any(target.inserted for target in targets_of(step)) or "INSERT" in step.description[:20].upper()
