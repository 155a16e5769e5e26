"""Counts what a machine's examples have tested, so that pytest's summary shows how much a pass is worth."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from math import inf

from palm.sim.timeline.model import Execution, Step, Timeline


@dataclass(slots=True)
class Tally:
    """The totals of one `PalmMachine`'s passing examples.

    Attributes:
        messages: The messages of jobs.
        failed: Those that ended with an error other than an `ApplicationError`.
        empty: The messages that succeeded without a result.
        interrupted: The runs of a function during which a fault hit its instance.
        results: The results of the route's last stages, and the application errors that were expected.
        errors: How often each other exception was raised.
        has_failed: Whether another example has failed.
    """

    examples: int = 0
    messages: int = 0
    failed: int = 0
    empty: int = 0
    interrupted: int = 0
    results: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    has_failed: bool = False


def first_fault_ns(timeline: Timeline) -> float:
    """Return the time of the first fault, whichever rule injected it, or infinity."""
    return next((step.at_ns for step in timeline.steps if step.is_fault), inf)


def count_interrupted(timeline: Timeline) -> int:
    faults = [step for step in timeline.steps if step.is_fault]
    return sum(any(_interrupts(fault, execution) for fault in faults) for execution in timeline.executions)


def _interrupts(fault: Step, execution: Execution) -> bool:
    if fault.execution is execution or execution.outcome == "killed":
        return True
    stops_instance = fault.execution is None and fault.instance == execution.instance
    return stops_instance and execution.began_ns <= fault.at_ns < (execution.ended_ns or inf)


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"
