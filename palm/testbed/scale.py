"""Scales a scenario down, with fewer messages and a shorter fault script, so that it runs on real processes in seconds.

Scaling does not change message rates, lease durations, service times or the scenario's expectations. Scaling can make a
fault shorter than the duration of a lease. The fault then no longer makes the lease expire, so a scenario that expects
the expiry fails.
"""

from __future__ import annotations

from dataclasses import replace

from palm.errors import ScenarioError
from palm.scenario.actions import Action
from palm.scenario.expectations import ExpectedResults
from palm.scenario.run.chaos import with_chaos
from palm.scenario.scenario import Scenario, load
from palm.scenario.script import After, At, Trigger, When


def load_scaled(file: str, scale: float, seed: int) -> Scenario:
    """Load a scenario, generate its random faults from `seed`, and scale it by `scale`.

    The result is deterministic, so all processes of a test run get the same scenario.
    """
    return scaled(expand_chaos(load(file), seed), scale)


def expand_chaos(scenario: Scenario, seed: int) -> Scenario:
    """Return the scenario with its `chaos` section (random faults) replaced by the concrete faults that the section
    generates for this seed.
    """
    return replace(with_chaos(scenario, seed)[0], chaos=None)


def scaled(scenario: Scenario, factor: float) -> Scenario:
    """Return a copy of the scenario that is scaled by `factor`. The factor multiplies the number of messages, and the
    times, counts and durations in the fault script.

    Raises ScenarioError if the scenario lists the expected result of every message, because such a list cannot be
    scaled.
    """
    if factor == 1:
        return scenario
    expect = scenario.expect
    if any(isinstance(check, ExpectedResults) for check in [*expect.always, *expect.eventually, *expect.finally_]):
        raise ScenarioError(
            f"{scenario.name}: a scenario that lists every expected result cannot be scaled: run it without --scale"
        )
    return replace(
        scenario,
        load=tuple(
            replace(job, messages=replace(job.messages, count=max(1, round(job.messages.count * factor))))
            for job in scenario.load
        ),
        script=tuple(
            replace(step, trigger=_scale_trigger(step.trigger, factor), action=_scale_action(step.action, factor))
            for step in scenario.script
        ),
    )


def _scale_trigger(trigger: Trigger, factor: float) -> Trigger:
    match trigger:
        case At(at_ns=at_ns):
            return replace(trigger, at_ns=round(at_ns * factor))
        case After(plus_ns=plus_ns):
            return replace(trigger, plus_ns=round(plus_ns * factor))
        case When(nth=nth):
            return replace(trigger, nth=max(1, round(nth * factor)))


def _scale_action(action: Action, factor: float) -> Action:
    duration = getattr(action, "for_ns", None)
    return action if duration is None else replace(action, for_ns=round(duration * factor))
