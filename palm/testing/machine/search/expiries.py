"""The part of the sweep that tries the moments around an expiry, for a model with a clock.

It begins with the sequences that the rest of the sweep has probed, and asks the model when their effect expires. Its
first runs have no fault. They show the writes of a task or a sweeper, and the operations of each function, which later
runs then delay. Last, each path through a function that those runs have missed is delayed across each expiry.

docs/internals/searches.md lists the runs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile
from math import inf
from typing import Any, NamedTuple

from palm.sim.kernel import NANOSECONDS
from palm.sim.places import function_place_of, place_of
from palm.sim.timeline.model import RETURN, START
from palm.sim.timeline.model import Step as TimelineStep
from palm.testing.machine.clock import ACROSS_S, LEAD_S, RENEWAL_AT, RESOLUTION_NS, TOGETHER_NS, Clock, rounded
from palm.testing.machine.earlier_results import is_same_draw, pinned
from palm.testing.machine.history import Call
from palm.testing.machine.model_tally import Passed
from palm.testing.machine.planned_calls import PlannedCall
from palm.testing.machine.search.fault_plans import FaultPlanner, make_calls, steps_of
from palm.testing.machine.search.paths import CallSequence, path_of_last
from palm.testing.machine.search.steps import WAIT, Failure, Machine, Replay, Step
from palm.testing.machine.tally import plural

# If the limit leaves runs out, those with the highest rank go.
OTHER_PATH, AFTER, SWEEPER, ACROSS, BEFORE, AGAIN, RENEWAL = range(-1, 6)
NO_EXPIRY = 12
"""Is added to the rank if the model shows no expiry. A task or a key's TTL may still be left over."""
KNOWN_EXPIRY = 6
"""Is added to the rank if a shorter sequence has an expiry that affects the same functions."""

MAX_OPERATIONS = 5
"""How many operations of a function are each delayed across an expiry."""
MAX_AFFECTED = 2
"""How many payloads of a function are tried, among those that an expiry affects: the old owner's, and another's."""
MAX_VARIANTS = 3
"""How many payloads of a function are tried for other paths. A function that echoes its payload has any number."""
WITNESS_AFTER_S = 1.25 * LEAD_S
"""How long after the start of a delayed call another follows, which is just after the expiry."""
MIN_OVERLAP_S = 0.5
"""How long the delay continues after that."""


class _Expiry(NamedTuple):
    """The moment at which the effect of a sequence ends.

    Attributes:
        after_s: Its distance from the end of the sequence.
        duration_s: The one of the machine's durations that it belongs to.
        steps: The steps of the sequence.
        nearest: For each function, the call that is most similar to the last one of the sequence.
        affected: The calls that the model treats differently before and after.
        variants: One call for each way in which the model treats a function just before, such as a wrong guess.
        writers: Those of `nearest` and `affected` whose function can change the model.
        neighbor: The call of the sequence's first function that is least similar, and so may concern other data.
    """

    after_s: float
    duration_s: float
    sequence: CallSequence
    steps: list[Step]
    nearest: list[Call]
    affected: list[Call]
    variants: list[Call]
    writers: list[Call]
    neighbor: Call | None
    is_affected: Callable[[Call], bool]
    extra_rank: int = 0

    def crossing(self, call: Call) -> Hashable:
        """Return a key that is equal for the finished calls that take the same path into this kind of expiry."""
        return call.function.name, tuple(_first_operations(call)), self.duration_s, self.is_affected(call)

    def planned(self, call: Call, client: int = 0) -> PlannedCall:
        return client, call.function.name, pinned(call, self.sequence.calls), None

    def begin_with(self, *calls: PlannedCall) -> Step:
        """Return the first step, with other calls."""
        rule, arguments = self.steps[0]
        return rule, arguments | {"calls": list(calls)}


