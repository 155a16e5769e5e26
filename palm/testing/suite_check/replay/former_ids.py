"""Names findings as 0.12.0 did, because projects have accepted them under those ids. These rules must not change."""

from __future__ import annotations

from collections.abc import Sequence

from palm.sim.timeline.races import likeliest_race
from palm.sim.timeline.targets import targets_of
from palm.testing.suite_check.grouping import group_replay
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.blame import candidate_races, function_name, is_on_one_table
from palm.testing.suite_check.replay.verdicts import LOST, RequestVerdict
from palm.testing.suite_check.results import SuiteFinding


def former_ids(verdicts: Sequence[RequestVerdict], requests: Sequence[Request]) -> list[str]:
    """Return the id for each verdict of a replay. If 0.12.0 left it out as a duplicate, that is the id of the other."""
    findings = [_former_finding(verdict.original or verdict, requests) for verdict in verdicts]
    groups = group_replay(findings, is_pair=requests[0] is not requests[1])
    return [next(group[0].id for group in groups if finding in group) for finding in findings]


def _former_finding(verdict: RequestVerdict, requests: Sequence[Request]) -> SuiteFinding:
    race = None
    if verdict.kind != LOST:
        race = max(candidate_races(verdict.run, verdict.tables), key=is_on_one_table, default=None)
        race = race or likeliest_race(verdict.run.timeline.executions)
    lines = [] if race is None else [line for line in race.lines()[:2] if line is not None]
    names = dict.fromkeys(map(function_name, lines)) or sorted({request.former_endpoint for request in requests})
    written = verdict.tables if race is None else [target.name for target in targets_of(race.rival)]
    cause = "sqlite:locked" if verdict.is_locked_out else ":".join(["+".join(names), *written[:1]])
    return SuiteFinding(cause, verdict.kind, verdict.is_error, verdict.rank, [], [], racing_lines=list(lines))
