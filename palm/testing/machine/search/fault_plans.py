"""Turns a sequence into the runs of the sweep.

The shared planner chooses the faults from the steps of a probe. This module adds the calls that accompany each one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import partial
from math import ceil, inf
from typing import Any, NamedTuple

from palm.runtime.user_code.declarations.options import options_of
from palm.search.faults import PAUSE_MS, SHORT_DELAY_MS
from palm.search.planner import Aim, Planned, aim_of, faults_at, plan_faults
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import FunctionPlace, function_of, function_place_of, is_lasting_write
from palm.sim.timeline.model import RETURN
from palm.sim.timeline.model import Step as TimelineStep
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import is_same_draw
from palm.testing.machine.history import Call, key_of
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.palm_machine import is_built_in
from palm.testing.machine.planned_calls import PlannedCall
from palm.testing.machine.search.paths import CallSequence, Path, contexts_of, writes_of
from palm.testing.machine.search.related_calls import RelatedCalls
from palm.testing.machine.search.samples import MAX_CHARACTERS, Samples, uuids_in
from palm.testing.machine.search.steps import WAIT, Machine, Step, payloads_in
from palm.testing.machine.step_faults import StepFault, position_of

DELAY_S, MIN_OVERLAP_S = 4, 2
"""The delay is one that the random examples also have, unless that would leave the other call too little time."""
MAX_BACKGROUND_S = 60
"""How long after the last call a task or a thread can get a fault. A longer wait would let things expire."""
MAX_PAYLOADS = 150
"""How many payloads of a function are remembered as candidates for the related calls."""

# These are added to the planner's ranks. If the limit leaves runs out, those with the highest rank go.
FIRST_KILL, LASTING_WRITE, LATER_CALL, OTHER_OPERATION, KNOWN_WRITE, UNRELATED_RIVAL = -4, 0, 1, 1, 2, 4


class PlannedFault(NamedTuple):
    """One run.

    Attributes:
        key: Is equal for runs that cannot differ. Of those, the one with the highest `preference` is made.
        if_raised: The steps of a further run, which is made only if a call of this one fails.
    """

    rank: float
    aim: Aim
    key: Hashable
    steps: list[Step]
    sequence: CallSequence
    if_raised: list[Step] | None = None
    preference: tuple[bool, ...] = ()


class FaultPlanner:
    """Plans the runs of one machine's sweep.

    Attributes:
        places: The places of the operations that the probes have reached in time for a fault.
        free_payloads: The payloads that fit into any example, by function and by their `key_of`.
        without_rival: The functions that lacked a payload to send during some delay.
    """

    def __init__(self, machine: Machine, samples: Mapping[str, Samples]) -> None:
        self.places = set[FunctionPlace]()
        self.without_rival = set[str]()
        self._known_aims = set[Aim]()
        self._written_kinds = defaultdict[str, set[str]](set)
        self._machine = machine
        self._samples = samples
        self._kinds = machine._palm_step_fault_kinds()
        self._create_call = partial(Definition(machine).unchecked_call, 0)
        self.free_payloads = {name: dict(one.payloads) for name, one in samples.items() if one.can_mix}

    def learn(self, payloads: Sequence[tuple[str, Any]], history: Sequence[Call]) -> None:
        for call in history:
            self._written_kinds[call.function.name].update(step.kind for step in writes_of(call))
        for function, payload in payloads:
            known = self.free_payloads.get(function)
            if known is not None and len(known) < MAX_PAYLOADS and sum(map(len, known)) < MAX_CHARACTERS:
                known.setdefault(key_of(payload), payload)

    def can_follow(self, sequence: CallSequence) -> bool:
        """Whether a sequence repeats only free payloads. The final calls may repeat any to reach several instances."""
        calls = [*sequence.calls, *sequence.rivals]
        # A final call that becomes part of the sequence needs another payload to end with. With several instances, the
        # final calls repeat theirs anyway, but only in a row, and a rival is made before the one that it races.
        cannot_repeat = calls if self._machine.instances == 1 else sequence.rivals
        if not all(self._payloads(call.function.name, sequence) for call in cannot_repeat if call.is_closing):
            return False
        keys = [
            (call.function.name, key_of(call.payload)) for call in calls if call.function.name not in self.free_payloads
        ]
        return len(keys) == len(set(keys))

    def is_unrepeatable_final_call(self, call: Call) -> bool:
        return call.is_closing and call.function.name not in self.free_payloads

    def probe(self, sequence: CallSequence, wait_s: float = 0) -> list[Step]:
        wait = self.overlap(wait_s)[0] if wait_s else []
        return [*steps_of(sequence, self.related_calls(sequence).closing), *wait]

    def background_s(self, probe: Passed) -> float:
        """Return how long the final calls must wait, so that the tasks and threads reach their new places first."""
        ended_ns, closing_ns = probe.steps_ended_s * NANOSECONDS, _closing_ns(probe)
        of_final_calls = {step for call in probe.history if call.is_closing for step, _ in call.moments}
        late = [step for step in probe.timeline.steps if step.at_ns >= closing_ns and step not in of_final_calls]
        waits_s: dict[FunctionPlace, float] = {}
        for step in (step for step in late if step.source and step.instance in probe.instances):
            waits_s.setdefault(function_place_of(step), (step.at_ns - ended_ns) / NANOSECONDS)
        new_s = [wait_s for place, wait_s in waits_s.items() if place not in self.places and wait_s < MAX_BACKGROUND_S]
        return max(new_s) + 1 if new_s else 0

    def faults(self, sequence: CallSequence, path: Path, probe: Passed, now_s: float) -> Iterator[PlannedFault]:
        """Yield the runs for the last call of a probe, whose steps would end at `now_s` if it had no final wait."""
        target, closing_ns = sequence.calls[-1], _closing_ns(probe)
        steps = [step for step in probe.timeline.steps if target.called_ns <= step.at_ns < closing_ns]
        steps = [step for step in steps if step.instance in probe.instances]
        runs = _Runs(self, sequence, probe, now_s)
        contexts, known, killed = contexts_of(target), set(self._known_aims), set(self.places)
        for planned in plan_faults(steps):
            step, aim = planned.step, aim_of("", planned.step)
            self._known_aims.add(aim)
            # A swallowed error shows only if there is something to lose or to misreport.
            preference: tuple[bool, ...] = path.changes_model, path.needs_state
            rank, where = OTHER_OPERATION, _line_of(step)
            if is_lasting_write(step):
                rank = KNOWN_WRITE if aim in known else LASTING_WRITE
                if planned.fault in ("kill", "delay"):
                    where, preference = (contexts.get(step, aim), path.outcome), ()
                elif planned.fault == "lose-reply":  # a repeated write may show only before a limit has been reached
                    where = where, preference
            is_first_kill = planned.fault == "kill" and aim.place not in killed
            killed.update([aim.place] * is_first_kill)
            for number, run in enumerate(self._with_other_calls(planned, runs)):
                if run.aim.fault in self._kinds and (run.aim.fault == "delay" or runs.is_in_tested_server(step)):
                    own_rank = run.rank + (FIRST_KILL if is_first_kill and number == 0 else rank)
                    yield run._replace(rank=own_rank, key=(run.aim.fault, where, run.key), preference=preference)
        self.places.update(map(function_place_of, steps))

    def races(self, sequence: CallSequence, rival: PlannedCall, probe: Passed) -> Iterator[PlannedFault]:
        """Yield only the delays during which this call is made."""
        runs = _Runs(self, sequence, probe, probe.steps_ended_s)
        for planned in plan_faults([step for step in writes_of(sequence.calls[-1]) if step in runs.positions]):
            if planned.fault == "delay" and is_lasting_write(planned.step):
                yield runs.race(planned, rival)._replace(key=(planned.aim, sequence.key, repr(rival)))

    def _with_other_calls(self, planned: Planned, runs: _Runs) -> Iterator[PlannedFault]:
        """Yield the runs of one fault. A delay before a lasting write also stands for a pause there."""
        step, target = planned.step, runs.sequence.calls[-1]
        retry = runs.sequence.planned[-1] if target.function.name in self.free_payloads else None
        if planned.fault == "delay" and is_lasting_write(step):
            for conflicts, rival in runs.rivals:
                yield runs.race(planned, rival, 0 if conflicts else UNRELATED_RIVAL)
            if not runs.rivals:
                yield runs.race(planned, None)
            pause = Planned(faults_at(step, "before")["pause"], "pause", step)
            yield runs.run(pause)
            yield from (runs.run(pause, call, LATER_CALL) for call in runs.successors)
        elif planned.fault == "delay":
            # Nothing has changed since the last lasting write, so only a write of the same kind can make a difference.
            writers = {rival[1]: rival for _, rival in runs.rivals if step.kind in self._written_kinds[rival[1]]}
            if writers and runs.has_begun(step):
                yield from (runs.race(planned, rival) for rival in writers.values())
            else:
                yield runs.race(planned, None)
        elif planned.fault != "kill":
            # A call that has failed stays half done, until its caller tries again.
            may_have_written = runs.has_written(step) or (planned.fault == "lose-reply" and is_lasting_write(step))
            again = runs.run(planned, retry).steps if retry and may_have_written else None
            yield runs.run(planned)._replace(if_raised=again)
        else:
            yield runs.run(planned)
            # So does one that PALM does not run again. That may show only in a read after another write.
            if self._machine.palm_at_most_once or options_of(target.function.signature.receiver).at_most_once:
                yield from [runs.run(planned, retry)] if retry else []
                yield from (
                    runs.run(planned, call, LATER_CALL) for call in runs.successors if repr(call) != repr(retry)
                )

    def overlap(self, due_in_s: float) -> tuple[list[Step], float]:
        """Return the steps that wait until a write is due, and a delay of that write which outlasts them."""
        if due_in_s < 0:
            return [], max(DELAY_S, ceil(MIN_OVERLAP_S - due_in_s))
        step_s = self._machine.step_s
        if is_built_in(self._machine.advance) or not step_s:
            return [("advance", {"seconds": ceil(due_in_s * 10) / 10})], DELAY_S
        return [make_calls()] * ceil(due_in_s / step_s), max(DELAY_S, MIN_OVERLAP_S + step_s)

    def other_calls(
        self, sequence: CallSequence, related: RelatedCalls
    ) -> tuple[list[tuple[bool, PlannedCall]], list[PlannedCall]]:
        """Return the calls to make during the last one, each with whether it conflicts, and those to make after it."""
        rivals, successors = list[tuple[bool, PlannedCall]](), list[PlannedCall]()
        for name in related.closing:
            payloads = self.spare_payloads(name, sequence, related)
            if not payloads and "delay" in self._kinds:
                self.without_rival.add(name)
            rivals += [(conflicts, (1, name, payload, None)) for payload, conflicts in related.rivals(name, payloads)]
            successors += [(0, name, payload, None) for payload in related.successors(name, payloads)]
        return rivals, successors

    def spare_payloads(self, function: str, sequence: CallSequence, related: RelatedCalls) -> list[Any]:
        """Return the payloads that another call can have, beside the sequence and the final calls."""
        payloads = self._payloads(function, sequence)
        if function in self.free_payloads:
            return payloads
        return [payload for payload in payloads if not is_same_draw(payload, related.closing[function])]

    def related_calls(self, sequence: CallSequence) -> RelatedCalls:
        # Each function has a final call, if need be with the payload of the example's own final call.
        final = dict(reversed(sequence.payloads))
        payloads = {name: self._payloads(name, sequence) or [final[name]] for name in self._machine.calls}
        ids = {name: samples.ids for name, samples in self._samples.items()}
        return RelatedCalls(sequence.calls, sequence.model, payloads, ids, self._create_call)

    def _payloads(self, function: str, sequence: CallSequence) -> list[Any]:
        """Return the payloads of a function that the strategies could have generated together with a sequence."""
        own = [payload for name, payload in sequence.payloads if name == function]
        used = [call.generated for call in (*sequence.calls, *sequence.rivals) if call.function.name == function]
        if function in self.free_payloads:
            return [*self.free_payloads[function].values(), *used, *own]
        return [payload for payload in own if not any(is_same_draw(payload, other) for other in used)]


class _Runs:
    """Builds the runs that differ from one probe by a fault and at most one more call.

    Attributes:
        positions: For each step of the last call, the position before it and after it, as a `StepFault` counts them.
    """

    def __init__(self, planner: FaultPlanner, sequence: CallSequence, probe: Passed, now_s: float) -> None:
        related = planner.related_calls(sequence)
        self.sequence = sequence
        self.rivals, self.successors = planner.other_calls(sequence, related)
        self.positions = defaultdict[TimelineStep, dict[str, int]](dict)
        for position, (step, phase) in enumerate(sequence.calls[-1].moments):
            if step.kind == RETURN:  # no fault waits any longer
                break
            self.positions[step][phase] = position
        self._with_fault = partial(steps_of, sequence, related.closing)
        self._planner, self._probe, self._now_s = planner, probe, now_s

    def run(self, planned: Planned, later: PlannedCall | None = None, rank: float = 0) -> PlannedFault:
        fault = self._fault(planned, 0 if planned.fault in ("kill", "refuse") else PAUSE_MS // 1000)
        calls = [later] if later else []
        steps = self._with_fault(fault, *calls)
        if len(fault) > 3:  # the machine does not wait for a task or a thread
            steps = [*self._with_fault(fault), *self._overlap(planned)[0], make_calls(*calls)]
        return PlannedFault(planned.rank + rank, planned.aim, later and (later[1], rank), steps, self.sequence)

    def race(self, planned: Planned, rival: PlannedCall | None, rank: float = 0) -> PlannedFault:
        """An exception is a failure only after a short delay, but a longer one also outlasts short leases."""
        wait, delay_s = self._overlap(planned)
        long, short = (
            [*self._with_fault(self._fault(planned, seconds)), *wait, make_calls(*filter(None, [rival]))]
            for seconds in (delay_s, SHORT_DELAY_MS / 1000)
        )
        alike = [other for _, other in self.rivals if rival and other[1] == rival[1]]
        key = rival and (rival[1], is_lasting_write(planned.step) and any(other is rival for other in alike[1:]))
        return PlannedFault(planned.rank + rank, planned.aim, key, long, self.sequence, if_raised=short)

    def is_in_tested_server(self, step: TimelineStep) -> bool:
        return self._probe.instances[step.instance]

    def has_begun(self, step: TimelineStep) -> bool:
        """Whether a step is not the first of its function. A rival before that is only an earlier call."""
        return step.execution is None or step is not step.execution.effects[0] or step not in self.positions

    def has_written(self, step: TimelineStep) -> bool:
        """Whether the last call has made a lasting write before one of its steps."""
        earlier = (other for other in self.positions if other.index < step.index)
        return step in self.positions and any(map(is_lasting_write, earlier))

    def _overlap(self, planned: Planned) -> tuple[list[Step], float]:
        due_ns = planned.step.at_ns if planned.phase == "before" else planned.step.done_ns
        return self._planner.overlap(due_ns / NANOSECONDS - self._now_s)

    def _fault(self, planned: Planned, seconds: float) -> StepFault:
        step = planned.step
        if (position := self.positions.get(step, {}).get(planned.phase)) is not None:
            return planned.fault, seconds, position
        return planned.fault, seconds, position_of(step, self._probe.timeline.steps), function_of(step)


def with_distinct_ids(steps: list[Step], samples: Mapping[str, Samples]) -> list[Step]:
    """The final calls get their ids last, so that a fault's calls keep those of its probe."""
    if not any(one.ids for one in samples.values()):
        return steps
    used = uuids_in([payload for name, payload in payloads_in(steps) if not samples[name].ids])
    steps = [(rule, dict(arguments)) for rule, arguments in steps]
    for _, arguments in steps:
        if "calls" in arguments:
            arguments["calls"] = [
                (client, name, samples[name].with_unused_ids(payload, used), fault)
                for client, name, payload, fault in arguments["calls"]
            ]
    begin = steps[0][1]
    begin["closing"] = {name: samples[name].with_unused_ids(one, used) for name, one in begin["closing"].items()}
    return steps


def steps_of(
    sequence: CallSequence, closing: dict[str, Any], fault: StepFault | None = None, *later: PlannedCall
) -> list[Step]:
    """Return the steps of a sequence whose last call has the fault, and is followed by the `later` ones."""
    *earlier, (client, function, payload, _) = sequence.planned
    steps: list[Step] = [("begin", {"seed": 0, "calls": [], "closing": closing})]
    waits_s = sequence.waits_s
    for index, call in enumerate([*earlier, (client, function, payload, fault), *later]):
        if index in waits_s:
            steps += (WAIT, {"seconds": waits_s[index]}), make_calls()
        steps[-1][1]["calls"].append(call)
    return steps


def make_calls(*calls: PlannedCall) -> Step:
    return "make_calls", {"calls": list(calls)}


def _closing_ns(probe: Passed) -> float:
    return next((call.called_ns for call in probe.history if call.is_closing), inf)


def _line_of(step: TimelineStep) -> Hashable:
    """One `enqueue` is several statements in PALM's journal, which all fail alike."""
    function, place = function_place_of(step)
    return (function, place.callers, step.is_uncommitted) if step.is_journal else aim_of("", step)
