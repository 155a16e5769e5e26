"""Decides in which order faults are injected into a test, and counts how many have been tried.

An *injection point* is one kind of fault at one operation of a test run. Many injection points are the same fault at
the same source line, and differ only in which message the server is handling. The search groups injection points by
kind of fault and source line. It tries one injection point from every group before it tries a second point from any
group. In this order, the search reaches every source line early, even if the test sends many messages. The points
at PALM's own steps come after all of these rounds. When the budget has ended, `pop_planned` has the faults of
`palm.search.planner` that are still missing.

Some races need two changes of timing: one call must start late, and another must be held up until that one has ended.
So each run that delays the start of a function is repeated with a longer delay in the calls that overtook it.

With `serve_web(realistic=True)`, each request is also sent to each other process. That needs no fault, and finds stale
caches in few runs, so it comes early.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count, zip_longest
from math import inf
from typing import NamedTuple

from palm.core.application_errors import label_of
from palm.search.faults import FAULTS, LONG_FAULTS, PLANNED_FAULTS
from palm.search.planner import Aim, faults_at, palms_own_steps, phase_of, plan_faults
from palm.sim.places import describe_places
from palm.sim.timeline.explain import cite
from palm.sim.timeline.functions import causes
from palm.sim.timeline.model import AWAIT, RETURN, START, STORE_NOT_READY, Execution, Step
from palm.sim.user_code.effects import Phase
from palm.sim.user_code.origin import SourceLine
from palm.testing.injection.injector import MILLISECONDS, Opportunity
from palm.testing.injection.plan import REQUEST, REROUTE, Plan, Point
from palm.testing.injection.runner import Run
from palm.testing.web.errors import ExplainedByFault

OTHER_SEEDS = 20
SEED_WEIGHT = 0.2
SINGLES_SHARE = 0.8
"""The fraction of the time budget after which the search starts injecting two faults per run. This threshold applies
only if the budget is too small to try every fault individually.
"""
MIN_ROUNDS_BEFORE_PAIRS = 3
MIN_DELAY_MS, MAX_DELAY_MS = 250, 2_000
"""The range of injected delays. A delay must be long enough for other messages to overtake the delayed message. The
delay must also be short enough that the delayed process is not considered dead.
"""
MAX_SECOND_FAULTS = 300
"""A limit for test runs that inject two faults. For each choice of the first fault, the search tries the second fault
at no more than this many moments.
"""
LINE_PRIORITY = 0.5
"""The latest priority at which a source line gets its first fault."""
LAST_WEIGHT = 1_000_000
"""Added to the weight of a fault that is ranked last. No group has as many points."""
STAGGER_WEIGHT = 0.35
MAX_STAGGERS = 4
"""For how many pairs of messages one function is started late while another is held up at one source line."""
FIRST_REROUTE_PRIORITY, REROUTE_WEIGHT = -0.05, 0.01
"""Five reroutes precede all faults. The others mix with the first round, so that a long test still gets faults."""
PROBE_PRIORITY = -1
"""The probe runs first, because its outcome decides the order of the other faults. See `Search._advance_probe`."""
DEFERRED_WEIGHT = 1_000
"""Added to the weight of a fault that would only end the test early. It still precedes those that are ranked last."""


class Candidate(NamedTuple):
    priority: float
    order: int
    plan: Plan
    group: Hashable
    aim: Aim | None = None
    """The planned fault that this run tries, if any."""

    @property
    def is_in_first_round(self) -> bool:
        return self.priority < 1 and type(self.group) is not PairGroup


class _Choice(NamedTuple):
    point: Point
    weight: float
    aim: Aim | None = None


@dataclass(slots=True)
class Coverage:
    """Statistics on the faults that `explore` has tried for one test."""

    points: int = 0
    points_tried: int = 0
    """The number of points whose fault was injected. A run may end or take another path before its fault."""
    pairs_tried: int = 0
    seeds_tried: int = 0
    reroutes: int = 0
    reroutes_tried: int = 0
    runs: int = 0
    expected_errors: Counter[str] = field(default_factory=Counter)
    """The number of runs that ended with an acceptable error, by the name of that error."""
    early_ends: int = 0
    """How many of those runs count towards a warning: not those of a web request's error, nor `overtime_runs`."""
    overtime_runs: int = 0
    """The number of runs that were made after the budget had ended."""
    excused_runs: int = 0
    """The number of runs that failed before a task's redelivery, and passed when the test was held until then."""
    messages_affected: int = 0
    unseen: str = ""
    """An effect of a server at which `explore` cannot inject faults, if there is one."""
    lines: dict[SourceLine, bool] = field(default_factory=dict)
    """The source lines that have a fault point, and for each whether a fault was injected there."""
    aims: dict[Aim, bool] = field(default_factory=dict)
    """The planned faults of all Hypothesis examples, and whether each has been tried. Empty once a run has failed."""
    divergence: str = ""
    """The first step at which a run differed from the fault-free run before its own fault, if any did."""
    cpu_s: float = 0.0
    tried: Counter[Hashable] = field(default_factory=Counter)
    """The number of runs for each combination of fault kind and source line. All Hypothesis examples share this
    counter, so that different examples try different combinations.
    """

    def __str__(self) -> str:
        if self.runs == 1:
            return f"failed in the first run, without faults ({self.cpu_s:.1f} s of CPU time)"
        points = (
            f"an unknown share ({self.points_tried}) of the" if self.unseen else f"{self.points_tried} of {self.points}"
        )
        text = (
            f"covered {points} fault points, {self.pairs_tried} pairs of faults and "
            f"{self.seeds_tried} other timings in {self.runs} runs ({self.cpu_s:.1f} s of CPU time)"
        )
        if self.reroutes:
            text += f"; sent a request to another process in {self.reroutes_tried} of {self.reroutes} ways"
        if self.excused_runs:
            text += f"; excused {self.excused_runs} runs that passed once the test waited for a task's redelivery"
        if self.expected_errors:
            names = ", ".join(self.expected_errors)
            text += f"; in {self.expected_errors.total()} runs the fault reached the caller as {names}"
        for fault in PLANNED_FAULTS:
            if missed := [aim.place for aim, is_tried in self.aims.items() if aim.fault == fault and not is_tried]:
                position = "after" if phase_of(fault) == "after" else "at"
                text += f"; the budget ended before a {FAULTS[fault].noun} {position} {describe_places(missed)}"
        return text


