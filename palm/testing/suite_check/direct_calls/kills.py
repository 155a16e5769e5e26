"""Kills a function after each of its commits and sends, delivers its message again, and judges what is left.

The right result is that of one run. A function may run twice, though, so only the loss of something that both one run
and two runs leave is surely a bug.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from palm.sim.timeline.explain import all_steps, location
from palm.sim.timeline.model import Step
from palm.testing.checking.facts import Fact
from palm.testing.checking.finding_text import describe_difference, wrapped
from palm.testing.checking.outcomes import Difference, Masks
from palm.testing.suite_check.direct_calls.delivery import RETURNED, WANTS_RETRY
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.redaction import Redaction
from palm.testing.suite_check.replay.runs import Commits, Moment, Moments, Run, Runs
from palm.testing.suite_check.replay.verdicts import CONFIRMING_TWINS_LATE_S, ERRORS, FIRST_TWIN_LATE_S, MAX_KILLS
from palm.testing.suite_check.reruns.calls import has_skipped_write
from palm.testing.suite_check.reruns.comparison import has_lost_value
from palm.testing.suite_check.reruns.findings import ADVICE, LOST, REPEATED
from palm.testing.suite_check.results import Checked, Finding
from palm.testing.suite_check.sends.model import OUTGOING, Send, effective, lines_of

_SENT, _GUESSED = "send of", "call of"


def check_kills(runs: Runs, request: Request) -> Checked:
    serial = runs.serial_runs[-1]
    moments = _moments_to_kill(serial)
    killed = [runs.killed_after(moment) for moment in moments[:MAX_KILLS]]
    reached = [run for run in killed if run.fault_step is not None]
    gaps = []
    if len(reached) < len(moments):
        gaps.append(f"it was killed after only {len(reached)} of its {len(moments)} commits and sends")
    masks, twins = Masks([]), list[list[list[Fact]]]()
    # Masks cost further runs, so they are learned only while a difference remains.
    for late_s in (FIRST_TWIN_LATE_S, *CONFIRMING_TWINS_LATE_S):
        if any(masks.apply(_left_by_both(run)).facts != masks.apply(_left_by_first(serial)).facts for run in reached):
            twin = runs.serial((0, 1), late_s=late_s)
            twins += [_left_by_first(serial), _left_by_first(twin)], [_left_by_both(serial), _left_by_both(twin)]
            masks = Masks(twins)
    return Checked([finding for run in reached for finding in _judge(run, serial, masks, runs, request)], gaps)


def _moments_to_kill(serial: Run) -> list[Moment]:
    """Return the commits and sends. Those of an eager task are left out, because another worker would make them."""
    sends = [send for send in serial.sends if send.step.execution is serial.timeline.executions[0]]
    durable = {*filter(Commits().is_commit, serial.statements(0)), *(send.step for send in sends)}
    steps = serial.timeline.executions[0].effects
    moments = zip(steps, map(Moments().of, steps), strict=True)
    own = [moment for step, moment in moments if step in durable and not any(send.contains(step) for send in sends)]
    return sorted(own, key=lambda moment: moment.repetition)


def _judge(run: Run, serial: Run, masks: Masks, runs: Runs, request: Request) -> Iterator[Finding]:
    assert run.fault_step is not None, "the function was killed"
    once, left = masks.apply(_left_by_first(serial)).facts, masks.apply(_left_by_both(run)).facts
    if left == once:
        return
    kind = LOST if _has_loss(run, serial, masks) else REPEATED
    is_error = _has_loss(run, serial, masks, ignored_kind=_GUESSED) and run.answers[1].status != WANTS_RETRY
    redaction = Redaction([request], run.facts, runs.database.rows())
    gap = Difference(*(Counter(map(redaction.fact, facts.elements())) for facts in (once - left, left - once)))
    ending = {RETURNED: "returned", WANTS_RETRY: "asked for a retry"}.get(run.answers[1].status, "raised an exception")
    lines = wrapped([f"The process was killed after {_cite(run.fault_step)}. The message ran again, and {ending}."])
    lines += ["Compared with one run:", *describe_difference(gap)[1:], *wrapped([ADVICE[kind]])]
    redaction.apply_to(run.timeline)
    yield Finding(request.endpoint, kind, is_error, 0 if is_error else len(ERRORS), lines, all_steps(run.timeline))


def _left_by_first(run: Run) -> list[Fact]:
    sends = [send for send in run.sends if send.step.execution is run.timeline.executions[0]]
    return [*run.first_facts, *_as_facts(sends)]


def _left_by_both(run: Run) -> list[Fact]:
    return [*run.facts, *_as_facts(run.sends)]


def _as_facts(sends: Sequence[Send]) -> list[Fact]:
    calls = [send.call for send in effective(sends)]
    return [Fact(_GUESSED if call.is_guess else _SENT, call.name, (("", "once"),)) for call in calls]


def _has_loss(run: Run, serial: Run, masks: Masks, *, ignored_kind: str = "") -> bool:
    left, once, twice = (
        masks.apply(fact for fact in facts if fact.kind != ignored_kind)
        for facts in (_left_by_both(run), _left_by_first(serial), _left_by_both(serial))
    )
    has_skipped = has_skipped_write(serial.timeline.executions[0], run.timeline.executions)
    return has_lost_value(left, [once, twice], has_skipped_write=has_skipped)


def _cite(step: Step) -> str:
    """Name the function's own line too, because the innermost one may be in a helper for transactions."""
    action = f"`{step.description}`" if step.kind == OUTGOING else "the commit"
    places = ", called from ".join(map(location, reversed(lines_of(step))))
    return f"{action} at {places}" if places else action