class _Run(NamedTuple):
    """`plan_more` gets the outcome if it passes. A probe is skipped if its `crossing` has already got delays."""

    rank: int
    steps: list[Step]
    plan_more: Callable[[Passed], Iterator[_Run]] = lambda outcome: iter(())
    crossing: Hashable = None


class ExpirySweep:
    """The runs around the expiries of one machine.

    Attributes:
        undecided: The number of runs whose history the model could not judge.
    """

    def __init__(self, clock: Clock, machine: Machine, planner: FaultPlanner, replay: Replay) -> None:
        self.undecided = 0
        self._clock = clock
        self._machine = machine
        self._planner = planner
        self._replay = replay
        self._can_delay = "delay" in machine._palm_step_fault_kinds()
        self._sequences: dict[str, CallSequence] = {}
        self._queue: list[_Run] = []
        self._known = set[Hashable]()
        self._runs = 0

    def learn(self, probed: CallSequence) -> None:
        self._sequences.setdefault(probed.key, probed)

    def run(self, max_runs: float) -> Failure | None:
        """Make at most `max_runs` runs, and as many again for the other paths, so that they displace nothing."""
        sequences = sorted(self._sequences.values(), key=lambda sequence: sequence.cost)
        expiries = [expiry for sequence in sequences for expiry in self._new_expiries_of(sequence)]
        for expiry in expiries:
            self._add(self._first_runs(expiry))
        failure = self._run_queue(max_runs)
        if failure is None and self._can_delay:
            self._add(self._other_paths(expiries, sequences))
            failure = self._run_queue(2 * max_runs, OTHER_PATH)
        return failure

    def _run_queue(self, max_runs: float, max_rank: float = inf) -> Failure | None:
        while self._queue and self._queue[0].rank <= max_rank and self._runs < max_runs:
            planned = self._queue.pop(0)
            if planned.crossing in self._known:
                continue
            self._runs += 1
            outcome = self._replay(planned.steps)
            if isinstance(outcome, Failure):
                return outcome
            if outcome is not None:
                self.undecided += outcome.undecided is not None
                self._add(planned.plan_more(outcome))
        return None

    def summary(self) -> str:
        text = f"it made {plural(self._runs, 'run')} around expiries"
        return (
            f"{text}, and a higher max_examples would make at least {len(self._queue):,} more" if self._queue else text
        )

    def _add(self, runs: Iterator[_Run]) -> None:
        self._queue += [run for run in runs if self._is_new(repr(run.steps))]
        self._queue.sort(key=lambda run: run.rank)

    def _is_new(self, key: Hashable) -> bool:
        is_new = key not in self._known
        self._known.add(key)
        return is_new

    # -- finding the expiries -----------------------------------------------------------------------------------------

    def _new_expiries_of(self, sequence: CallSequence) -> Iterator[_Expiry]:
        for expiry in self._expiries_of(sequence):
            functions = frozenset(call.function.name for call in expiry.affected)
            path = path_of_last(sequence)
            if self._is_new((expiry.duration_s, path.writes, path.outcome, functions)):
                is_first = self._is_new((expiry.duration_s, functions))
                yield expiry._replace(extra_rank=NO_EXPIRY if not functions else 0 if is_first else KNOWN_EXPIRY)

    def _expiries_of(self, sequence: CallSequence) -> Iterator[_Expiry]:
        model, last = sequence.model, sequence.calls[-1]
        state = model.state_after(model.start, *sequence.calls)
        related = self._planner.related_calls(sequence)
        followers = {
            name: related.followers(name, self._planner.spare_payloads(name, sequence, related))
            for name in related.closing
        }
        calls = [call for candidates in followers.values() for call in candidates]
        nearest = [candidates[0] for candidates in followers.values() if candidates]
        neighbor = _neighbor_of(sequence.calls[0], followers)

        def answer_at(now_ns: int, call: Call) -> object:
            return model.predict(state, replace(call, called_ns=now_ns, returned=None, answer=None))

        def differs(before_ns: int, after_ns: int, call: Call) -> bool:
            return answer_at(before_ns, call) != answer_at(after_ns, call)

        def treatment_at(now_ns: int, call: Call) -> tuple[str, object, bool]:
            is_read = model.state_after(state, replace(call, called_ns=now_ns)) == state
            return call.function.name, answer_at(now_ns, call), is_read

        from_ns, steps = last.ended_ns, steps_of(sequence, related.closing)
        for duration_s in self._clock.durations_s:
            until_ns = last.ended_ns + round(duration_s * NANOSECONDS)
            before_ns, after_ns = _last_change(lambda ns: [answer_at(ns, call) for call in calls], from_ns, until_ns)
            from_ns = until_ns
            is_affected = partial(differs, before_ns, after_ns)
            affected = _first_of_each_function(list(filter(is_affected, calls)))
            by_treatment = {treatment_at(before_ns, call): call for call in reversed(calls)}
            variants = _first_of_each_function([call for call in calls if call in by_treatment.values()], MAX_VARIANTS)
            writers = [call for call in dict.fromkeys(affected + nearest) if model.has_written(call.function.name)]
            after_s = (after_ns - last.ended_ns) / NANOSECONDS
            yield _Expiry(
                after_s, duration_s, sequence, steps, nearest, affected, variants, writers, neighbor, is_affected
            )

    # -- planning the runs --------------------------------------------------------------------------------------------

    def _first_runs(self, expiry: _Expiry) -> Iterator[_Run]:
        extra, steps = expiry.extra_rank, expiry.steps
        until_expired = _wait(expiry.after_s - LEAD_S, delayed_writes={})
        yield _Run(AFTER + extra, [*steps, until_expired], lambda outcome: self._after_expiry(expiry, outcome))
        if expiry.affected and expiry.after_s > self._clock.margin_s:
            yield _Run(BEFORE + extra, [*steps, _wait(expiry.after_s - self._clock.margin_s)])
        if all(call.function.name in self._planner.free_payloads for call in expiry.sequence.calls):
            again = make_calls(*expiry.sequence.planned)  # a limit must also hold after an idle time
            yield _Run(AGAIN + extra, [*steps, _wait(expiry.after_s + self._clock.margin_s), again])
        part = _wait(expiry.after_s * RENEWAL_AT)
        for call in expiry.nearest:
            yield _Run(RENEWAL + extra, [*steps, part, make_calls(expiry.planned(call)), part])
        if not expiry.affected:
            return
        # In these two runs, older data expires while newer data must remain.
        *earlier, last = expiry.sequence.planned
        if earlier and not expiry.sequence.waits_s:
            yield _Run(RENEWAL + extra, [expiry.begin_with(*earlier), part, make_calls(last), part])
        if expiry.neighbor is not None:
            older = expiry.begin_with(expiry.planned(expiry.neighbor))
            yield _Run(RENEWAL + extra, [older, part, make_calls(*earlier, last), part])

    def _after_expiry(self, expiry: _Expiry, outcome: Passed) -> Iterator[_Run]:
        """Plan the delays. If a task or a sweeper does the expiring, its write is the moment that matters."""
        if not self._can_delay:
            return
        moments_s = [expiry.after_s]
        ended_ns = outcome.history[len(expiry.sequence.calls) - 1].ended_ns
        for write in _first_at_each_place(outcome.watched_writes):
            yield from self._during_write(expiry, write, outcome.watched_writes)
            write_s = (write.at_ns - ended_ns) / NANOSECONDS
            if all(abs(write_s - other_s) >= LEAD_S - RESOLUTION_NS / NANOSECONDS for other_s in moments_s):
                moments_s.append(write_s)
        for moment_s in moments_s if expiry.affected or outcome.watched_writes else ():
            for call in expiry.nearest + _first_of_each_function(expiry.affected, count=1):
                yield self._probe(expiry, call, moment_s)

    def _during_write(
        self, expiry: _Expiry, write: TimelineStep, writes: Mapping[str, Sequence[TimelineStep]]
    ) -> Iterator[_Run]:
        """Yield the calls between a sweeper's read and its write. The other instances' sweepers may be there too."""
        together = _positions_beside(write, writes)
        for positions in together, {write.instance: together[write.instance]}:
            until_write = _wait(expiry.after_s - LEAD_S, delayed_writes=positions)
            # A task may occupy the only slot of its instance.
            client = int(write.instance.endswith("[0]"))
            for call in expiry.writers:
                steps = [*expiry.steps, until_write, make_calls(expiry.planned(call, client))]
                yield _Run(SWEEPER + expiry.extra_rank, steps)

    def _probe(self, expiry: _Expiry, call: Call, moment_s: float) -> _Run:
        """Return a run with the call just before the moment, which shows the operations to delay."""
        earlier, rank = [*expiry.steps, _wait(moment_s - LEAD_S)], ACROSS + expiry.extra_rank

        def plan_delays(outcome: Passed) -> Iterator[_Run]:
            for made in _calls_after(expiry.sequence, outcome)[:1]:
                operations = _first_operations(made)
                is_affected = call in expiry.affected  # the same operations may have crossed an unrelated expiry
                if self._is_new((call.function.name, tuple(operations), moment_s == expiry.after_s, is_affected)):
                    if is_affected:  # otherwise the final calls may not show what `_probe_path` looks for
                        self._known.add(expiry.crossing(made))
                    yield from self._delays(expiry, call, earlier, list(operations.values()), rank)

        return _Run(rank, [*earlier, make_calls(expiry.planned(call))], plan_delays)

    def _other_paths(self, expiries: Sequence[_Expiry], sequences: Sequence[CallSequence]) -> Iterator[_Run]:
        """Yield probes for the paths that the model suggests, and for those that the random examples have reached."""
        for expiry in expiries:
            if expiry.extra_rank == 0:
                yield from (self._probe_path(expiry, call) for call in expiry.variants)
        for sequence in sequences:
            *earlier, last = sequence.calls
            if earlier and _exposed_operations(last) and len(earlier) not in sequence.waits_s:
                for expiry in self._expiries_of(sequence._replace(calls=earlier, rivals=(last,))):
                    if expiry.affected or expiry.is_affected(last):
                        yield self._probe_path(expiry, last)._replace(crossing=expiry.crossing(last))

    def _probe_path(self, expiry: _Expiry, call: Call) -> _Run:
        """The final calls are ones that the expiry affects, because only those show that it was undone."""
        (rule, arguments), *later = expiry.steps
        affected = (expiry.planned(other) for other in reversed(expiry.affected))
        closing = {name: payload for _, name, payload, _ in affected if name in self._planner.free_payloads}
        begin = rule, arguments | {"closing": arguments["closing"] | closing}
        earlier = [begin, *later, _wait(expiry.after_s - LEAD_S)]

        def plan_delays(outcome: Passed) -> Iterator[_Run]:
            for made in _calls_after(expiry.sequence, outcome)[:1]:
                if self._is_new(expiry.crossing(made)):
                    yield from self._delays(expiry, call, earlier, _exposed_operations(made), OTHER_PATH)

        return _Run(OTHER_PATH, [*earlier, make_calls(expiry.planned(call))], plan_delays)

    def _delays(
        self, expiry: _Expiry, call: Call, earlier: list[Step], positions: list[int], rank: int
    ) -> Iterator[_Run]:
        """Yield the runs that delay a call at each position, alone and with each call that the expiry affects."""
        step_s = self._machine.step_s
        pause, _ = self._planner.overlap(max(0, WITNESS_AFTER_S - step_s))
        # Long steps make a witness late. A much longer delay would only run into the timeout of a service's client.
        witness_s = step_s + sum(arguments.get("seconds", step_s) for _, arguments in pause)
        delay_s = max(ACROSS_S, rounded(witness_s + MIN_OVERLAP_S))
        others = [other for other in expiry.writers if other in expiry.affected or not expiry.affected]
        witnesses = [[*pause, make_calls(expiry.planned(other, 1))] for other in others if self._fit(call, other)]
        for position in reversed(positions):  # the later ones follow a check
            delayed = make_calls((*expiry.planned(call)[:3], ("delay", delay_s, position)))
            for witness in [], *witnesses:
                yield _Run(rank, [*earlier, delayed, *witness])

    def _fit(self, call: Call, other: Call) -> bool:
        """Whether the strategies could have generated both calls in one example."""
        is_repeat = call.function.name == other.function.name and is_same_draw(call.generated, other.generated)
        return not is_repeat or call.function.name in self._planner.free_payloads