class Search:
    """A priority queue that chooses the random seed and the faults for each run of a test.

    Call `pop` to get the seed and faults for the next run of the test. After each run of the test, the caller must pass
    the finished run to `record_run`. That method may add further runs to the queue.

    Without `ranks_last`, every fault has the weight that `faults_at` gives it.
    """

    def __init__(
        self,
        baseline: Run,
        coverage: Coverage,
        faults: Collection[str],
        pause_ms: int,
        pairs: bool,
        *,
        ranks_last: bool,
    ) -> None:
        self._ranks_last = ranks_last
        self._coverage = coverage
        self._faults = faults
        self._tries_pairs = pairs
        delay_ms = min(MAX_DELAY_MS, max(MIN_DELAY_MS, 2 * baseline.timeline.longest_function_ns // MILLISECONDS))
        self._durations = {"delay": delay_ms, **dict.fromkeys(LONG_FAULTS, pause_ms)}
        self._order = count()
        self._singles: list[Candidate] = []
        self._pairs: list[Candidate] = []
        self._known_sites: set[Hashable] = set()
        self._pair_counts = Counter[Hashable]()
        self._fault_free: dict[int, list[Step]] = {}
        """The steps of the run without faults, for each seed."""
        self._known_aims: set[Aim] = set()
        self._add_singles(baseline)
        for number in range(1, OTHER_SEEDS + 1):
            priority = (number + coverage.tried["seed"]) * SEED_WEIGHT
            heappush(self._singles, Candidate(priority, next(self._order), Plan(baseline.plan.seed + number), "seed"))
        self._add_reroutes(baseline)
        self._concurrent_steps = _concurrent_steps(baseline)
        self._probe = self._advance_probe()

    def pop(self, spent_share: float, runs: int) -> Candidate | None:
        """Return the next seed and faults to try, or None if there are no more.

        `runs` is the number of test runs so far, and `spent_share` is the fraction of the time budget that they used.
        """
        can_finish_singles = spent_share * (runs + len(self._singles)) <= runs
        prefers_pairs = not self._singles or (
            spent_share > SINGLES_SHARE
            and not can_finish_singles
            and self._singles[0].priority >= MIN_ROUNDS_BEFORE_PAIRS
        )
        queue = self._pairs if self._pairs and prefers_pairs else self._singles
        return heappop(queue) if queue else None

    def pop_planned(self) -> Candidate | None:
        """Return a planned fault that has not been tried, beginning with the kills, or None if there is none."""
        missing = [item for item in self._singles if item.aim is not None and not self._coverage.aims[item.aim]]
        if not missing:
            return None
        first = min(missing, key=lambda item: (item.plan.points[0].fault != "kill", item.priority, item.order))
        self._singles.remove(first)
        heapify(self._singles)
        return first

    def abandon(self) -> None:
        """Stop counting the faults that are left, because another search will plan them again."""
        self._coverage.points -= sum(
            bool(item.plan.points) and item.plan.points[0].fault != REROUTE for item in self._singles
        )
        self._coverage.aims = {aim: True for aim, is_tried in self._coverage.aims.items() if is_tried}

    def keep_only(self, group: Hashable, aim: Aim | None) -> None:
        """Restrict the search to the kind of fault and the source line that are known to make the test fail, beginning
        with the same place.
        """
        wanted = group[0] if isinstance(group, PairGroup) else group
        kept = (item for item in self._singles if item.group == wanted)
        self._singles = sorted(item._replace(priority=-1) if aim and item.aim == aim else item for item in kept)
        self._tries_pairs = type(group) is PairGroup

    def keep_only_delays(self) -> None:
        """Restrict the search to runs that change nothing but the timing."""
        self._singles = sorted(item for item in self._singles if item.plan.is_only_delayed)
        self._pairs, self._tries_pairs = [], False

    def record_run(self, candidate: Candidate, run: Run, *, is_overtime: bool = False) -> None:
        coverage, faults = self._coverage, len(run.plan.points)
        coverage.tried[candidate.group] += 1
        coverage.overtime_runs += is_overtime
        coverage.seeds_tried += faults == 0
        is_pair, is_complete = type(candidate.group) is PairGroup, 0 < faults == len(run.injected)
        is_reroute = faults == 1 and run.plan.points[0].fault == REROUTE
        coverage.reroutes_tried += is_complete and is_reroute
        coverage.points_tried += is_complete and not is_pair and not is_reroute
        coverage.pairs_tried += is_complete and is_pair
        coverage.lines.update((fault.step.source, True) for fault in run.injected if fault.step.source)
        divergence = _divergence(run, self._fault_free[run.plan.seed]) if faults else ""
        coverage.divergence = coverage.divergence or divergence
        if candidate.aim is not None and (run.injected or not divergence):
            coverage.aims[candidate.aim] = True
        if faults == 1 and not run.injected and not divergence and not is_reroute:
            coverage.points -= 1  # the injector spared a store's last replica
        if run.error is not None and run.is_error_expected:
            coverage.expected_errors[label_of(run.error)] += 1
            is_request = any(isinstance(cause, ExplainedByFault) for cause in causes(run.error))
            coverage.early_ends += not is_request and not is_overtime
        coverage.messages_affected += any(fault.step.execution is not None for fault in run.injected)
        if run.plan == self._probe and run.is_error_expected:
            self._put_delays_first()
        if faults == 0:
            self._add_singles(run)
        elif faults == 1 and run.injected and not run.plan.points[0].overlaps:
            self._add_overlap(candidate, run)
            self._add_staggered(candidate, run)
            self._add_delays_in_shared_process(candidate, run)
            if self._tries_pairs:
                self._add_pairs(candidate, run)

    def _add_singles(self, run: Run) -> None:
        """Schedule test runs that inject one fault each. `run` is a test run without faults. Faults are scheduled at
        each code location that `run` reached and no earlier run did.
        """
        self._fault_free[run.plan.seed] = run.timeline.steps
        own_steps = palms_own_steps(run.timeline.steps)
        new_aims = self._add_aims(run, own_steps)
        groups: dict[Hashable, list[_Choice]] = defaultdict(list)
        best_of_line: dict[SourceLine, tuple[float, Hashable]] = {}
        for opportunity in run.opportunities:
            is_new = opportunity.site not in self._known_sites
            for choice in self._choices_at(opportunity, own_steps) if is_new or new_aims else ():
                fault, is_last = choice.point.fault, choice.weight >= LAST_WEIGHT
                choice = choice._replace(aim=new_aims.get((fault, opportunity.phase, opportunity.step)))
                if is_new or choice.aim is not None:
                    group: Hashable = fault, opportunity.site, is_last
                    groups[group].append(choice)
                    line = opportunity.step.source
                    if line and not is_last and choice.weight < best_of_line.get(line, (inf,))[0]:
                        best_of_line[line] = choice.weight, group
        for line, (weight, group) in best_of_line.items():
            self._coverage.lines.setdefault(line, False)
            groups[group][0] = groups[group][0]._replace(weight=min(weight, LINE_PRIORITY))
        self._known_sites.update(opportunity.site for opportunity in run.opportunities)
        for group, points in groups.items():
            self._coverage.points += len(points)
            for rank, index in enumerate(_evenly_spread(len(points)), self._coverage.tried[group]):
                point, weight, aim = points[index]
                plan = Plan(run.plan.seed, (point,))
                heappush(self._singles, Candidate(rank + weight, next(self._order), plan, group, aim))

    def _add_aims(self, run: Run, own_steps: set[Step]) -> dict[tuple[str, Phase, Step], Aim]:
        """Return the first planned fault of each aim that no earlier run has made possible."""
        in_client = {opportunity.step: opportunity.is_in_client for opportunity in run.opportunities}
        new_aims = {}
        for planned in plan_faults(list(in_client), in_client.__getitem__):
            aim = planned.aim
            if planned.fault in self._faults and planned.step not in own_steps and aim not in self._known_aims:
                self._known_aims.add(aim)
                self._coverage.aims.setdefault(aim, False)
                new_aims[planned.fault, planned.phase, planned.step] = aim
        return new_aims

    def _add_reroutes(self, baseline: Run) -> None:
        ways = [(route, skips) for route in baseline.routes for skips in range(1, route.choices)]
        self._coverage.reroutes += len(ways)
        for rank, index in enumerate(_evenly_spread(len(ways))):
            route, skips = ways[index]
            group = REROUTE, route.number, skips  # each Hypothesis example continues where the last one stopped
            priority = self._coverage.tried[group] + FIRST_REROUTE_PRIORITY + rank * REROUTE_WEIGHT
            plan = Plan(baseline.plan.seed, (Point(REROUTE, "before", REQUEST, route.number, skips=skips),))
            heappush(self._singles, Candidate(priority, next(self._order), plan, group))

    def _add_delays_in_shared_process(self, first: Candidate, run: Run) -> None:
        """If a rerouted request ran in one process with another, schedule delays in both, for races in memory."""
        [rerouted] = run.injected
        if rerouted.point.fault != REROUTE or (request := rerouted.step.execution) is None:
            return
        neighbours = [other for other in run.timeline.executions if other.instance == request.instance]
        overlapping = [other for other in neighbours if _overlap(request, other)]
        if not overlapping:
            return
        own_steps = palms_own_steps(run.timeline.steps)
        for opportunity in run.opportunities:
            if opportunity.step.execution not in (request, *overlapping):
                continue
            group = StaggerGroup(first.group, opportunity.site)
            for point, weight, _ in self._choices_at(opportunity, own_steps):
                # All reroutes share this limit, because a test may send many equal requests at once.
                if point.fault == "delay" and (rank := self._pair_counts[REROUTE, opportunity.site]) < MAX_STAGGERS:
                    self._pair_counts[REROUTE, opportunity.site] += 1
                    self._coverage.points += 1
                    plan = Plan(run.plan.seed, (rerouted.point, point))
                    heappush(self._singles, Candidate(rank + STAGGER_WEIGHT + weight, next(self._order), plan, group))

    # -- tests with concurrent requests -------------------------------------------------------------------------------

    def _advance_probe(self) -> Plan | None:
        """Move a kill in a concurrent request to the front, and return it.

        Its run shows whether the test survives an interrupted request. A kill in any other request would not, because
        even a test that does rarely catches the error of its login.
        """
        kills = [item for item in self._singles if self._is_in_concurrent_request(item, "kill")]
        if not kills:
            return None
        probe = min(kills)
        self._singles.remove(probe)
        self._singles.append(probe._replace(priority=PROBE_PRIORITY))
        heapify(self._singles)
        return probe.plan

    def _put_delays_first(self) -> None:
        """Prefer the runs that reach the test's assertions, and among those the delays that can provoke a race."""

        def penalty(candidate: Candidate) -> int:
            if not candidate.plan.is_ordinary:
                return DEFERRED_WEIGHT
            is_unpromising = candidate.plan.is_only_delayed and not self._is_in_concurrent_request(candidate, "delay")
            return int(is_unpromising)

        self._singles = sorted(item._replace(priority=item.priority + penalty(item)) for item in self._singles)

    def _is_in_concurrent_request(self, candidate: Candidate, fault: str) -> bool:
        points = candidate.plan.points
        return any(point.fault == fault and (point.kind, point.number) in self._concurrent_steps for point in points)

    # -- runs that follow from a run with one fault -------------------------------------------------------------------

    def _add_overlap(self, first: Candidate, run: Run) -> None:
        """If the test sent more messages after a fault that held something up, schedule a run in which it lasts until
        the first of them has arrived.
        """
        [injected] = run.injected
        point, waited_ns = injected.point, injected.waited_from_ns
        if point.fault not in ("pause", "delay", "slow") or waited_ns is None or injected.is_in_start:
            return
        if injected.is_late:  # the test has overlapped it already, unless it chose to wait
            return
        if point.fault == "delay" and injected.is_in_background:
            duration_ms = point.duration_ms + (waited_ns - injected.event.at_ns) // MILLISECONDS
            point = point._replace(duration_ms=min(duration_ms, self._durations["pause"]))
        is_held = waited_ns < injected.event.at_ns + point.duration_ms * MILLISECONDS
        if is_held and any(execution.began_ns > injected.until_ns for execution in run.timeline.executions):
            self._coverage.points += 1
            plan = Plan(run.plan.seed, (point._replace(overlaps=True),))
            heappush(self._singles, Candidate(first.priority, next(self._order), plan, first.group))

    def _add_staggered(self, first: Candidate, run: Run) -> None:
        """If a function was made to start late, schedule runs that hold up another call until that one has ended."""
        [late] = run.injected
        if (late.point.fault, late.point.kind) != ("delay", START):
            return
        own_steps = palms_own_steps(run.timeline.steps)
        for step, phase, site, _ in run.opportunities:
            if step.execution is late.step.execution or step.at_ns >= late.until_ns or not is_midway(step, phase):
                continue
            group = StaggerGroup(first.group, site)
            if (rank := self._pair_counts[group]) < MAX_STAGGERS and step.outcome != STORE_NOT_READY:
                self._pair_counts[group] += 1
                self._coverage.points += 1
                # A delay lasts at least twice as long as any function, so the late call ends within this one.
                held = Point("delay", phase, step.kind, step.number, late.point.duration_ms * 3 // 2)
                priority = rank + STAGGER_WEIGHT + 0.3 * (not step.writes) + self._penalty(held, step, own_steps)
                plan = Plan(run.plan.seed, (late.point, held))
                heappush(self._singles, Candidate(priority, next(self._order), plan, group))

    def _add_pairs(self, first: Candidate, run: Run) -> None:
        """Schedule test runs with two faults. Each new run repeats the fault of the earlier run `first`, and then
        injects a second fault.

        A run has the highest priority if its second fault is in code that only executes during recovery from the first
        fault. A run has the next highest priority if both faults affect the same message.
        """
        [injected] = run.injected
        affected = injected.step.execution
        own_steps = palms_own_steps(run.timeline.steps)
        first_weight = first.priority if first.priority >= LAST_WEIGHT else first.priority % 1

        def tier(opportunity: Opportunity) -> int:
            execution = opportunity.step.execution
            if opportunity.site not in self._known_sites:
                return 0
            return 1 if affected is not None and execution is not None and execution.message == affected.message else 3

        for opportunity in sorted(run.opportunities, key=tier)[:MAX_SECOND_FAULTS]:
            for point, weight, _ in self._choices_at(opportunity, own_steps):
                if injected.point.fault in LONG_FAULTS and point.fault in LONG_FAULTS:
                    continue  # together they would be one much longer pause than the test has asked for
                group = PairGroup(first.group, (point.fault, opportunity.site, tier(opportunity)))
                priority = tier(opportunity) + weight + first_weight + 2 * self._pair_counts[group]
                self._pair_counts[group] += 1
                plan = Plan(run.plan.seed, (injected.point, point))
                heappush(self._pairs, Candidate(priority, next(self._order), plan, group))

    def _choices_at(self, opportunity: Opportunity, own_steps: set[Step]) -> Iterator[_Choice]:
        step = opportunity.step
        is_journal = step.kind == "journal" or (step.kind == "postgres" and not (step.source or step.execution))
        for fault, weight in faults_at(step, opportunity.phase).items():
            if opportunity.is_in_client and not is_journal and fault not in ("kill", "pause", "delay"):
                continue  # an exception from a source or a sink ends the run by design
            if fault in self._faults and step.outcome != STORE_NOT_READY:
                point = Point(fault, opportunity.phase, step.kind, step.number, self._durations.get(fault, 0))
                yield _Choice(point, weight + self._penalty(point, step, own_steps))

    def _penalty(self, point: Point, step: Step, own_steps: set[Step]) -> int:
        # The transaction rolls back, as it does after a kill before its next statement.
        is_rollback = point[:2] == ("kill", "after") and step.writes and step.is_uncommitted
        return LAST_WEIGHT if self._ranks_last and (is_rollback or step in own_steps) else 0


class PairGroup(NamedTuple):
    first: Hashable
    second: Hashable


class StaggerGroup(PairGroup):
    """Two delays that count as one fault point: at the start of one function, and at a step of another."""


def is_midway(step: Step, phase: Phase) -> bool:
    """Return whether this is the one moment chosen between an effect of a function call and whatever it does next."""
    if step.execution is None or step.kind in (START, RETURN):
        return False
    if step.kind == AWAIT:
        return phase == "before"
    effects = step.execution.effects
    return step is effects[-1] if phase == "after" else step is not effects[0]


def _concurrent_steps(run: Run) -> set[tuple[str, int]]:
    """Return the kind and number of each step that a concurrent request made before its response."""
    messages = {route.message for route in run.routes if route.is_concurrent}
    steps = (step for request in run.timeline.executions if request.message in messages for step in request.steps)
    return {(step.kind, step.number) for step in steps if not step.is_after_response}


def _overlap(request: Execution, other: Execution) -> bool:
    """Whether each of two requests started before the other's response."""
    if request is other or not request.steps or not other.steps:
        return False
    starts = request.steps[0].index, other.steps[0].index
    return max(starts) < min(request.response_index or inf, other.response_index or inf)


def _divergence(run: Run, expected: list[Step]) -> str:
    """Describe the first step before a run's first fault that differs from the steps of the fault-free run."""
    end = run.injected[0].event.index if run.injected else None
    for step, other in zip_longest(run.timeline.steps[:end], expected[:end]):
        if step is None or other is None or (step.kind, step.source) != (other.kind, other.source):
            first, later = ("nothing more" if item is None else cite(item) for item in (other, step))
            return f"the run without faults did {first}, and a later run did {later} instead"
    return ""


def _evenly_spread(size: int) -> list[int]:
    """Return the numbers in `range(size)` in the order first, last, middle, and so on. For any n, the first n returned
    numbers are spread evenly over the range.
    """
    order, gaps = [0, size - 1][:size], [(0, size - 1)]
    for low, high in gaps:
        if high - low > 1:
            order.append(middle := (low + high) // 2)
            gaps += [(low, middle), (middle, high)]
    return order
