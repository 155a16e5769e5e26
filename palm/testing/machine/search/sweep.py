"""Tries a fault at each commit and send that a machine's random examples have reached.

A random fault seldom hits one step of a call that takes effect only once, such as the payment of an order. So the sweep
takes the fewest calls that lead to each path through a function, and runs them without faults, to learn the positions
of the writes. That run is a probe. It then runs the calls again with each fault.

The shortest way to a sale has all seats free, and no race there can oversell. So the sweep also takes the calls up to
each one that has caused a refusal, and lets the two calls race. Last come the races that the model has proposed,
and for a model with a clock, the runs around each expiry.

docs/internals/searches.md defines the terms.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, NamedTuple

from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import pinned
from palm.testing.machine.history import Call, key_of
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.search.conflicts import ConflictFinder
from palm.testing.machine.search.coverage import PlaceCoverage
from palm.testing.machine.search.expiries import ExpirySweep
from palm.testing.machine.search.fault_plans import (
    KILL,
    KNOWN_WRITE,
    SECOND_ROUND,
    FaultPlanner,
    PlannedFault,
    with_distinct_ids,
)
from palm.testing.machine.search.paths import (
    MAX_CALLS_BEFORE_A_RACE,
    CallSequence,
    Path,
    cause_of_refusal,
    needs_overlap,
    paths_in,
    writes_beside_calls,
    writes_of,
)
from palm.testing.machine.search.samples import NoIdsLeft, Samples
from palm.testing.machine.search.steps import Failure, Machine, Outcome, Replay, Step, payloads_in
from palm.testing.machine.tally import first_fault_ns, plural

FAULT_KINDS = frozenset({"kill", "pause", "delay"})
RUNS_PER_EXAMPLE = 2
EXAMPLES_PER_RACE_RUN = 3
"""The races that the model proposes have their own runs, so that they displace no other fault."""


class _Refusal(NamedTuple):
    """A call of `cause` has led to the refusal of a call of `refused`."""

    cause: str
    refused: str
    text: str
    has_same_payload: bool


_Goal = Path | _Refusal


class Sweep:
    """The sweep of one machine.

    Attributes:
        planned: The number of faults that the probes have found a write for.
        tried: The number of those that have been injected.
        raced: The number of the model's races that have had all their delays.
    """

    def __init__(self, machine: Machine, samples: Mapping[str, Samples], replay: Replay) -> None:
        self.planned = self.tried = self.raced = 0
        self._replay = replay
        self._samples = samples
        self._definition = Definition(machine)
        self._planner = FaultPlanner(machine, samples)
        self._conflicts = ConflictFinder(machine, self._planner)
        self._kinds = machine._palm_step_fault_kinds()
        clock = self._definition.clock
        self._expiries = clock and ExpirySweep(clock, machine, self._planner, self._run)
        self._examples = self._runs = self._undecided = 0
        self._sequences: dict[_Goal, CallSequence] = {}
        """The shortest sequence for each goal that has not been probed yet."""
        self._done = set[_Goal]()
        self._probes: dict[str, Passed | None] = {}
        self._reached = set[Path]()
        self._raced_repeats: list[list[str]] = []
        """The functions in each sequence that has got its faults, and whose last call takes effect only once."""
        self._queue: list[PlannedFault] = []
        self._tried_steps = set[str]()
        self._coverage = PlaceCoverage()
        self._limit_text = ""
        self._races: list[CallSequence] = []
        self._are_races_left = False

    def learn(self, steps: list[Step], example: Passed) -> None:
        """Note the paths, states and payloads of a random example."""
        self._examples += 1
        payloads, paths = payloads_in(steps), list(paths_in(example.history, example.model))
        self._planner.learn(payloads)
        self._learn_sequences(example, paths, payloads)
        if "delay" in self._kinds:
            self._conflicts.learn(paths, payloads, self._writers_in(example))

    def run(self) -> Failure | None:
        """Try the faults, the races and the expiries, until one fails or no runs are left."""
        failure = self._try_faults() or self._try_races()
        if failure is None and self._expiries is not None:
            return self._expiries.run(self._max_runs)
        return failure

    def summary(self) -> str:
        parts = [f"the sweep tried {self.tried:,} of {plural(self.planned, 'fault')} at commits and sends"]
        if not self._coverage.lasting:
            parts[0] += ", because no function made any that the simulator can see"
        parts += filter(None, [self._limit_text, self._describe_missed_places()])
        if missed := self.planned - self.tried - len(self._queue):
            parts.append(f"{missed:,} of its faults could not be injected, or were rejected by `assume`")
        if self._races:
            parts.append(f"it also tried {self.raced:,} of {plural(len(self._races), 'race')} that the model proposed")
        if self._are_races_left:
            parts[-1] += ", and a higher max_examples would try more"
        if self._expiries is not None:
            parts.append(self._expiries.summary())
        if undecided := self._undecided + (self._expiries.undecided if self._expiries else 0):
            parts.append(f"the model could not decide {undecided:,} of its histories")
        if names := ", ".join(sorted(self._planner.without_rival)):
            parts.append(f"some delays lacked a call of {names}, whose payloads cannot be mixed between examples")
        return "; ".join(parts)

    @property
    def _max_runs(self) -> int:
        return RUNS_PER_EXAMPLE * self._examples

    def _try_faults(self) -> Failure | None:
        while self._runs < self._max_runs and (self._sequences or self._queue):
            goal = min(self._sequences, key=self._priority_of, default=None)
            if goal is not None and (not self._queue or self._rank_of(goal) < self._queue[0].rank):
                failure = self._probe_goal(goal)
            else:
                failure = self._try_next_fault()
            if failure is not None:
                return failure
        if self._queue or self._sequences:
            self._limit_text = self._describe_limit()
        return None

    def _rank_of(self, goal: _Goal) -> float:
        """Return the rank of a goal's probe among those of the faults."""
        if isinstance(goal, _Refusal) or goal == goal.outline:
            is_early = 2 * self._runs < self._max_runs  # a server with very many paths must still get faults
            return KILL - 1 if is_early else SECOND_ROUND - 1
        has_new_place = not goal.places <= {place for _, place in self._planner.places}
        return SECOND_ROUND + 0.5 + (KILL if has_new_place else KNOWN_WRITE)

    def _priority_of(self, goal: _Goal) -> tuple[object, ...]:
        return self._rank_of(goal), not (isinstance(goal, Path) and goal.changes_model), self._sequences[goal].cost

    def _describe_limit(self) -> str:
        goals = {goal.outline if isinstance(goal, Path) else goal for goal in self._sequences}
        paths = f" and {plural(len(goals), 'path')}" if goals else ""
        return (
            f"its limit of {self._max_runs:,} runs, of which {len(self._probes):,} only looked for paths, left out "
            f"{plural(len(self._queue), 'fault')}{paths}, so raise max_examples"
        )

    def _describe_missed_places(self) -> str:
        if self._limit_text:
            missed = self._coverage.describe_untried()
            return missed and f"no {'kill' if 'kill' in self._kinds else 'fault'} was tried after {missed}"
        if self._sequences:  # a failure has ended the sweep
            return ""
        missed = self._coverage.describe_unreached(self._planner.places)
        reason = "which wrote only after a race, a fault, a wait or the function's return, or in the background"
        fault = "fault" if self._expiries is None else "kill"  # a sweeper's writes have been delayed
        return missed and f"it had no {fault} for {missed}, {reason}"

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

    def _writers_in(self, example: Passed) -> set[str]:
        return set(filter(example.model.has_written, self._samples))

    def _learn_sequences(
        self, example: Passed, paths: list[tuple[Path, list[Call]]], payloads: list[tuple[str, Any]]
    ) -> None:
        self._coverage.add_writes(step for call in example.history for step in writes_of(call))
        self._coverage.add_writes(writes_beside_calls(example.history, example.timeline))
        model, writers, clock = example.model, self._writers_in(example), self._definition.clock
        for path, calls in paths:
            last = calls[-1]
            expires_in_memory = clock is not None and path.changes_model and not self._coverage.lasting
            if (path.places or expires_in_memory) and self._has_own_outcome(last):
                self._offer_path(path, CallSequence(calls, model, payloads, clock=clock), example)
            is_refused = path.function in writers and not path.changes_model and last.error is None
            if not (is_refused and "delay" in self._kinds and len(calls) <= MAX_CALLS_BEFORE_A_RACE):
                continue
            if cause := cause_of_refusal(calls, model):
                has_same_payload = key_of(cause[-1].payload) == key_of(last.payload)
                refusal = _Refusal(cause[-1].function.name, path.function, path.refusal, has_same_payload)
                self._offer(refusal, CallSequence(cause, model, payloads, (last,), clock=clock))

    def _offer_path(self, path: Path, sequence: CallSequence, example: Passed) -> None:
        """The first round tries the shortest sequence, whose state a bug may need. The second tries the surest."""
        if path.stacks:
            self._offer(path.outline, sequence)
        if path not in self._done and not any(map(self._planner.is_unrepeatable_final_call, sequence.calls)):
            is_doubtful = needs_overlap(sequence.calls, example.history, example.model)
            self._offer(path, sequence._replace(is_doubtful=is_doubtful))

    def _offer(self, goal: _Goal, sequence: CallSequence) -> None:
        is_wanted = goal not in self._done and sequence.is_better_than(self._sequences.get(goal))
        if is_wanted and self._planner.can_follow(sequence):
            self._sequences[goal] = sequence

    def _probe_goal(self, goal: _Goal) -> Failure | None:
        whole = self._sequences[goal]
        short = whole.shortened()
        if isinstance(goal, Path):
            sequences = [short, whole]  # the server may need calls that the model does not
        elif goal.has_same_payload and _functions_in(short) in self._raced_repeats:
            sequences = []  # that path already has this race
        else:
            sequences = [short]
        for sequence in sequences:
            if goal in self._done or self._runs == self._max_runs:
                return None
            is_new = sequence.key not in self._probes
            probe = self._probe(sequence)
            if isinstance(probe, Failure):
                return probe
            if probe is not None and is_new:  # its final calls concern the same data, and so get one step further
                self._learn_sequences(probe, list(paths_in(probe.history, probe.model)), sequence.payloads)
            faults = self._plan_faults(sequence, probe)
            self.planned += len(faults)
            self._queue = sorted(self._queue + faults, key=lambda fault: fault.rank)
        for other in [other for other, sequence in self._sequences.items() if sequence.calls is whole.calls]:
            if isinstance(other, Path):  # its probes would be the same
                self._finish(other)
        self._finish(goal)
        return None

    def _finish(self, goal: _Goal) -> None:
        self._done.add(goal)
        self._sequences.pop(goal, None)

    def _probe(self, sequence: CallSequence) -> Outcome:
        key = sequence.key
        if key not in self._probes:
            outcome = self._run(self._planner.probe(sequence))
            if isinstance(outcome, Failure):
                return outcome
            self._probes[key] = outcome
        return self._probes[key]

    def _plan_faults(self, sequence: CallSequence, probe: Passed | None) -> list[PlannedFault]:
        calls = [] if probe is None else [call for call in probe.history if not call.is_closing]
        if probe is None or len(calls) < len(sequence.calls) or not self._has_own_outcome(calls[-1]):
            return []
        probed = sequence._replace(calls=calls, model=probe.model)
        if self._expiries is not None:
            self._expiries.learn(probed)
        if sequence.rivals:
            [rival] = sequence.rivals
            planned = 1, rival.function.name, pinned(rival, sequence.calls[:-1]), None
            return list(self._planner.races(probed, planned, probe.steps_ended_s))
        *_, (path, _) = paths_in(calls, probe.model)  # the original path may have needed a race or a fault
        if path in self._reached:
            return []
        has_new_outline = path.outline not in self._reached
        self._reached.update([path, path.outline])
        after = probe.model.state_after(probe.model.start, *calls)
        is_once_only = path.changes_model and probe.model.state_after(after, calls[-1].without_answer) == after
        if has_new_outline and is_once_only:
            self._raced_repeats.append(_functions_in(sequence))
        self._finish(path)
        self._finish(path.outline)
        return list(self._planner.faults(probed, probe.steps_ended_s, has_new_outline=has_new_outline))

    def _try_next_fault(self) -> Failure | None:
        fault = self._queue.pop(0)
        self._tried_steps.add(repr(fault.steps))
        outcome = self._run(fault.steps)
        if isinstance(outcome, Failure) or (outcome is not None and first_fault_ns(outcome.timeline) < inf):
            self.tried += 1
            self._coverage.tried.update(filter(None, [fault.place]))
            self._undecided += isinstance(outcome, Passed) and outcome.undecided is not None
        return outcome if isinstance(outcome, Failure) else None

    def _try_races(self) -> Failure | None:
        max_runs = self._runs + self._examples // EXAMPLES_PER_RACE_RUN
        self._races = self._conflicts.races()
        for race in self._races:
            if self._runs >= max_runs:
                self._are_races_left = True
                return None
            short = race.shortened()
            probe = self._probe(short)
            if isinstance(probe, Failure):
                return probe
            delays = self._plan_faults(short, probe)
            for delay in (delay for delay in delays if repr(delay.steps) not in self._tried_steps):
                if self._runs >= max_runs:
                    self._are_races_left = True
                    return None
                self._tried_steps.add(repr(delay.steps))
                if isinstance(outcome := self._run(delay.steps), Failure):
                    self.raced += 1
                    return outcome
                self._undecided += outcome is not None and outcome.undecided is not None
            self.raced += bool(delays)
        return None


def _functions_in(sequence: CallSequence) -> list[str]:
    return [call.function.name for call in sequence.calls]
