"""Tries a fault at each commit and send that a machine's random examples have reached.

A random fault seldom hits one step of a call that takes effect only once, such as the payment of an order. So the sweep
takes the fewest calls that lead to each path through a function, and runs them without faults, to learn the positions
of the writes. That run is a probe. It then runs the calls again with each fault.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from math import ceil, inf
from typing import Any, NamedTuple

from palm.runtime.user_code.declarations.options import options_of
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.explain import location
from palm.sim.timeline.model import RETURN
from palm.sim.user_code.origin import SourceLine
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import is_same_draw, pinned
from palm.testing.machine.history import Call, key_of
from palm.testing.machine.model import Model
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.palm_machine import is_built_in
from palm.testing.machine.planned_calls import PlannedCall
from palm.testing.machine.search.paths import Path, Site, fewest_calls, paths_in, site_of, writes_of
from palm.testing.machine.search.related_calls import RelatedCalls
from palm.testing.machine.search.samples import MAX_CHARACTERS, NoIdsLeft, Samples
from palm.testing.machine.search.steps import Failure, Machine, Outcome, Replay, Step, payloads_in
from palm.testing.machine.step_faults import StepFault
from palm.testing.machine.tally import first_fault_ns, plural

FAULT_KINDS = frozenset({"kill", "pause", "delay"})
RUNS_PER_EXAMPLE = 2
PAUSE_S = 8
"""Outlasts the detection of a failed instance, so that the call runs again while its first run is frozen."""
DELAY_S, MIN_OVERLAP_S = 4, 2
"""The delay is one that the random examples also have, unless that would leave the other call too little time."""
MAX_PAYLOADS = 150
"""How many payloads of a function are remembered as candidates for the related calls."""
MAX_SHOWN_LINES = 3

# If the limit leaves faults out, those with the highest rank go.
KILL, RETRY, CONFLICTING_DELAY, PAUSE, LATE_WRITE, WRITE_AFTER_KILL, OTHER_DELAY = 0, 1, 2, 4, 6, 8, 10
KNOWN_SITE = 5
"""Is added to the rank if another path of the function has faults at the same site."""


class _Route(NamedTuple):
    """Calls of which the last took some path, and all the payloads of the random example that they come from."""

    calls: list[Call]
    model: Model
    payloads: list[tuple[str, Any]]


class Sweep:
    """The sweep of one machine.

    Attributes:
        planned: The number of faults that the probes have found a place for.
        tried: The number of those that have been injected.
    """

    def __init__(self, machine: Machine, samples: Mapping[str, Samples], replay: Replay) -> None:
        self.planned = self.tried = 0
        self._machine = machine
        self._replay = replay
        self._samples = samples
        self._definition = Definition(machine)
        self._kinds = machine._palm_step_fault_kinds()
        self._create_call = partial(self._definition.unchecked_call, 0)
        self._free_payloads = {name: dict(one.payloads) for name, one in samples.items() if one.is_free or one.ids}
        self._limit = self._runs = self._undecided = 0
        self._routes: dict[Path, _Route] = {}
        """The shortest route to each path that has not been probed yet."""
        self._probed = set[Path]()
        self._probes = set[str]()
        self._reached = set[Path]()
        self._queue: list[tuple[int, list[Step]]] = []
        self._seen_lines: dict[tuple[str, SourceLine | None], None] = {}
        self._without_rival = set[str]()
        self._sites = set[tuple[str, Site]]()

    def learn(self, steps: list[Step], example: Passed) -> None:
        """Note the paths and payloads of a random example."""
        self._limit += RUNS_PER_EXAMPLE
        payloads = payloads_in(steps)
        for function, payload in payloads:
            known = self._free_payloads.get(function)
            if known is not None and len(known) < MAX_PAYLOADS and sum(map(len, known)) < MAX_CHARACTERS:
                known.setdefault(key_of(payload), payload)
        self._learn_paths(example, payloads)

    def run(self) -> Failure | None:
        """Try the faults that are new since the last call, until one fails or the limit is reached."""
        last_probe = (self._runs + self._limit + 1) // 2  # a server with very many paths must still get faults
        while self._runs < self._limit and (self._routes or self._queue):
            should_probe = self._routes and (self._runs < last_probe or not self._queue)
            failure = self._probe_next_path() if should_probe else self._try_next_fault()
            if failure is not None:
                return failure
        return None

    def summary(self) -> str:
        parts = [f"the sweep tried {self.tried:,} of {plural(self.planned, 'fault')} at commits and sends"]
        if not self._seen_lines:
            parts[0] += ", because no function made any that the simulator can see"
        if self._runs == self._limit and (self._queue or self._routes):
            paths = f" and {plural(len(self._routes), 'path')}" if self._routes else ""
            parts.append(
                f"its limit of {self._limit:,} runs left out {plural(len(self._queue), 'fault')}{paths}, so raise "
                "max_examples"
            )
        if missed := self.planned - self.tried - len(self._queue):
            parts.append(f"{missed:,} of its faults could not be injected, or were rejected by `assume`")
        if self._undecided:
            parts.append(f"the model could not decide {self._undecided:,} of its histories")
        if self._without_rival:
            parts.append(
                f"some writes got no delay during {', '.join(sorted(self._without_rival))}, because its payloads have "
                "shared or unique parts, and the example had none to spare"
            )
        swept = {(function, site.line) for function, site in self._sites}
        lines = [location(line) or function for function, line in self._seen_lines if (function, line) not in swept]
        if (lines := list(dict.fromkeys(lines))) and not self._routes:
            more = f" and {len(lines) - MAX_SHOWN_LINES} more" if len(lines) > MAX_SHOWN_LINES else ""
            parts.append(
                f"it had no fault for {', '.join(lines[:MAX_SHOWN_LINES])}{more}, which wrote only after a race, a "
                "fault, a wait or the function's return"
            )
        return "; ".join(parts)

    def _run(self, steps: list[Step]) -> Outcome:
        self._runs += 1
        try:
            steps = _with_distinct_ids(steps, self._samples)
        except NoIdsLeft:
            return None
        return self._replay(steps)

    def _has_own_outcome(self, call: Call) -> bool:
        """Whether the call has an answer, or an exception that needs no fault."""
        return call.error is None or self._definition.allows_error(call)

    def _learn_paths(self, example: Passed, payloads: list[tuple[str, Any]]) -> None:
        for call in example.history:
            lasting = [step for step in writes_of(call) if step.is_done and not step.is_uncommitted]
            self._seen_lines.update({(call.function.name, step.source): None for step in lasting})
        for path, calls in paths_in(example.history, example.model):
            if not path.sites or path in self._probed or not self._has_own_outcome(calls[-1]):
                continue
            is_best = path not in self._routes or _is_better(calls, self._routes[path].calls)
            if is_best and not self._repeats_payload(calls):
                self._routes[path] = _Route(calls, example.model, payloads)

    def _repeats_payload(self, calls: Sequence[Call]) -> bool:
        """Whether the calls repeat a payload that is not free, as the final calls do to reach every instance."""
        counts = Counter(key_of(call.payload) for call in calls if call.function.name not in self._free_payloads)
        return any(count > 1 for count in counts.values())

    # -- probes -------------------------------------------------------------------------------------------------------

    def _probe_next_path(self) -> Failure | None:
        path = min(self._routes, key=lambda path: (not path.changes_model, _cost(self._routes[path].calls)))
        route = self._routes[path]
        for calls in (fewest_calls(route.calls, route.model), route.calls):
            if path in self._reached or self._runs == self._limit:
                return None
            if failure := self._probe(route._replace(calls=calls)):
                return failure
        self._probed.add(path)
        self._routes.pop(path, None)
        return None

    def _probe(self, route: _Route) -> Failure | None:
        planned: list[PlannedCall] = [
            (0, call.function.name, pinned(call, route.calls[:index]), None) for index, call in enumerate(route.calls)
        ]
        if repr(planned) in self._probes:
            return None
        self._probes.add(repr(planned))
        outcome = self._run([_begin(planned, self._related_calls(route).closing)])
        if not isinstance(outcome, Passed):
            return outcome
        self._learn_paths(outcome, route.payloads)  # its final calls concern the same data, and so get one step further
        calls = [call for call in outcome.history if not call.is_closing]
        if len(calls) < len(planned) or not self._has_own_outcome(calls[-1]):
            return None
        *_, (path, _) = paths_in(calls, outcome.model)  # the original path may have needed a race or a fault
        if path not in self._reached:
            self._reached.add(path)
            self._probed.add(path)
            self._routes.pop(path, None)
            faults = list(self._faults(planned, _Route(calls, outcome.model, route.payloads), outcome.steps_ended_s))
            self.planned += len(faults)
            self._queue = sorted(self._queue + faults, key=lambda fault: fault[0])
        return None

    def _related_calls(self, route: _Route) -> RelatedCalls:
        # Each function has a final call, even if its only payload has been used.
        payloads = {name: self._payloads(name, route) or [dict(route.payloads)[name]] for name in self._machine.calls}
        ids = {name: samples.ids for name, samples in self._samples.items()}
        return RelatedCalls(route.calls, route.model, payloads, ids, self._create_call)

    def _payloads(self, function: str, route: _Route) -> list[Any]:
        """Return the payloads of a function that the strategies could have generated together with a route."""
        own = [payload for name, payload in route.payloads if name == function]
        used = [call.generated for call in route.calls if call.function.name == function]
        if function in self._free_payloads:
            return [*self._free_payloads[function].values(), *used, *own]
        return [payload for payload in own if not any(is_same_draw(payload, other) for other in used)]

    # -- faults -------------------------------------------------------------------------------------------------------

    def _faults(self, planned: list[PlannedCall], route: _Route, now_s: float) -> Iterator[tuple[int, list[Step]]]:
        """Yield the rank and the steps of each fault for a probe's last call. Its first step ended at `now_s`."""
        target, related = route.calls[-1], self._related_calls(route)
        rivals, successors = list[tuple[int, PlannedCall]](), list[PlannedCall]()
        for name, closing in related.closing.items():
            payloads = self._payloads(name, route)
            if name not in self._free_payloads:
                payloads = [payload for payload in payloads if not is_same_draw(payload, closing)]
            if not payloads and "delay" in self._kinds:
                self._without_rival.add(name)
            for payload, conflicts in related.rivals(name, payloads):
                rivals.append((CONFLICTING_DELAY if conflicts else OTHER_DELAY, (1, name, payload, None)))
            successors += [(0, name, payload, None) for payload in related.successors(name, payloads)]

        after_kill = self._calls_after_kill(target, planned[-1], successors)

        def begin(fault: StepFault, *later: PlannedCall) -> Step:
            return _begin([*planned[:-1], (*planned[-1][:3], fault), *later], related.closing)

        for site, (before, after) in _positions(target).items():
            extra = KNOWN_SITE if (target.function.name, site) in self._sites else 0
            self._sites.add((target.function.name, site))
            if "kill" in self._kinds:
                yield KILL + extra, [begin(("kill", 0, after))]
                for rank, call in after_kill:
                    yield rank + extra, [begin(("kill", 0, after), call)]
            if "pause" in self._kinds:
                yield PAUSE + extra, [begin(("pause", PAUSE_S, before))]
                for call in successors:
                    yield LATE_WRITE + extra, [begin(("pause", PAUSE_S, before), call)]
            if "delay" in self._kinds:
                wait, delay_s = self._overlap(target.moments[before][0].at_ns / NANOSECONDS - now_s)
                for rank, call in rivals:
                    yield rank + extra, [begin(("delay", delay_s, before)), *wait, ("make_calls", {"calls": [call]})]

    def _calls_after_kill(
        self, target: Call, retry: PlannedCall, successors: list[PlannedCall]
    ) -> list[tuple[int, PlannedCall]]:
        """A call that PALM does not run again stays half done. That may show only in a read after another write."""
        if not (self._machine.palm_at_most_once or options_of(target.function.signature.receiver).at_most_once):
            return []
        retries = [(RETRY, retry)] if target.function.name in self._free_payloads else []
        return retries + [(WRITE_AFTER_KILL, call) for call in successors if repr(call) != repr(retry)]

    def _overlap(self, due_in_s: float) -> tuple[list[Step], float]:
        """Return the steps that wait until a write is due, and a delay of that write which outlasts them."""
        if due_in_s < 0:
            return [], max(DELAY_S, ceil(MIN_OVERLAP_S - due_in_s))
        step_s = self._machine.step_s
        if is_built_in(self._machine.advance) or not step_s:
            return [("advance", {"seconds": ceil(due_in_s * 10) / 10})], DELAY_S
        return [("make_calls", {"calls": []})] * ceil(due_in_s / step_s), max(DELAY_S, MIN_OVERLAP_S + step_s)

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


