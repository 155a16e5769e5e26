"""Tries a fault at each commit and send that a machine's random examples have reached.

A random fault seldom hits one step of a call that takes effect only once, such as the payment of an order. So the sweep
takes the fewest calls that lead to each path through a function, and runs them without faults, to learn the positions
of the writes. That run is a probe. It then runs the calls again with each fault.

The shortest way to a sale has all seats free, and no race there can oversell. So the sweep also takes the calls up to
each one that has caused a refusal, and lets the two calls race.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, NamedTuple

from palm.sim.timeline.explain import location
from palm.sim.user_code.origin import SourceLine
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import pinned
from palm.testing.machine.history import Call, key_of
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.search.fault_plans import FaultPlanner, RankedSteps, with_distinct_ids
from palm.testing.machine.search.paths import Path, CallSequence, cause_of_refusal, paths_in, writes_of
from palm.testing.machine.search.samples import NoIdsLeft, Samples
from palm.testing.machine.search.steps import Failure, Machine, Outcome, Replay, Step, payloads_in
from palm.testing.machine.tally import first_fault_ns, plural

FAULT_KINDS = frozenset({"kill", "pause", "delay"})
RUNS_PER_EXAMPLE = 2
MAX_SHOWN_LINES = 3
MAX_CALLS_TO_A_LIMIT = 25
"""Finding the cause of each refusal in a history takes quadratic time."""


class _Limit(NamedTuple):
    """A call of `function` has caused the refusal of a call of `refused`."""

    function: str
    refused: str
    refusal: str
    has_same_payload: bool


class Sweep:
    """The sweep of one machine.

    Attributes:
        planned: The number of faults that the probes have found a place for.
        tried: The number of those that have been injected.
    """

    def __init__(self, machine: Machine, samples: Mapping[str, Samples], replay: Replay) -> None:
        self.planned = self.tried = 0
        self._replay = replay
        self._samples = samples
        self._definition = Definition(machine)
        self._planner = FaultPlanner(machine, samples)
        self._has_delays = "delay" in machine._palm_step_fault_kinds()
        self._max_runs = self._runs = self._undecided = 0
        self._sequences: dict[Path | _Limit, CallSequence] = {}
        """The shortest sequence to each goal that has not been probed yet."""
        self._done = set[Path | _Limit]()
        self._probes: dict[str, Passed | None] = {}
        self._reached = set[Path]()
        self._raced_repeats: list[list[str]] = []
        """The functions on each sequence that has got its faults, and whose last call takes effect only once."""
        self._queue: list[RankedSteps] = []
        self._seen_lines: dict[tuple[str, SourceLine | None], None] = {}

    def learn(self, steps: list[Step], example: Passed) -> None:
        """Note the paths and payloads of a random example."""
        self._max_runs += RUNS_PER_EXAMPLE
        payloads = payloads_in(steps)
        self._planner.learn(payloads)
        self._learn_sequences(example, payloads)

    def run(self) -> Failure | None:
        """Try the faults until one fails or no runs are left."""
        last_probe = (self._runs + self._max_runs + 1) // 2  # a server with very many paths must still get faults
        while self._runs < self._max_runs and (self._sequences or self._queue):
            should_probe = self._sequences and (self._runs < last_probe or not self._queue)
            failure = self._probe_next_goal() if should_probe else self._try_next_fault()
            if failure is not None:
                return failure
        return None

    def summary(self) -> str:
        parts = [f"the sweep tried {self.tried:,} of {plural(self.planned, 'fault')} at commits and sends"]
        if not self._seen_lines:
            parts[0] += ", because no function made any that the simulator can see"
        if self._runs == self._max_runs and (self._queue or self._sequences):
            paths = f" and {plural(len(self._sequences), 'path')}" if self._sequences else ""
            parts.append(
                f"its limit of {self._max_runs:,} runs, of which {len(self._probes):,} only looked for paths, left out "
                f"{plural(len(self._queue), 'fault')}{paths}, so raise max_examples"
            )
        if missed := self.planned - self.tried - len(self._queue):
            parts.append(f"{missed:,} of its faults could not be injected, or were rejected by `assume`")
        if self._undecided:
            parts.append(f"the model could not decide {self._undecided:,} of its histories")
        if names := ", ".join(sorted(self._planner.without_rival)):
            parts.append(f"some delays lacked a call of {names}, whose payloads cannot be mixed between examples")
        swept = {(function, site.line) for function, site in self._planner.sites}
        lines = [location(line) or function for function, line in self._seen_lines if (function, line) not in swept]
        if (lines := list(dict.fromkeys(lines))) and not self._sequences:
            more = f" and {len(lines) - MAX_SHOWN_LINES} more" if len(lines) > MAX_SHOWN_LINES else ""
            parts.append(
                f"it had no fault for {', '.join(lines[:MAX_SHOWN_LINES])}{more}, which wrote only after a race, a "
                "fault, a wait or the function's return"
            )
        return "; ".join(parts)

    def _run(self, steps: list[Step]) -> Outcome:
        self._runs += 1
        try:
            steps = with_distinct_ids(steps, self._samples)
        except NoIdsLeft:
            return None
        return self._replay(steps)

    def _has_own_outcome(self, call: Call) -> bool:
        """Whether the call has an answer, or an exception that needs no fault."""
        return call.error is None or self._definition.allows_error(call)

    def _learn_sequences(self, example: Passed, payloads: list[tuple[str, Any]]) -> None:
        for call in example.history:
            lasting = [step for step in writes_of(call) if step.is_done and not step.is_uncommitted]
            self._seen_lines.update({(call.function.name, step.source): None for step in lasting})
        writers = set(filter(example.model.has_written, self._samples))
        for path, calls in paths_in(example.history, example.model):
            last = calls[-1]
            if path.sites and self._has_own_outcome(last):
                self._offer(path, CallSequence(calls, example.model, payloads))
            is_refused = path.function in writers and not path.changes_model and last.error is None
            if not (is_refused and self._has_delays and len(calls) <= MAX_CALLS_TO_A_LIMIT):
                continue
            if cause := cause_of_refusal(calls, example.model):
                has_same_payload = key_of(cause[-1].payload) == key_of(last.payload)
                limit = _Limit(cause[-1].function.name, path.function, path.refusal, has_same_payload)
                self._offer(limit, CallSequence(cause, example.model, payloads, (last,)))

    def _offer(self, goal: Path | _Limit, sequence: CallSequence) -> None:
        is_wanted = goal not in self._done and sequence.is_better_than(self._sequences.get(goal))
        if is_wanted and self._planner.can_follow(sequence):
            self._sequences[goal] = sequence

    def _probe_next_goal(self) -> Failure | None:
        def priority(goal: Path | _Limit) -> tuple[object, ...]:
            return not (isinstance(goal, Path) and goal.changes_model), self._sequences[goal].cost

        goal = min(self._sequences, key=priority)
        whole = self._sequences[goal]
        short = whole.shortened()
        if isinstance(goal, Path):
            sequences = [short, whole]  # the server may need calls that the model does not
        elif goal.has_same_payload and _functions_on(short) in self._raced_repeats:
            sequences = []  # that path already has this race
        else:
            sequences = [short]
        for sequence in sequences:
            if goal in self._done or self._runs == self._max_runs:
                return None
            if failure := self._probe(sequence):
                return failure
        self._finish(goal)
        return None

    def _finish(self, goal: Path | _Limit) -> None:
        self._done.add(goal)
        self._sequences.pop(goal, None)

    def _probe(self, sequence: CallSequence) -> Failure | None:
        key = repr(sequence.planned)
        if key not in self._probes:
            outcome = self._run(self._planner.probe(sequence))
            if isinstance(outcome, Failure):
                return outcome
            self._probes[key] = outcome
            if outcome is not None:  # its final calls concern the same data, and so get one step further
                self._learn_sequences(outcome, sequence.payloads)
        if probe := self._probes[key]:
            faults = self._plan_faults(sequence, probe)
            self.planned += len(faults)
            self._queue = sorted(self._queue + faults, key=lambda fault: fault[0])
        return None

    def _plan_faults(self, sequence: CallSequence, probe: Passed) -> list[RankedSteps]:
        calls = [call for call in probe.history if not call.is_closing]
        if len(calls) < len(sequence.calls) or not self._has_own_outcome(calls[-1]):
            return []
        probed = sequence._replace(calls=calls, model=probe.model)
        if sequence.refused:
            [refused] = sequence.refused
            rival = 1, refused.function.name, pinned(refused, sequence.calls[:-1]), None
            return list(self._planner.races(probed, rival, probe.steps_ended_s))
        *_, (path, _) = paths_in(calls, probe.model)  # the original path may have needed a race or a fault
        if path in self._reached:
            return []
        self._reached.add(path)
        after = probe.model.state_after(probe.model.start, *calls)
        if path.changes_model and probe.model.state_after(after, calls[-1].without_answer) == after:
            self._raced_repeats.append(_functions_on(sequence))
        self._finish(path)
        return list(self._planner.faults(probed, probe.steps_ended_s))

    def _try_next_fault(self) -> Failure | None:
        _, steps = self._queue.pop(0)
        outcome = self._run(steps)
        if isinstance(outcome, Failure):
            self.tried += 1
            return outcome
        if outcome is not None and first_fault_ns(outcome.timeline) < inf:
            self.tried += 1
            self._undecided += outcome.undecided is not None
        return None


def _functions_on(sequence: CallSequence) -> list[str]:
    return [call.function.name for call in sequence.calls]
