"""Explains a verdict: what differs from a serial order, which lines raced, and how that is usually fixed.

The user wrote no assertion for this check, so a finding must show by itself why the outcome is wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from palm.sim.timeline.explain import all_steps, cite, location, race_sentences
from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.races import Race
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.testing.findings.facts import Fact
from palm.testing.findings.finding_text import describe_difference, wrapped
from palm.testing.findings.outcomes import Difference
from palm.testing.suite_check.databases.rows import CHANGED, IS_EMPTY
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.advice import advice_for
from palm.testing.suite_check.replay.blame import function_name, parting_lines, race_behind
from palm.testing.suite_check.replay.redaction import Redaction
from palm.testing.suite_check.replay.runs import ReplayAnswer, ReplayRun, Runs, writes_of
from palm.testing.suite_check.replay.server_errors import describe_stack
from palm.testing.suite_check.replay.statements import has_failed, is_insert, is_locked_out, tables_of
from palm.testing.suite_check.replay.verdicts import LOST, RequestVerdict
from palm.testing.suite_check.results import SuiteFinding
from palm.testing.suite_check.sends.lost_tasks import advise_on_lost_task

MAX_NAMED_COLUMNS = 3


def findings_of(
    verdicts: Sequence[RequestVerdict], requests: Sequence[Request], runs: Runs
) -> dict[ReplayRun, SuiteFinding]:
    """Explain the verdicts of one replay. This redacts their timelines."""
    # A read is found in the serial runs by its text, so this comes before the redaction.
    races = [
        None if each.kind == LOST else race_behind(each.run, each.tables, runs.serial_runs[:2]) for each in verdicts
    ]
    lost_tasks = {
        each.run: advise_on_lost_task(each.run, runs.serial_runs[0]) for each in verdicts if each.kind == LOST
    }
    found = {}
    for verdict, race in zip(verdicts, races, strict=True):
        if verdict.run not in found:
            redaction = Redaction(requests, verdict.run.facts, runs.database.rows())
            redaction.apply_to(verdict.run.timeline)
            advice = lost_tasks.get(verdict.run) or advice_for(verdict, race)
            found[verdict.run] = _finding_of(verdict, race, advice, requests, redaction)
    return found


def subject_of(requests: Sequence[Request]) -> str:
    if requests[0].delivery is not None:
        return "Two copies of its message"
    return "Two such requests" if requests[0] is requests[1] else "These two requests"


def _finding_of(
    verdict: RequestVerdict, race: Race | None, advice: str, requests: Sequence[Request], redaction: Redaction
) -> SuiteFinding:
    run = verdict.run
    gap = Difference(*(Counter(map(redaction.fact, facts.elements())) for facts in verdict.difference))
    if verdict.kind == LOST:
        sentences, rows = _describe_kill(verdict), describe_difference(_shortened(gap))
    else:
        sentences, rows = _describe_outcome(verdict, gap, subject_of(requests))
    origins = [origin or _describe_last_step(call) for call, origin in run.origins.items() if call.outcome != "killed"]
    outcome = [*wrapped(sentences), *rows, *wrapped(dict.fromkeys(origins))]
    racing_lines = [] if race is None else [line for line in parting_lines(race) if line is not None]
    insert = race.write.source if race is not None and is_insert(race.write) else None
    return SuiteFinding(
        cause=_cause_of(verdict, race, racing_lines, requests),
        kind=verdict.kind,
        is_error=verdict.is_error,
        rank=verdict.rank,
        lines=[*outcome, *wrapped([*_describe_cause(verdict, race), advice])],
        steps=all_steps(run.timeline),
        insert_line=None if insert is None else (insert.file, insert.line),
        racing_lines=[(line.file, line.line) for line in racing_lines],
        outcome=outcome,
        conflict=_conflict_of(race) if race is not None and racing_lines else "",
    )


def _conflict_of(race: Race) -> str:
    if is_locked_out(race.write) and race.write.lines:
        return repr(race.write.lines)
    return repr((sorted(tables_of(race.rival)), parting_lines(race._replace(write=race.rival))))


def _describe_last_step(call: Execution) -> str:
    """Say where a request failed or hung, although no exception has reached its framework."""
    if failed := next(filter(has_failed, reversed(call.effects)), None):
        error = failed.outcome.removeprefix("raised ").removeprefix("error: ").partition(":")[0]
        return f"`{error}` was raised at {describe_stack(failed.lines) or cite(failed)}, and the application caught it."
    last = f"Its last operation was at {cite(call.effects[-1])}." if call.effects else ""
    return f"No exception left the request that failed. {last}"


def _describe_kill(verdict: RequestVerdict) -> list[str]:
    run = verdict.run
    assert run.fault_step is not None, "nothing is lost without the kill"
    result = (
        "left rows that neither one request nor two give" if verdict.difference.extra else "did not complete the work"
    )
    places = filter(None, (cite(run.fault_step), describe_stack(run.fault_step.lines[:-1])))
    return [
        f"The process was killed right after the commit at {', called from '.join(places)}.",
        f"The same request, sent again, got {_answer(run.answers[1])} and {result}.",
    ]


def _describe_outcome(verdict: RequestVerdict, gap: Difference, subject: str) -> tuple[list[str], list[str]]:
    """Return sentences, and a list of rows if those do not fit into a sentence."""
    actual, expected = ([answers[0], answers[1]] for answers in (verdict.run.answers, verdict.expected))
    sentences, subject = [], f"{subject} at once"
    has_statuses = verdict.run.requests[0].delivery is None
    if has_statuses and (not gap.size or Counter(actual) != Counter(expected)):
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


def _answers(answers: list[ReplayAnswer]) -> str:
    return " and ".join(map(_answer, answers))


def _answer(answer: ReplayAnswer) -> str:
    return f"{answer.status} ({answer.error})" if answer.error else str(answer.status)


def _describe_cause(verdict: RequestVerdict, race: Race | None) -> list[str]:
    run = verdict.run
    deadlock = race_sentences(run.timeline.executions, [])
    if race is not None:
        return [*deadlock, *_describe_race(race)]
    if deadlock:
        return deadlock
    if verdict.kind == LOST or run.fault_step is None:
        return []
    return [f"One request ran while the other was about to execute {cite(run.fault_step)}."]


def _describe_race(race: Race) -> list[str]:
    read_line, write_line = parting_lines(race)
    rival_line = parting_lines(race._replace(write=race.rival))[1]
    read, write = _cite_at(read_line, race.read), _cite_at(write_line, race.write)
    is_one_endpoint = race.call.payload == race.other.payload
    if is_one_endpoint and write_line == rival_line and read == write:
        sentences = [f"Both read before either wrote, within {read}."]
    elif is_one_endpoint and write_line == rival_line:
        sentences = [f"Both read at {read} before either wrote at {write}."]
    else:
        first, second = ("One request", "the other") if is_one_endpoint else (race.call.payload, race.other.payload)
        change = next(iter(writes_of(race.rival)), race.rival.description)
        sentences = [
            f"{first} read at {read} and wrote at {write}.",
            f"In between, {second} did `{change}` at {_cite_at(rival_line, race.rival)}.",
        ]
    if race.read.cited_line != race.write.cited_line:  # one helper that runs all SQL is not worth naming
        sentences += _describe_calls("read", read_line, race.read) + _describe_calls("write", write_line, race.write)
    return sentences


def _cite_at(line: SourceLine | None, step: Step) -> str:
    return cite(step if line == step.cited_line else replace(step, source=line, site=None))


def _describe_calls(noun: str, line: SourceLine | None, step: Step) -> list[str]:
    """List the lines below the cited one, because the fix may belong in any of them."""
    lines = list(dict.fromkeys(step.lines))
    inner = lines[lines.index(line) + 1 :] if line in lines else ()
    return [f"The {noun} goes through {', '.join(map(location, inner))}."] if inner else []


def _cause_of(verdict: RequestVerdict, race: Race | None, lines: list[SourceLine], requests: Sequence[Request]) -> str:
    """Name a cause by its functions and its table, so that the name survives edits and suits each endpoint."""
    functions = dict.fromkeys(map(function_name, lines))
    endpoints = sorted({request.endpoint for request in requests})
    written = verdict.tables if race is None else [target.name for target in targets_of(race.rival)]
    # Accepting SQLite's error must not hide the 500 that the same race may give on PostgreSQL.
    subject = ["database-locked"] if verdict.is_locked_out else written[:1]
    return ":".join(["+".join(functions or endpoints), *subject])
