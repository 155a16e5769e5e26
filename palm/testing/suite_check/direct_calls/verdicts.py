"""Adapts the verdicts on a request to a function, whose copies have no status that anybody sees."""

from __future__ import annotations

from palm.testing.suite_check.direct_calls.kills import check_kills
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.findings import findings_of
from palm.testing.suite_check.replay.runs import Runs
from palm.testing.suite_check.replay.verdicts import ERRORS, Judge
from palm.testing.suite_check.results import Checked
from palm.testing.suite_check.sends.findings import EARLY_MESSAGE, SendRules

_NOT_REDELIVERED = "Its message is never delivered again, so this happens only if it is sent twice."


def check_call(judge: Judge, runs: Runs, call: Request, *, is_redelivered: bool) -> Checked:
    races = findings_of(
        [verdict for verdict in judge.overlap_verdicts() if verdict.difference.size], [call, call], runs
    )
    findings = [*races.values(), *SendRules(runs, [call, call], races, is_strict=True).findings()]
    if is_redelivered:
        kills = check_kills(runs, call)
        return Checked(findings + kills.findings, judge.gaps + kills.gaps)
    for finding in findings:
        if finding.kind != EARLY_MESSAGE:
            finding.is_error, finding.rank = False, len(ERRORS)
            finding.lines.append(_NOT_REDELIVERED)
    return Checked(findings, judge.gaps)
