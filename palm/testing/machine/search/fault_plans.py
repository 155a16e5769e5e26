"""Turns a sequence into the steps of the sweep: first those of its probe, and then those of each fault."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import partial
from math import ceil
from typing import Any, NamedTuple

from palm.runtime.user_code.declarations.options import options_of
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import FunctionPlace, function_place_of, is_lasting_write
from palm.sim.timeline.model import RETURN
from palm.sim.timeline.model import Step as TimelineStep
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import is_same_draw
from palm.testing.machine.history import Call, key_of
from palm.testing.machine.palm_machine import is_built_in
from palm.testing.machine.planned_calls import PlannedCall
from palm.testing.machine.search.paths import CallSequence, evident_writes, stack_of, writes_of
from palm.testing.machine.search.related_calls import RelatedCalls
from palm.testing.machine.search.samples import MAX_CHARACTERS, Samples, uuids_in
from palm.testing.machine.search.steps import WAIT, Machine, Step, payloads_in
from palm.testing.machine.step_faults import StepFault

PAUSE_S = 8
"""Outlasts the detection of a failed instance, so that the call runs again while its first run is frozen."""
DELAY_S, MIN_OVERLAP_S = 4, 2
"""The delay is one that the random examples also have, unless that would leave the other call too little time."""
MAX_PAYLOADS = 150
"""How many payloads of a function are remembered as candidates for the related calls."""

# If the limit leaves faults out, those with the highest rank go.
KILL, RETRY, CONFLICTING_DELAY, PAUSE, LATE_WRITE, WRITE_AFTER_KILL, OTHER_DELAY = 0, 1, 2, 4, 6, 8, 10
KNOWN_WRITE = 5
"""Is added to the rank if another path of the function has faults at the same write."""
SECOND_ROUND = 100
"""Is added to the rank unless a write is the first evident one with its stack, on the first path with its outline."""


class PlannedFault(NamedTuple):
    """The steps of one run. `place` is that of its fault, unless the run is only for a race of two particular calls."""

    rank: int
    steps: list[Step]
    place: FunctionPlace | None = None


class _Write(NamedTuple):
    """A lasting write of a call, and the positions before and after it, as a `StepFault` counts them."""

    step: TimelineStep
    before: int
    after: int
    is_in_first_round: bool


class FaultPlanner:
    """Plans the runs of one machine's sweep.

    Attributes:
        places: The places on the paths that have got faults.
        free_payloads: The payloads that fit into any example, by function and by their `key_of`.
        without_rival: The functions that lacked a payload to send during some delay.
    """

    def __init__(self, machine: Machine, samples: Mapping[str, Samples]) -> None:
        self.places = set[FunctionPlace]()
        self.without_rival = set[str]()
        self._known_stacks = set[tuple[str, Hashable]]()
        self._machine = machine
        self._samples = samples
        self._kinds = machine._palm_step_fault_kinds()
        self._create_call = partial(Definition(machine).unchecked_call, 0)
        self.free_payloads = {name: dict(one.payloads) for name, one in samples.items() if one.can_mix}

    def learn(self, payloads: Sequence[tuple[str, Any]]) -> None:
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

    def probe(self, sequence: CallSequence) -> list[Step]:
        return steps_of(sequence, self.related_calls(sequence).closing)

    def faults(self, sequence: CallSequence, now_s: float, *, has_new_outline: bool) -> Iterator[PlannedFault]:
        """Yield each fault for the last call of a probe, whose first step ended at `now_s`."""
        target, related = sequence.calls[-1], self.related_calls(sequence)
        rivals, successors = self._other_calls(sequence, related)
        after_kill = self._calls_after_kill(target, sequence.planned[-1], successors)
        with_fault = partial(steps_of, sequence, related.closing)
        for write in _lasting_writes(target):
            place, extra = function_place_of(write.step), self._extra_rank(target, write, has_new_outline)
            kinds = self._kinds if _is_in_tested_server(write.step, target) else self._kinds & {"delay"}
            kill, pause = ("kill", 0, write.after), ("pause", PAUSE_S, write.before)
            if "kill" in kinds:
                yield PlannedFault(KILL + extra, with_fault(kill), place)
                for rank, call in after_kill:
                    yield PlannedFault(rank + extra, with_fault(kill, call), place)
            if "pause" in kinds:
                yield PlannedFault(PAUSE + extra, with_fault(pause), place)
                for call in successors:
                    yield PlannedFault(LATE_WRITE + extra, with_fault(pause, call), place)
            if "delay" in kinds:
                for rank, call in rivals:
                    steps = self._race(sequence, related.closing, write.before, call, now_s)
                    yield PlannedFault(rank + extra, steps, place)
        reached = _positions(target)
        self.places.update(function_place_of(step) for step in writes_of(target) if (step, "after") in reached)

    def races(self, sequence: CallSequence, rival: PlannedCall, now_s: float) -> Iterator[PlannedFault]:
        """Yield only the delays during which this call is made."""
        closing = self.related_calls(sequence).closing
        for write in _lasting_writes(sequence.calls[-1]):
            rank = CONFLICTING_DELAY if write.is_in_first_round else SECOND_ROUND + CONFLICTING_DELAY
            yield PlannedFault(rank, self._race(sequence, closing, write.before, rival, now_s))

    def _extra_rank(self, target: Call, write: _Write, has_new_outline: bool) -> int:
        if not (has_new_outline and write.is_in_first_round):
            return SECOND_ROUND + KNOWN_WRITE * (function_place_of(write.step) in self.places)
        stack = target.function.name, stack_of(write.step)
        is_known = stack in self._known_stacks
        self._known_stacks.add(stack)
        return KNOWN_WRITE * is_known

    def _race(
        self, sequence: CallSequence, closing: dict[str, Any], position: int, rival: PlannedCall, now_s: float
    ) -> list[Step]:
        write, _ = sequence.calls[-1].moments[position]
        wait, delay_s = self.overlap(write.at_ns / NANOSECONDS - now_s)
        return [*steps_of(sequence, closing, ("delay", delay_s, position)), *wait, make_calls(rival)]

    def overlap(self, due_in_s: float) -> tuple[list[Step], float]:
        """Return the steps that wait until a write is due, and a delay of that write which outlasts them."""
        if due_in_s < 0:
            return [], max(DELAY_S, ceil(MIN_OVERLAP_S - due_in_s))
        step_s = self._machine.step_s
        if is_built_in(self._machine.advance) or not step_s:
            return [("advance", {"seconds": ceil(due_in_s * 10) / 10})], DELAY_S
        return [make_calls()] * ceil(due_in_s / step_s), max(DELAY_S, MIN_OVERLAP_S + step_s)

    def _other_calls(
        self, sequence: CallSequence, related: RelatedCalls
    ) -> tuple[list[tuple[int, PlannedCall]], list[PlannedCall]]:
        """Return the ranked calls that another client makes during the last call, and those that follow it."""
        rivals, successors = list[tuple[int, PlannedCall]](), list[PlannedCall]()
        for name in related.closing:
            payloads = self.spare_payloads(name, sequence, related)
            if not payloads and "delay" in self._kinds:
                self.without_rival.add(name)
            for payload, conflicts in related.rivals(name, payloads):
                rivals.append((CONFLICTING_DELAY if conflicts else OTHER_DELAY, (1, name, payload, None)))
            successors += [(0, name, payload, None) for payload in related.successors(name, payloads)]
        return rivals, successors

    def spare_payloads(self, function: str, sequence: CallSequence, related: RelatedCalls) -> list[Any]:
        """Return the payloads that another call can have, beside the sequence and the final calls."""
        payloads = self._payloads(function, sequence)
        if function in self.free_payloads:
            return payloads
        return [payload for payload in payloads if not is_same_draw(payload, related.closing[function])]

    def _calls_after_kill(
        self, target: Call, retry: PlannedCall, successors: list[PlannedCall]
    ) -> list[tuple[int, PlannedCall]]:
        """A call that PALM does not run again stays half done. That may show only in a read after another write."""
        if not (self._machine.palm_at_most_once or options_of(target.function.signature.receiver).at_most_once):
            return []
        retries = [(RETRY, retry)] if target.function.name in self.free_payloads else []
        return retries + [(WRITE_AFTER_KILL, call) for call in successors if repr(call) != repr(retry)]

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


def _positions(call: Call) -> dict[tuple[TimelineStep, str], int]:
    """Return the position of each step and phase at which a `StepFault` can hit the call."""
    positions: dict[tuple[TimelineStep, str], int] = {}
    for position, (step, phase) in enumerate(call.moments):
        positions[step, phase] = position
        if step.kind == RETURN:  # no fault waits any longer
            break
    return positions


def _lasting_writes(call: Call) -> list[_Write]:
    """Return the first lasting write of a call at each place and with each stack."""
    positions, writes = _positions(call), writes_of(call)
    evident, stacks = set(evident_writes(writes)), set[Hashable]()
    found: dict[Hashable, _Write] = {}
    for step in writes:
        if not is_lasting_write(step) or (step, "after") not in positions:
            continue
        is_first = step in evident and stack_of(step) not in stacks
        write = _Write(step, positions[step, "before"], positions[step, "after"], is_first)
        found.setdefault((function_place_of(step), stack_of(step), step in evident), write)
        if is_first:
            stacks.add(stack_of(step))
    return list(found.values())


def _is_in_tested_server(step: TimelineStep, call: Call) -> bool:
    start, _ = call.moments[0]
    return step.server == start.server