def _wait(seconds: float, **more: Any) -> Step:
    return WAIT, {"seconds": rounded(seconds), **more}


def _last_change(answers_at: Callable[[int], object], from_ns: int, until_ns: int) -> tuple[int, int]:
    """Return two close instants between which the answers become the final ones, or else the end twice.

    A fixed window ends sooner than its duration, and so does anything that an earlier call has created.
    """
    final = answers_at(until_ns)
    if answers_at(from_ns) == final:
        return until_ns, until_ns
    while until_ns - from_ns > RESOLUTION_NS:
        middle_ns = (from_ns + until_ns) // 2
        if answers_at(middle_ns) == final:
            until_ns = middle_ns
        else:
            from_ns = middle_ns
    return from_ns, until_ns


def _neighbor_of(call: Call, followers: Mapping[str, Sequence[Call]]) -> Call | None:
    """Return a call of the same function with another payload. It will run first, so it must not use `result_of`."""
    others = (other for other in reversed(followers[call.function.name]) if not other.sources)
    return next((other for other in others if not is_same_draw(other.generated, call.generated)), None)


def _first_of_each_function(calls: Sequence[Call], count: int = MAX_AFFECTED) -> list[Call]:
    by_function: dict[str, list[Call]] = {}
    for call in calls:
        by_function.setdefault(call.function.name, []).append(call)
    return [call for group in by_function.values() for call in group[:count]]