def _with_distinct_ids(steps: list[Step], samples: Mapping[str, Samples]) -> list[Step]:
    """The final calls get their ids last, so that a fault's calls keep those of its probe."""
    used = set[object]()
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


def _begin(calls: list[PlannedCall], closing: dict[str, Any]) -> Step:
    return "begin", {"seed": 0, "calls": calls, "closing": closing}


def _cost(calls: Sequence[Call]) -> tuple[bool, int]:
    """A route without redeliveries and errors is the likeliest to reach its path again."""
    is_disturbed = any(len(call.runs) != 1 or call.error for call in calls)
    return is_disturbed, len(calls)


def _is_better(calls: Sequence[Call], others: Sequence[Call]) -> bool:
    """Among equal routes, that with the shortest payloads is the likeliest to share arguments with other calls."""
    if _cost(calls) != _cost(others):
        return _cost(calls) < _cost(others)
    return sum(len(key_of(call.payload)) for call in calls) < sum(len(key_of(call.payload)) for call in others)


def _positions(call: Call) -> dict[Site, tuple[int, int]]:
    """Return the positions, as a `StepFault` counts them, before and after the first commit or send at each site."""
    positions = {}
    for position, (step, phase) in enumerate(call.moments):
        positions[step, phase] = position
        if step.kind == RETURN:  # no fault waits any longer
            break
    found: dict[Site, tuple[int, int]] = {}
    for step in writes_of(call):
        if not step.is_uncommitted and (step, "after") in positions:
            found.setdefault(site_of(step), (positions[step, "before"], positions[step, "after"]))
    return found
