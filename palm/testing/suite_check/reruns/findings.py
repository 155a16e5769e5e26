"""Describes what a rerun has shown, without the values that may be secrets."""

from __future__ import annotations

import re
from collections import Counter
from copy import copy
from dataclasses import replace
from typing import NamedTuple

from palm.sim.places import place_of
from palm.sim.timeline.explain import all_steps, location
from palm.sim.timeline.model import CALL, EVENT, RETURN, Step
from palm.sim.user_code.sites import function_at
from palm.testing.findings.facts import TASK, Fact, parse
from palm.testing.findings.finding_text import describe_difference, wrapped
from palm.testing.findings.outcomes import Difference
from palm.testing.suite_check.replay.redaction import Redaction
from palm.testing.suite_check.replay.verdicts import ERRORS
from palm.testing.suite_check.reruns.runs import Rerun
from palm.testing.suite_check.results import SuiteFinding
from palm.testing.suite_check.sends.model import GUESSED

LOST, WRONG, RACE, REPEATED, FAILED = "lost effect", "wrong data", "race", "repeated effect", "different result"

_USE_KEY = (
    "Derive a key from the arguments or from the message's id. Store it under a unique constraint in the transaction "
    "of the write, or send it as an idempotency key."
)
ADVICE = {
    LOST: "Make the writes and any enqueue in one transaction, or mark the work as done only after its last step, so "
    "that a second run finishes it. A lock must expire, and a run that finds it taken must retry.",
    WRONG: f"{_USE_KEY} Writes that belong together need one transaction.",
    RACE: "Check and write in one step, with a unique constraint, a conditional write or a row lock. Give an outside "
    "request an idempotency key.",
    REPEATED: f"{_USE_KEY} If losing the effect is better than repeating it, use at_most_once.",
    FAILED: "Let a run that finds the work done succeed, and give the answer that the first would have given.",
}
_UNBLOCK = "A second run must get past what the first has left: let locks expire, and accept rows that already exist."
_NOUNS = {"http": "request", "smtp": "mail", "journal": "enqueue", CALL: "call"}
_PART_OF_PLACE = re.compile(r"(\w+ \w+://[^/]*)|[^/:?&=]+")


class RerunVerdict(NamedTuple):
    kind: str
    is_error: bool
    run: Rerun
    gap: Difference

    @property
    def places(self) -> set[tuple[str, str]]:
        """The tables, keys and URLs that differ, each with `missing` or `extra`."""
        return {(side, fact.target) for side, facts in self.gap._asdict().items() for fact in facts}


def finding_of(verdict: RerunVerdict, function: str) -> SuiteFinding:
    run = verdict.run
    redaction = _redaction_for(verdict)
    gap = Difference(*(Counter(_redacted(fact, redaction) for fact in facts.elements()) for facts in verdict.gap))
    sentences = [_describe_fault(run, function, gap)]
    if (last := run.copies[-1]).outcome == "raised":
        sentences.append(f"The second run raised {last.error_types[0]} at {location(last.line)}.")
    if run.has_failed:
        failure = "hung" if "Hang" in run.error_types else f"failed with {run.error_types[0]}"
        sentences.append(f"The test then {failure}{f' at {location(run.failed_at.line)}' if run.failed_at else ''}.")
    facts = describe_difference(gap)[1:]
    heading = "Compared with the normal run:" if facts else "The data is the same as in the normal run."
    is_blocked = verdict.kind == WRONG and last.outcome != "returned"
    lines = [*wrapped(sentences), heading, *facts, *wrapped([_UNBLOCK if is_blocked else ADVICE[verdict.kind]])]
    rank = 0 if verdict.is_error else len(ERRORS)
    return SuiteFinding(function, verdict.kind, verdict.is_error, rank, lines, _steps_of(run, redaction))


def _describe_fault(run: Rerun, function: str, gap: Difference) -> str:
    step, fault = run.fault_step, run.variant.fault
    assert step is not None and fault is not None, "only a run with a fault has a verdict"
    if fault.fault == "pause":
        write = f"the {_NOUNS.get(step.kind, 'write')} at {_cite(step, function)}"
        return f"The process was frozen before {write}. The message ran again elsewhere, and the first run continued."
    if step.kind == RETURN:
        moment = f"just before the function at {_cite(step, function)} replied"
    else:
        noun = "commit" if step.statements else _NOUNS.get(step.kind, "write")
        moment = f"after the {noun} at {_cite(step, function)}"
    has_lost_mail = any(fact.kind == "mail" for fact in gap.missing)
    has_sent_mail = any(step.kind == "smtp" and step.writes for call in run.copies[1:] for step in call.steps)
    ending = ", and sent no mail" if has_lost_mail and not has_sent_mail else ""
    return f"The process was killed {moment}. The message ran again{ending}."


def _cite(step: Step, function: str) -> str:
    """Name the function's own line, and also that of a helper which has made the step."""
    lines = place_of(step).callers
    if not lines or step.kind == RETURN:
        return location(step.source) or "a line of a library"
    name = function.rpartition(".")[2]
    own = next((line for line in lines if function_at(line).rpartition(".")[2] == name), lines[0])
    helpers = ", ".join(map(location, lines[lines.index(own) + 1 :]))
    return f"{location(own)} (through {helpers})" if helpers else location(own)


def _redaction_for(verdict: RerunVerdict) -> Redaction:
    facts = [*verdict.run.facts, *verdict.gap.missing]
    # The key of a plain value is its name, as in `password:ann`.
    named = [fact._replace(fields=tuple((name or fact.place, text) for name, text in fact.fields)) for fact in facts]
    for message in verdict.run.calls.messages.values():
        payload = parse(message.payload) if isinstance(message.payload, bytes) else None
        named.append(Fact.of("message", "", [payload, message.headers]))
    return Redaction([], named, [])


def _redacted(fact: Fact, redaction: Redaction) -> Fact:
    """Unlike the name of a table, a key or a URL may contain a token."""
    if fact.kind in ("table", TASK, GUESSED):
        return redaction.fact(fact)
    place = fact.place.rpartition("/")[2] if fact.kind == "file" else fact.place
    place = _PART_OF_PLACE.sub(lambda part: part[1] or ".".join(map(redaction.value, part[0].split("."))), place)
    return redaction.fact(fact._replace(place=place))


def _steps_of(run: Rerun, redaction: Redaction) -> list[str]:
    timeline = copy(run.timeline)  # the redaction works in place, and later verdicts need the original
    numbers = {call.message: number for number, call in reversed(list(enumerate(timeline.executions, 1)))}
    shown = {call: replace(call, payload=f"#{numbers[call.message]}") for call in timeline.executions}
    timeline.executions = list(shown.values())
    timeline.steps = [replace(step, execution=step.execution and shown[step.execution]) for step in timeline.steps]
    for step in timeline.steps:
        if step.kind == RETURN and step.description.startswith("returns"):
            step.description = "returns"
        elif step.kind == EVENT:
            step.description = step.description.partition(": ")[0]
    redaction.apply_to(timeline)
    return all_steps(timeline)
