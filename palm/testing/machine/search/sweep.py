"""Tries the planner's faults at each operation that a machine's random examples have reached.

A random fault seldom hits one step of a call that takes effect only once, such as the payment of an order. So the sweep
takes the fewest calls that lead to each path through a function, and runs them without faults, to learn its steps. That
run is a probe. It then runs the calls again with each fault.

The shortest way to a sale has all seats free, and no race there can oversell. So the sweep also takes the calls up to
each one that has caused a refusal, and lets the two calls race. Last come the races that the model has proposed,
and for a model with a clock, the runs around each expiry.

docs/internals/searches.md defines the terms.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from itertools import takewhile
from math import inf
from typing import Any, NamedTuple

from palm.search.faults import PLANNED_FAULTS
from palm.search.planner import aim_of
from palm.sim.places import FunctionPlace, describe_places, function_place_of, is_lasting_write
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import pinned
from palm.testing.machine.history import Call, key_of
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.search.conflicts import ConflictFinder
from palm.testing.machine.search.expiries import ExpirySweep
from palm.testing.machine.search.fault_plans import (
    FIRST_KILL,
    KNOWN_WRITE,
    LASTING_WRITE,
    FaultPlanner,
    PlannedFault,
    with_distinct_ids,
)
from palm.testing.machine.search.paths import (
    MAX_CALLS_BEFORE_A_RACE,
    CallSequence,
    Path,
    cause_of_refusal,
    is_write,
    needs_overlap,
    path_of_last,
    paths_in,
    writes_of,
)
from palm.testing.machine.search.samples import NoIdsLeft, Samples
from palm.testing.machine.search.steps import Failure, Machine, Outcome, Replay, Step, payloads_in
from palm.testing.machine.tally import plural

FAULT_KINDS = frozenset({*PLANNED_FAULTS, "pause"})
FULL_EXAMPLES = 100
"""Hypothesis's default. With a lower `max_examples`, the sweep has a limit."""
RUNS_PER_EXAMPLE, EXPIRY_RUNS_PER_EXAMPLE = 3, 2
EXAMPLES_PER_RACE_RUN = 3
"""The races that the model proposes have their own runs, so that they displace no other fault."""
MAX_ATTEMPTS = 3
"""How many sequences are probed for one part of a path. It may be one that only a fault or a race can reach."""


class _Route(NamedTuple):
    """A path. A bug may need the state after the shortest sequence, but the probe may need one without an overlap."""

    path: Path
    needs_overlap: bool


class _Refusal(NamedTuple):
    """A call of `cause` has led to the refusal of a call of `refused`."""

    cause: str
    refused: str
    text: str
    has_same_payload: bool


_Goal = _Route | _Refusal


