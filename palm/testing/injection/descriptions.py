"""Writes the sentences that describe the injected faults in the report of a failed test."""

from __future__ import annotations

from palm.search.faults import FAULTS
from palm.sim.timeline.explain import cite, reference_execution
from palm.sim.timeline.model import AWAIT, RESULT, RETURN, SEND, START, Step, Timeline
from palm.sim.user_code.effects import REQUEST_KINDS
from palm.testing.injection.injector import InjectedFault
from palm.testing.injection.plan import REROUTE


def describe_faults(faults: list[InjectedFault], reference: Timeline) -> None:
    """Set the description of each injected fault in the timeline.

    `reference` is the timeline of a fault-free run, which shows what the interrupted function would have done next.
    """
    for fault in faults:
        if fault.point.fault == REROUTE:  # the injector has described it
            # A long report shows only the calls that a fault has hit, but here another request gets the wrong answer.
            fault.event.execution = None
            continue
        fault.event.outcome = FAULTS[fault.point.fault].label.format(fault.point.duration_ms / 1000)
        fault.event.description = _describe_fault(fault, reference)
        if fault.point.overlaps:
            fault.event.description += "; meanwhile the test made its next call"


def _describe_fault(fault: InjectedFault, reference: Timeline) -> str:
    step, name, seconds = fault.step, fault.point.fault, f"{fault.point.duration_ms / 1000:g} s"
    if step.kind == SEND:
        payload = step.description.removeprefix("sends ")
        if name == "reorder":
            return f"the message `{payload}` was lost on the network and sent again later"
        return f"the client waited {seconds} before it sent `{payload}`"
    if step.kind in REQUEST_KINDS and fault.point.phase == "before" and name not in ("kill", "pause"):
        outcomes = {"refuse": "was refused", "lose-reply": "was executed, but its reply was lost"}
        outcome = outcomes.get(name, f"took {seconds} to arrive, and was then executed")
        return f"the request `{step.description}` at {cite(step)} {outcome}"
    if name == "lose-reply":
        return f"the call at {cite(step)} was executed, but its reply was lost"
    if step.execution is None:
        handling = " while it started" * fault.is_in_start + " in the background" * fault.is_in_background
    elif fault.is_late:
        handling = f" after it had sent its response to `{step.execution.payload}`"
    elif step.is_in_background:
        handling = f" in a background thread or task that `{step.execution.payload}` had started"
    else:
        handling = f" while it handled `{step.execution.payload}`"
    action = {"pause": f"was paused for {seconds}", "delay": f"was delayed by {seconds}"}.get(name, "was killed")
    return f"`{step.instance}` {action}{handling}: {_describe_position(fault, reference)}"


def _describe_position(fault: InjectedFault, reference: Timeline) -> str:
    step = fault.step
    if step.kind == START:
        return "before the function started"
    if step.kind == RESULT:
        return f"after its reader had received {step.description}, from {cite(step)}"
    if step.kind == RETURN:
        return "after the function had finished" + ("" if fault.is_late else ", before its reply was sent")
    if fault.point.phase == "before" and step.kind != AWAIT:
        earlier = (
            [] if step.execution is None else [effect for effect in step.execution.effects if effect.index < step.index]
        )
        return _describe_between(earlier[-1], step) if earlier else f"before {cite(step)}"
    following = _next_effect(step, reference)
    return f"after {cite(step)}" if following is None else _describe_between(step, following)


def _describe_between(earlier: Step, later: Step) -> str:
    if earlier.source == later.source:
        return f"at {cite(later)}, before `{later.description}`"
    return f"after {cite(earlier)}, before {cite(later)}"


def _next_effect(step: Step, reference: Timeline) -> Step | None:
    if step.execution is None or (fault_free := reference_execution(step.execution, reference.executions)) is None:
        return None
    position = step.execution.steps.index(step)
    if position >= len(fault_free.steps) or fault_free.steps[position].source != step.source:
        return None
    return next((step for step in fault_free.effects if step.index > fault_free.steps[position].index), None)