def _first_at_each_place(writes: Mapping[str, Sequence[TimelineStep]]) -> list[TimelineStep]:
    first: dict[Hashable, TimelineStep] = {}
    for step in sorted((step for steps in writes.values() for step in steps), key=lambda step: step.index):
        first.setdefault(function_place_of(step), step)
    return list(first.values())


def _positions_beside(write: TimelineStep, writes: Mapping[str, Sequence[TimelineStep]]) -> dict[str, int]:
    """Return the position of the write, and of those that other instances make at its place at about the same time."""
    positions: dict[str, int] = {}
    for instance, steps in writes.items():
        for position, step in enumerate(steps):
            if 0 <= step.at_ns - write.at_ns < TOGETHER_NS and function_place_of(step) == function_place_of(write):
                positions.setdefault(instance, position)
    return positions


def _calls_after(sequence: CallSequence, outcome: Passed) -> list[Call]:
    return [call for call in outcome.history[len(sequence.calls) :] if not call.is_closing]


def _exposed_operations(call: Call) -> list[int]:
    """Return the positions at which a call may know something that expires. Before that, it would merely be late."""
    return list(_first_operations(call).values())[0 if call.clock_reads_ns else 1 :]


def _first_operations(call: Call) -> dict[Hashable, int]:
    """Return the position before the first operation at each place. A function may read its clock before any."""
    positions: dict[Hashable, int] = {}
    for position, (step, phase) in enumerate(takewhile(lambda moment: moment[0].kind != RETURN, call.moments)):
        if phase == "before" and step.kind != START and len(positions) < MAX_OPERATIONS:
            positions.setdefault(place_of(step), position)
    return positions