class Sweep:
    """The sweep of one machine.

    Attributes:
        tried: The number of runs whose fault has been injected.
        raced: The number of the model's races that have had all their delays.
    """

    def __init__(self, machine: Machine, samples: Mapping[str, Samples], replay: Replay, max_examples: int) -> None:
        self.tried = self.raced = 0
        self._replay = replay
        self._samples = samples
        self._budget = max_examples if max_examples < FULL_EXAMPLES else inf
        self._max_runs = RUNS_PER_EXAMPLE * self._budget
        self._definition = Definition(machine)
        self._planner = FaultPlanner(machine, samples)
        self._conflicts = ConflictFinder(machine, self._planner)
        self._kinds = machine._palm_step_fault_kinds()
        clock = self._definition.clock
        self._expiries = clock and ExpirySweep(clock, machine, self._planner, self._run)
        self._runs = self._undecided = self._missed = 0
        self._sequences: dict[_Goal, CallSequence] = {}
        """The shortest sequence for each goal that is still to be probed."""
        self._attempts = Counter[Hashable]()
        """How often each refusal and each part of a path has been probed. One that was reached has the maximum."""
        self._probes: dict[str, Passed | None] = {}
        self._queue: dict[Hashable, PlannedFault] = {}
        self._done = set[Hashable]()
        """The keys and the steps of the runs so far."""
        self._writes: dict[FunctionPlace, bool] = {}
        """The places of all writes in the examples, each with whether one was lasting."""
        self._hit = set[FunctionPlace]()
        self._limit_text = ""
        self._races: list[CallSequence] = []
        self._are_races_left = False

    @property
    def planned(self) -> int:
        return self.tried + self._missed + len(self._queue)

    def learn(self, steps: list[Step], example: Passed) -> None:
        """Note the paths, states and payloads of a random example."""
        payloads, paths = payloads_in(steps), list(paths_in(example.history, example.model))
        self._planner.learn(payloads, example.history)
        self._learn_sequences(example, paths, payloads)
        if "delay" in self._kinds:
            self._conflicts.learn(paths, payloads, self._writers_in(example))

    def run(self) -> Failure | None:
        """Try the faults, the races and the expiries, until one fails or no runs are left."""
        failure = self._try_faults() or self._try_races()
        if failure is None and self._expiries is not None:
            return self._expiries.run(EXPIRY_RUNS_PER_EXAMPLE * self._budget)
        return failure

    def summary(self) -> str:
        parts = [f"the sweep tried {self.tried:,} of {plural(self.planned, 'fault')}"]
        if self._hit:
            parts[0] += f" at {plural(len(self._hit), 'place')}"
        elif not self.planned and not self._writes:
            parts[0] += ", because no function made a write or a request that the simulator can see"
        parts += filter(None, [self._limit_text, self._describe_missed_places()])
        if self._missed:
            parts.append(f"{self._missed:,} of its faults could not be injected, or were rejected by `assume`")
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

    def _try_faults(self) -> Failure | None:
        while self._runs < self._max_runs and (self._sequences or self._queue):
            goal = min(self._sequences, key=self._priority_of, default=None)
            fault = min(self._queue.values(), key=lambda fault: fault.rank, default=None)
            if fault is not None and (goal is None or fault.rank <= self._rank_of(goal)):
                failure = self._try_fault(self._queue.pop(fault.key))
            else:
                assert goal is not None, "there is a goal or a fault"
                failure = self._probe_goal(goal)
            if failure is not None:
                return failure
        if self._queue or self._sequences:
            paths = f" and {plural(len(self._sequences), 'path')}" if self._sequences else ""
            self._limit_text = (
                f"its limit of {self._max_runs:,} runs, of which {len(self._probes):,} only looked for paths, left out "
                f"{plural(len(self._queue), 'fault')}{paths}, so raise max_examples"
            )
        return None

    def _rank_of(self, goal: _Goal) -> float:
        """Return the rank of a goal's probe among those of the faults."""
        if isinstance(goal, _Route) and any(one.write.place not in self._planner.places for one in goal.path.writes):
            return FIRST_KILL + 2
        is_early = 2 * self._runs < self._max_runs  # a server with very many paths must still get faults
        return LASTING_WRITE - 1 if is_early else KNOWN_WRITE

    def _priority_of(self, goal: _Goal) -> tuple[object, ...]:
        path = goal.path if isinstance(goal, _Route) else None
        only_reads = path is not None and not path.writes
        return self._rank_of(goal), not (path and path.changes_model), only_reads, self._sequences[goal].cost

    def _describe_missed_places(self) -> str:
        if self._limit_text:
            missed = _describe_others([place for place, is_lasting in self._writes.items() if is_lasting], self._hit)
            return missed and f"no {'kill' if 'kill' in self._kinds else 'fault'} was tried after {missed}"
        if self._sequences:  # a failure has ended the sweep
            return ""
        missed = _describe_others(self._writes, self._planner.places)
        reason = "which wrote only after a race, a fault or a long wait"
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
        self._note_writes(example)
        model, writers, clock = example.model, self._writers_in(example), self._definition.clock
        for path, calls in paths:
            last = calls[-1]
            if self._has_own_outcome(last) and self._is_open(path.parts):
                route = _Route(path, needs_overlap(calls, example.history, model))
                self._offer(route, CallSequence(calls, model, payloads, clock=clock))
            is_refused = path.function in writers and not path.changes_model and last.error is None
            if not (is_refused and "delay" in self._kinds and len(calls) <= MAX_CALLS_BEFORE_A_RACE):
                continue
            if cause := cause_of_refusal(calls, model):
                has_same_payload = key_of(cause[-1].payload) == key_of(last.payload)
                refusal = _Refusal(cause[-1].function.name, path.function, path.refusal, has_same_payload)
                self._offer(refusal, CallSequence(cause, model, payloads, (last,), clock=clock))

    def _note_writes(self, example: Passed) -> None:
        """Tasks and threads count only before the first fault. Later, their writes include those of `on_start`."""
        began_ns = example.history[0].called_ns if example.history else inf
        undisturbed = takewhile(lambda step: not step.is_fault, example.timeline.steps)
        steps = [step for step in undisturbed if step.at_ns >= began_ns and step.instance in example.instances]
        writes = [step for step in steps if step.is_in_background and step.source and is_write(step)]
        for step in [*(step for call in example.history for step in writes_of(call)), *writes]:
            if step.is_done:
                place = function_place_of(step)
                self._writes[place] = self._writes.get(place, False) or is_lasting_write(step)

    def _is_open(self, parts: Iterable[Hashable]) -> bool:
        return any(self._attempts[part] < MAX_ATTEMPTS for part in parts)

    def _offer(self, goal: _Goal, sequence: CallSequence) -> None:
        is_wanted = not self._attempts[goal] and sequence.is_better_than(self._sequences.get(goal))
        if is_wanted and self._planner.can_follow(sequence):
            self._sequences[goal] = sequence

    def _probe_goal(self, goal: _Goal) -> Failure | None:
        whole, parts = self._sequences[goal], _parts_of(goal)
        self._attempts[goal] = 1
        # The server may need calls that the model does not.
        for sequence in [whole.shortened(), whole] if isinstance(goal, _Route) else [whole.shortened()]:
            if self._runs >= self._max_runs:
                return None
            faults = self._plan_faults(sequence) if self._is_open(parts) else []
            if isinstance(faults, Failure):
                return faults
            self._enqueue(faults)
        self._attempts.update(parts)
        del self._sequences[goal]
        self._sequences = {goal: one for goal, one in self._sequences.items() if self._is_open(_parts_of(goal))}
        return None

    def _enqueue(self, faults: Iterable[PlannedFault]) -> None:
        for fault in (fault for fault in faults if fault.key not in self._done):
            queued = self._queue.setdefault(fault.key, fault)
            if fault.preference > queued.preference:
                self._queue[fault.key] = fault._replace(rank=min(fault.rank, queued.rank))

    def _plan_faults(self, sequence: CallSequence) -> list[PlannedFault] | Failure:
        """Probe a sequence, and return the runs for the path that it has taken."""
        if (key := sequence.key) not in self._probes:
            outcome = self._run(self._planner.probe(sequence))
            if isinstance(outcome, Failure):
                return outcome
            self._probes[key] = outcome
            if outcome is not None:  # its final calls concern the same data, and so get one step further
                self._learn_sequences(outcome, list(paths_in(outcome.history, outcome.model)), sequence.payloads)
        if (probe := self._probes[key]) is None or (probed := self._as_probed(sequence, probe)) is None:
            return []
        path, now_s = path_of_last(probed), probe.steps_ended_s
        if self._expiries is not None and (path.writes or path.changes_model):
            self._expiries.learn(probed)
        if sequence.rivals:
            [rival] = sequence.rivals
            planned = 1, rival.function.name, pinned(rival, sequence.calls[:-1]), None
            return [fault._replace(sequence=sequence) for fault in self._planner.races(probed, planned, probe)]
        self._attempts.update(dict.fromkeys(path.parts, MAX_ATTEMPTS))
        if self._runs < self._max_runs and (wait_s := self._planner.background_s(probe)):
            longer = self._run(self._planner.probe(sequence, wait_s))
            if isinstance(longer, Failure):
                return longer
            if longer is not None and (with_tasks := self._as_probed(sequence, longer)):
                probe, probed = longer, with_tasks
        return [fault._replace(sequence=sequence) for fault in self._planner.faults(probed, path, probe, now_s)]

    def _as_probed(self, sequence: CallSequence, probe: Passed) -> CallSequence | None:
        calls = [call for call in probe.history if not call.is_closing]
        is_complete = len(calls) >= len(sequence.calls) and self._has_own_outcome(calls[-1])
        return sequence._replace(calls=calls, model=probe.model) if is_complete else None

    def _try_fault(self, fault: PlannedFault) -> Failure | None:
        self._done.add(fault.key)
        if repr(fault.steps) in self._done:
            return None
        outcome = self._run_fault(fault)
        if isinstance(outcome, Passed) and not _has_landed(fault, outcome) and self._runs + 1 < self._max_runs:
            # The probe has left something behind, such as a library's cache, so that later runs have other steps.
            del self._probes[fault.sequence.key]
            faults = self._plan_faults(fault.sequence)
            if isinstance(faults, Failure):
                return faults
            self._queue |= {other.key: other for other in faults if other.key in self._queue}
            if again := next((other for other in faults if other.key == fault.key), None):
                outcome = self._run_fault(again)
        if isinstance(outcome, Failure) or (outcome is not None and _has_landed(fault, outcome)):
            self.tried += 1
            self._hit.add(fault.aim.place)
        else:
            self._missed += 1
        return outcome if isinstance(outcome, Failure) else None

    def _run_fault(self, fault: PlannedFault) -> Outcome:
        self._done.add(repr(fault.steps))
        outcome = self._run(fault.steps)
        if not isinstance(outcome, Passed):
            return outcome
        self._undecided += outcome.undecided is not None
        has_raised = not all(map(self._has_own_outcome, outcome.history))
        further = self._run(fault.if_raised) if fault.if_raised and has_raised and self._runs < self._max_runs else None
        return further if isinstance(further, Failure) else outcome

    def _try_races(self) -> Failure | None:
        self._max_runs = self._runs + self._budget / EXAMPLES_PER_RACE_RUN
        self._races = self._conflicts.races()
        for race in self._races:
            if self._runs + 1 > self._max_runs:
                self._are_races_left = True
                return None
            delays = self._plan_faults(race.shortened())
            if isinstance(delays, Failure):
                return delays
            for delay in (delay for delay in delays if repr(delay.steps) not in self._done):
                if self._runs + 1 > self._max_runs:
                    self._are_races_left = True
                    return None
                if isinstance(outcome := self._run_fault(delay), Failure):
                    self.raced += 1
                    return outcome
            self.raced += bool(delays)
        return None


def _parts_of(goal: _Goal) -> Iterable[Hashable]:
    return goal.path.parts if isinstance(goal, _Route) else [(goal,)]


def _has_landed(fault: PlannedFault, outcome: Passed) -> bool:
    return any(aim_of(fault.aim.fault, step) == fault.aim for step in outcome.hit)


def _describe_others(places: Iterable[FunctionPlace], covered: Iterable[FunctionPlace]) -> str:
    """A summary names no command, so it must not name the lines of one that has had its faults."""
    lines = {(function, place.callers) for function, place in covered}
    return describe_places((function, place) for function, place in places if (function, place.callers) not in lines)
