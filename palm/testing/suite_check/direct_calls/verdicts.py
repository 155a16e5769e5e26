"""Overlaps a function with its copy, kills it after each commit and send, and judges what a second delivery leaves.

The right result is that of one run. A function may run twice, though, so only the loss of something that both one run
and two runs leave is surely a bug.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from palm.sim.timeline.explain import all_steps, location
from palm.sim.timeline.model import Execution, Step
from palm.testing.findings.facts import Fact
from palm.testing.findings.finding_text import describe_difference, wrapped
from palm.testing.findings.outcomes import Difference, Masks
from palm.testing.suite_check.direct_calls.delivery import RETRIED, RETURNED, WANTS_RETRY, Delivery
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.findings import findings_of
from palm.testing.suite_check.replay.locks.table import ROW
from palm.testing.suite_check.replay.redaction import Redaction
from palm.testing.suite_check.replay.runs import Commits, Moment, Moments, ReplayRun, Runs
from palm.testing.suite_check.replay.verdicts import (
    CONFIRMING_TWINS_LATE_S,
    ERRORS,
    FIRST_TWIN_LATE_S,
    MAX_KILLS,
    RequestJudge,
)
from palm.testing.suite_check.reruns.calls import has_skipped_write, writes_of
from palm.testing.suite_check.reruns.comparison import lost_kinds
from palm.testing.suite_check.reruns.findings import ADVICE, LOST, REPEATED
from palm.testing.suite_check.results import Checked, SuiteFinding
from palm.testing.suite_check.sends.findings import EARLY_MESSAGE, SendRules
from palm.testing.suite_check.sends.lost_tasks import advise_on_lost_task
from palm.testing.suite_check.sends.model import GUESSED, OUTGOING, OutgoingCall, effective, lines_of

_NOT_REDELIVERED = "Its message is never delivered again, so this happens only if it is sent twice."
_MAY_BE_HELPER = "It has no decorator, so it may be only a helper. With @palm.function, this would be an error."
_ENDINGS = {RETURNED: "returned", RETRIED: "asked for a retry", WANTS_RETRY: "asked for a retry"}


def check_call(judge: RequestJudge, runs: Runs, call: Request, delivery: Delivery) -> Checked:
    races = findings_of(
        [verdict for verdict in judge.overlap_verdicts() if verdict.difference.size], [call, call], runs
    )
    findings = [*races.values(), *SendRules(runs, [call, call], races, is_strict=True).findings()]
    kills = _check_kills(runs, call) if delivery.is_redelivered else Checked([], [])
    findings += kills.findings
    for finding in findings:
        if not delivery.is_redelivered and finding.kind != EARLY_MESSAGE:
            _make_question(finding, _NOT_REDELIVERED)
        elif delivery.may_be_helper and finding.is_error:
            _make_question(finding, _MAY_BE_HELPER)
    return Checked(findings, judge.gaps + kills.gaps)


def _make_question(finding: SuiteFinding, reason: str) -> None:
    finding.is_error, finding.rank = False, len(ERRORS)
    finding.lines.append(reason)


def _check_kills(runs: Runs, request: Request) -> Checked:
    serial = runs.serial((0, 1))  # the overlaps' last run may be a late one, or have only one copy
    moments = _moments_to_kill(serial)
    killed = [runs.killed_after(moment) for moment in moments[:MAX_KILLS]]
    reached = [run for run in killed if run.fault_step is not None]
    gaps = []
    if len(reached) < len(moments):
        gaps.append(f"it was killed after only {len(reached)} of its {len(moments)} commits and sends")
    for lock in serial.locks:
        if lock.reason != ROW:
            gaps.append(f"its lock `{lock.name}` did not stay taken after a kill, because {lock.reason}")
    masks, twins = Masks([]), list[list[list[Fact]]]()
    # Masks cost further runs, so they are learned only while a difference remains.
    for late_s in (FIRST_TWIN_LATE_S, *CONFIRMING_TWINS_LATE_S):
        if any(masks.apply(_left_by_both(run)).facts != masks.apply(_left_by_first(serial)).facts for run in reached):
            twin = runs.serial((0, 1), late_s=late_s)
            twins += [_left_by_first(serial), _left_by_first(twin)], [_left_by_both(serial), _left_by_both(twin)]
            masks = Masks(twins)
    return Checked([finding for run in reached for finding in _judge(run, serial, masks, runs, request)], gaps)


def _moments_to_kill(serial: ReplayRun) -> list[Moment]:
    """Return the commits and sends. Those of an eager task are left out, because another worker would make them."""
    sends = [send for send in serial.sends if send.step.execution is serial.timeline.executions[0]]
    durable = {*filter(Commits().is_commit, serial.statements(0)), *(send.step for send in sends)}
    steps = serial.timeline.executions[0].effects
    moments = zip(steps, map(Moments().of, steps), strict=True)
    own = [moment for step, moment in moments if step in durable and not any(send.contains(step) for send in sends)]
    return sorted(own, key=lambda moment: moment.repetition)


def _judge(run: ReplayRun, serial: ReplayRun, masks: Masks, runs: Runs, request: Request) -> Iterator[SuiteFinding]:
    assert run.fault_step is not None, "the function was killed"
    left, once, twice = map(masks.apply, (_left_by_both(run), _left_by_first(serial), _left_by_both(serial)))
    if left.facts == once.facts:
        return
    has_skipped = has_skipped_write(serial.timeline.executions[0], run.timeline.executions)
    lost = lost_kinds(left, [once, twice], has_skipped_write=has_skipped)
    kind = LOST if lost else REPEATED
    is_error = bool(lost - {GUESSED}) and run.answers[1].status not in (RETRIED, WANTS_RETRY)
    redaction = Redaction([request], run.facts, runs.database.rows())
    sides = once.facts - left.facts, left.facts - once.facts
    gap = Difference(*(Counter(map(redaction.fact, facts.elements())) for facts in sides))
    ending = _ENDINGS.get(run.answers[1].status, "raised an exception")
    lines = wrapped([f"The process was killed after {_cite(run.fault_step)}. The message ran again, and {ending}."])
    advice = advise_on_lost_task(run, serial) if lost else ""
    lines += ["Compared with one run:", *describe_difference(gap)[1:], *wrapped([advice or ADVICE[kind]])]
    redaction.apply_to(run.timeline)
    yield SuiteFinding(request.endpoint, kind, is_error, 0 if is_error else len(ERRORS), lines, all_steps(run.timeline))


def _left_by_first(run: ReplayRun) -> list[Fact]:
    return [*run.first_facts, *_outside_effects(run, run.timeline.executions[:1])]


def _left_by_both(run: ReplayRun) -> list[Fact]:
    return [*run.facts, *_outside_effects(run, run.timeline.executions)]


def _outside_effects(run: ReplayRun, copies: Sequence[Execution]) -> list[Fact]:
    """Return the sends, and the lines that changed a file or Redis. Those may only keep a log or a cache."""
    calls = [send.call for send in effective([send for send in run.sends if send.step.execution in copies])]
    writes = (step for copy in copies for step in writes_of(copy) if step.kind in ("file", "redis"))
    calls += {OutgoingCall(f"a {step.kind} write at {location(step.source)}", is_guess=True) for step in writes}
    return [call.as_fact() for call in calls]


def _cite(step: Step) -> str:
    """Name the function's own line too, because the innermost one may be in a helper for transactions."""
    action = f"`{step.description}`" if step.kind == OUTGOING else "the commit"
    places = ", called from ".join(map(location, reversed(lines_of(step))))
    return f"{action} at {places}" if places else action
