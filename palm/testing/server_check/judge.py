"""Judges a concurrent run of a workload: its outcome must equal that of some serial order without faults."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import replace
from functools import cache, cached_property, partial
from itertools import pairwise, permutations, product
from typing import Any, NamedTuple

from palm.search.faults import LONG_FAULTS
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.model import RETURN, START, Execution
from palm.sim.timeline.races import likeliest_race
from palm.sim.timeline.targets import targets_of
from palm.testing.findings.facts import RESULT, TASK, Fact
from palm.testing.findings.outcomes import Difference, Masks, Outcome, difference
from palm.testing.injection.injector import MILLISECONDS, Hang
from palm.testing.injection.plan import Plan, Point
from palm.testing.server_check.calls import Call, Workload
from palm.testing.server_check.error_ids import error_id
from palm.testing.server_check.frameworks import own_lines, path_of
from palm.testing.server_check.generated_ids import GeneratedIds, sources_in
from palm.testing.server_check.service_ids import (
    ServiceIds,
    count_service_ids,
    find_service_ids,
    repeated_endpoints,
    without_service_ids,
)
from palm.testing.server_check.trials import EXIT, SLOW_GAP_S, Answer, Script, Trial, Trials, is_task

RACE, LOST, EXCEPTION, HANG, REPEATED = "race", "lost effect", "new exception", "hang", "repeated effect"
STALE = "stale connection"

CONFIRMING_STARTS_S = {2: 353, 3: 787, 4: 1_499}
"""The further seeds with which the serial orders run before an error is reported, to reveal rarer random values, and
the times at which those runs begin. A fault can delay a call by minutes, so this reveals its time in any encoding.
"""
SPREAD_GAP_MS = 50
MAX_ID_SOURCES = 6
"""How many counters of a workload are studied. Each takes a run."""
_WRITTEN = re.compile(r"|OK|True|BEGIN|COMMIT|[1-9]\d* rows?.*|(INSERT 0|UPDATE|DELETE) [1-9]\d*")
_BY_POSITION = re.compile(r"(?i)(?:^|; )(?:LSET|LINSERT) (\S+)")
_MESSAGE_KINDS = ("mail", "http", "redis")
_UNDECIDED = ("FateUnknown", "DeadLettered")
"""The errors with which PALM tells the caller that a call may or may not have happened."""


class Uncheckable(Exception):
    """A workload fails even without concurrency and faults, for a reason that is not the answer of a function."""


class WorkloadVerdict(NamedTuple):
    """How a run differs from the nearest serial outcome. `detail` is the text of an exception or a hang, and `id`
    names an error that has been confirmed.
    """

    kind: str
    trial: Trial
    difference: Difference = Difference(Counter(), Counter())
    detail: str = ""
    id: str = ""

    @property
    def is_error(self) -> bool:
        return self.kind not in (REPEATED, STALE)

    @property
    def exception(self) -> str:
        """The type of a new exception, or else ""."""
        return self.detail.partition(":")[0] if self.kind == EXCEPTION else ""


class WorkloadJudge:
    """Judges the runs of one workload by its serial outcomes. Raises Uncheckable if those cannot be recorded."""

    def __init__(self, trials: Trials, workload: Workload, accepted: Collection[str]) -> None:
        """`accepted` has the ids of the errors whose outcomes count as serial ones."""
        self._trials, self._workload, self._accepted = trials, workload, accepted
        self._orders = list(dict.fromkeys(permutations(workload.calls)))
        instances = 1 if workload.shares_instance else max(2, len(workload.calls))
        self._concurrent = Script(instances=instances, is_settling=True)  # as are all but the first runs
        self._serial: dict[Trial, int] = {}
        """The runs whose outcomes are correct, and how long each has waited (ns). The window of a rate limit may pass
        during a wait, so such a run excuses only runs that took as long.
        """
        self._twins: dict[Trial, Trial] = {}
        """For each run with another seed or timing, the plain run of the same calls."""
        self._ids = GeneratedIds()
        self._service_ids: ServiceIds = {}
        """Empty, except while a run with a repeated request is judged again."""
        self._masked: object = None
        self._run_spread = cache(partial(trials.run, workload, script=self._concurrent))
        self.doubt = ""
        """Why a run that has raised a suspicion could not be judged."""
        # A replay has no other runs from which to learn what the functions do.
        is_first = not all(trials.evidence[function].executed for function in workload.functions)
        self._plain = self._add_orders(is_traced=is_first, is_settling=False)
        self.reference = self._plain[0].run.timeline
        """A run without faults, which shows what an interrupted function would have done next."""
        self.serial_answers = [answer for trial in self._plain for answer in trial.answers]
        self._executions = [execution for trial in self._plain for execution in trial.executions]
        self._effects = [step for trial in self._plain for step in trial.effects]
        self._unstudied = sources_in(self._effects, self._plain[0].redis_urls)
        has_tasks = any(map(is_task, self._executions))
        self._has_background_work = has_tasks or any(trial.has_background_steps for trial in self._plain)
        """Whether something may still run when a call has returned, and so could race with the next call."""
        if len(workload.calls) > 1 and has_tasks:
            self._add_orders(defers_tasks=True, is_settling=False)
        self._update_outcomes(self._plain[0])

    def check(
        self, plan: Plan, *, is_traced: bool, known_exceptions: Collection[str]
    ) -> tuple[Trial, WorkloadVerdict | None]:
        """Run the calls concurrently with the plan's faults. Returns the run, and how it is wrong, if it is.

        A run that raises one of the `known_exceptions` gets no verdict, which saves the runs that would confirm it.
        """
        must_retry = partial(self._is_rejected, plan)
        script = replace(self._concurrent, must_retry=must_retry, is_traced=is_traced, is_settling=False)
        trial = self._trials.run(self._workload, plan, script)
        earlier_doubt, self.doubt = self.doubt, "the budget ended before a suspicious outcome was settled"
        verdict = self._settle(trial, known_exceptions)
        if verdict is None and trial.stale_connection:
            verdict = WorkloadVerdict(STALE, trial, detail=trial.stale_connection)
        self.doubt = earlier_doubt or self._hidden_race(trial)
        if verdict is not None and verdict.id in self._accepted and verdict.kind != HANG:
            self._serial[verdict.trial] = 0
            self._update_outcomes(verdict.trial)
        return trial, verdict

    def _settle(self, trial: Trial, known_exceptions: Collection[str]) -> WorkloadVerdict | None:
        """Judge a run, and make the further runs that could excuse it."""
        plan = trial.run.plan
        if not self._twins and self._outcome(trial.facts).facts not in (outcome.facts for outcome in self._outcomes):
            self._learn_first_masks()
        verdict = self._judge(trial)
        if verdict is not None and verdict.exception in known_exceptions:
            return None
        if _is_error(verdict) and self._unstudied:
            self._learn_ids()
            verdict = self._judge(trial)
        if not _is_error(verdict):
            return verdict
        # The server may only have been busy, or may repair the damage later.
        must_retry = partial(self._is_declined, trial)
        seems_busy = any(not answer.error and must_retry(answer) for answer in trial.answers)
        if seems_busy and not has_fault(plan) and self._has_run_only_serial_code(trial):
            must_retry = partial(self._is_rejected, plan)
        script = replace(self._concurrent, is_patient=True, must_retry=must_retry)
        patient = self._trials.run(self._workload, plan, script)
        if _is_error(self._judge(patient)):
            self._add_rare_orders(trial)
            if patient.span_ns > self._plain[0].span_ns and _is_error(self._judge(patient)):
                self._add_late_orders(patient.span_ns)
        verdict = self._judge(trial)
        later = self._judge(patient)
        if not (verdict and verdict.is_error):
            return verdict
        if not (later and later.is_error):
            return later
        return self._named(later if has_fault(plan) and later.kind != RACE else verdict)

    def _is_rejected(self, plan: Plan, answer: Answer) -> bool:
        return bool(answer.error) and (has_fault(plan) or answer.is_deliberate) and self._is_new(answer)

    def _is_declined(self, trial: Trial, answer: Answer) -> bool:
        """Whether a new answer can mean "busy". It cannot if the function has made all of its usual writes."""
        if answer.error:
            return self._is_rejected(trial.run.plan, answer)
        function = f"{self._trials.subject.name}.{answer.call.function}"
        steps = (step for execution in self._executions if execution.function == function for step in execution.effects)
        usual = {own_lines(step) for step in steps if step.writes}
        has_omitted_write = any(
            usual - _sure_writes(execution) for execution in trial.executions if execution.function == function
        )
        return (has_fault(trial.run.plan) or has_omitted_write) and self._is_new(answer)

    def _has_run_only_serial_code(self, trial: Trial) -> bool:
        """Whether no call took a branch of its own for being busy, so that a new answer came from half-written data."""
        if not set(map(path_of, self._executions)).issuperset(map(path_of, trial.executions)):
            return False
        # The earlier runs may be cached without a trace.
        serial = [self._run_serially(order, Plan(0), start_s=2, is_traced=True) for order in self._orders]
        concurrent = self._trials.run(self._workload, trial.run.plan, replace(self._concurrent, is_traced=True))
        return _instructions_of([concurrent]) <= _instructions_of(serial)

    def _named(self, verdict: WorkloadVerdict) -> WorkloadVerdict:
        cause = verdict.detail.partition(":")[0]
        if verdict.kind == HANG:
            stuck = [
                execution.effects[-1]
                for execution in verdict.trial.executions
                if not execution.outcome and execution.effects
            ]
            cause = " ".join(sorted({step.description.partition(" ")[0] for step in stuck}))
        id = error_id(self._trials.subject.name, self._workload, verdict.kind, verdict.difference, cause)
        return verdict._replace(id=id)

    def _hidden_race(self, trial: Trial) -> str:
        """Describe a race on a value that is masked as a whole, so that a lost update would not show."""
        hidden = {fact.place: fact for fact in trial.state if self._masks.hides(fact)}
        race = likeliest_race(trial.executions) if hidden else None
        if race is None or race.read.description.startswith(("stat ", "access ")):  # these read no value
            return ""
        targets = [hidden[written.name].target for written in targets_of(race.write) if written.name in hidden]
        return f"two calls raced on {targets[0]}, whose value differs in every run" if targets else ""

    def _learn_ids(self) -> None:
        for source in self._unstudied[:MAX_ID_SOURCES]:
            twice = self._workload._replace(calls=self._workload.calls * 2)
            trial = self._trials.run(twice, Plan(0), replace(self._concurrent, is_serial=True, advanced=source))
            self._ids.learn(source, trial.advances, trial.facts)
        self._unstudied = []

    def _outcome(self, facts: Iterable[Fact]) -> Outcome:
        outcome = self._masks.apply(self._ids.marked(facts))
        return outcome._replace(facts=without_service_ids(outcome.facts, self._service_ids))

    def _skipped_ids(self, trial: Trial) -> WorkloadVerdict | None:
        """Return a question if a counter has issued more ids than in any serial order. Some numbers allow no gaps."""
        actual, *serial = (Counter(filter(self._ids.is_counter, run.state)) for run in (trial, *self._serial))
        if actual in serial:
            return None
        return WorkloadVerdict(REPEATED, trial, Difference(serial[0] - actual, actual - serial[0]))

    def _misordered(self, trial: Trial) -> WorkloadVerdict | None:
        """Return an error if a list that calls change by position has its items in no serial order."""
        commands = "; ".join(step.description for step in self._effects if step.kind == "redis")
        for key in sorted(set(_BY_POSITION.findall(commands))):
            actual, *serial = (self._list_at(key, run) for run in (trial, *self._serial))
            if actual.fields and actual not in serial:  # the list may have expired
                return WorkloadVerdict(RACE, trial, Difference(Counter(serial[:1]), Counter([actual])))
        return None

    def _list_at(self, key: str, trial: Trial) -> Fact:
        items = [item for fact in trial.state if fact[:2] == ("redis", key) for item in self._outcome([fact]).facts]
        fields = [(f"{n}.{name}".rstrip("."), text) for n, item in enumerate(items) for name, text in item.fields]
        return Fact("redis", key, tuple(fields))

    def _without_leftovers(self, trial: Trial) -> list[Fact]:
        """Return the facts without the temporary files, which a crash may always leave behind.

        Their names can be random, so they are recognized by the code that opens them: its files outlast no serial run.
        """
        opened = [(place, name, run) for run in self._plain for place, name in _opened_files(run)]
        lasting = {place for place, name, run in opened if name in run.files}
        temporary = {place for place, _, _ in opened} - lasting
        names = {name for place, name in _opened_files(trial) if place in temporary}
        names -= {name for run in self._plain for name in run.files}
        return [fact for fact in trial.facts if fact.kind != "file" or fact.place not in names]

    def _run_serially(self, calls: Sequence[Call], plan: Plan, **changes: Any) -> Trial:
        script = replace(self._concurrent, is_serial=True, **changes)
        trial = self._trials.run(self._workload._replace(calls=tuple(calls)), plan, script)
        if not plan.points and trial.failure:
            raise Uncheckable(trial.failure)
        return trial

    def _add_orders(self, seed: int = 0, **changes: Any) -> list[Trial]:
        """Run each serial order with some `changes` to the script, and count the outcomes as correct."""
        trials = [self._run_serially(order, Plan(seed), **changes) for order in self._orders]
        self._serial |= dict.fromkeys(trials, 0)
        return trials

    def _learn_masks(self, seed: int, **changes: Any) -> None:
        self._twins.update(zip(self._add_orders(seed, **changes), self._plain, strict=True))

    def _learn_first_masks(self) -> None:
        self._learn_masks(1, is_slow=True)
        if late := [slow for slow, plain in self._twins.items() if _behaviour_of(slow) != _behaviour_of(plain)]:
            self._serial |= dict.fromkeys(late, round(SLOW_GAP_S * NANOSECONDS))
            self._learn_masks(1, start_s=1)  # short runs need masks too

    def _update_outcomes(self, trial: Trial) -> None:
        """Mask the serial outcomes that can excuse a run, unless nothing has been learned since the last time."""
        span_ns = trial.span_ns
        serial = [run for run, wait_ns in self._serial.items() if wait_ns <= span_ns]
        twins = [(plain, twin) for twin, plain in self._twins.items() if self._serial.get(twin, 0) <= span_ns]
        if self._masked != (serial, twins, self._unstudied, self._service_ids):
            self._masked = serial, twins, self._unstudied, self._service_ids
            self._masks = Masks([[self._ids.marked(run.facts) for run in pair] for pair in twins])
            self._outcomes = [self._outcome(run.facts) for run in serial]
            places = {fact[:2] for outcome in self._outcomes for fact in outcome.facts}
            self._difference = partial(difference, serial_places=places)

    def _add_rare_orders(self, trial: Trial) -> None:
        """Make the serial runs that are needed only before an error is reported."""
        calls = self._workload.calls
        self._add_orders(is_patient=True)
        if len(calls) > 1 and not self._has_background_work:
            self._add_orders(is_hurried=True)
        for seed, start_s in CONFIRMING_STARTS_S.items():
            self._learn_masks(seed, start_s=start_s)
        self._add_spread_orders(trial)
        if has_fault(trial.run.plan):
            # Some values vary only once a call is repeated, such as the tokens that a bucket has gained since.
            plain, twin = (self._run_serially((*calls, calls[0]), Plan(seed)) for seed in (0, 1))
            self._twins[twin] = plain

    def _add_late_orders(self, wait_ns: int) -> None:
        """Run the serial orders with a wait before one call, because a delay or a fault also lets time pass."""
        for order, late in product(self._orders, range(len(self._workload.calls))):
            self._serial[self._run_serially(order, Plan(0), waits_ns=(*[0] * late, wait_ns))] = wait_ns

    def _add_spread_orders(self, trial: Trial) -> None:
        """Run the calls one at a time on the instances that they had in `trial`, whose memory may differ.

        The calls are sent at once, so that they are routed alike, and all but one start late.
        """
        calls = trial.executions[: len(self._workload.calls)]
        steps = [step for call in calls for step in call.steps if step.kind == START]
        if len({step.instance for step in steps}) < 2 or self._has_background_work:
            return
        gap_ms = SPREAD_GAP_MS + 2 * self._plain[0].run.timeline.longest_function_ns // MILLISECONDS
        for _, *later in permutations(steps):
            delays = (Point("delay", "before", START, step.number, turn * gap_ms) for turn, step in enumerate(later, 1))
            points = tuple(sorted(delays, key=lambda point: point.number))
            spread = self._run_spread(Plan(trial.run.plan.seed, points))
            if not spread.failure and _is_one_at_a_time(spread):
                self._serial[spread] = 0

    def _is_new(self, answer: Answer) -> bool:
        facts = self._outcome([answer.fact]).facts
        return answer.error not in _UNDECIDED and not any(facts <= outcome.facts for outcome in self._outcomes)

    def _judge(self, trial: Trial) -> WorkloadVerdict | None:
        """Compare a run with the serial ones. If it has repeated a request, the service's ids may differ."""
        verdict = self._compare(trial)
        if not _is_error(verdict) or not (ids := self._learn_service_ids(trial)):
            return verdict
        if not has_fault(trial.run.plan) and self._disagrees_on_service_id(trial, ids):
            return verdict
        self._service_ids = ids
        try:
            without_ids = self._compare(trial)
        finally:
            self._service_ids = {}
            self._update_outcomes(trial)
        return verdict if _is_error(without_ids) else without_ids

    def _disagrees_on_service_id(self, trial: Trial, ids: ServiceIds) -> bool:
        """Whether the callers and the stored data have more different ids than after any serial order.

        It does not matter which of two requests has won a race, provided that everyone uses that request's id.
        """
        outcomes = [self._outcome(trial.facts), *self._outcomes]
        actual, *serial = (count_service_ids(filter(_is_kept, outcome.facts), ids) for outcome in outcomes)
        return actual > max(serial)

    def _learn_service_ids(self, trial: Trial) -> ServiceIds:
        endpoints = repeated_endpoints(trial.state, (plain.state for plain in self._plain))
        if not endpoints:
            return {}
        ids: ServiceIds = {}
        script = replace(self._concurrent, is_serial=True, doubled_endpoints=endpoints)
        for order, plain in zip(self._orders, self._plain, strict=True):
            doubled = self._trials.run(self._workload._replace(calls=order), Plan(0), script)
            found = find_service_ids(self._outcome(plain.facts).facts, self._outcome(doubled.facts).facts)
            ids |= {position: min(first, ids.get(position, first)) for position, first in found.items()}
        return ids

    def _compare(self, trial: Trial) -> WorkloadVerdict | None:
        if isinstance(trial.run.error, Hang):
            return WorkloadVerdict(HANG, trial, detail=str(trial.run.error))
        if trial.problem:
            raise Uncheckable(trial.problem)
        self._update_outcomes(trial)
        is_after_fault = has_fault(trial.run.plan)
        outcome = self._outcome(self._without_leftovers(trial) if is_after_fault else trial.facts)
        candidates = [(self._difference(outcome.facts, serial.facts), serial) for serial in self._outcomes]
        gap, nearest = min(candidates, key=lambda pair: (pair[0].size, pair[1].links != outcome.links))
        if trial.exit and not is_after_fault:  # after one, a server may exit in order to be restarted
            return WorkloadVerdict(EXCEPTION, trial, gap, f"{EXIT}: {trial.exit}")
        if not gap.size and nearest.links == outcome.links:
            return self._misordered(trial) or self._skipped_ids(trial)
        if self._has_reported_fault(trial, gap):
            return None
        if not gap.size:
            gap = self._difference(outcome.numbered, nearest.numbered)
        elif len(set(self._workload.calls)) == 1 and _is_only_sent_twice(trial, gap, nearest):
            if is_after_fault or _count_kept_ids(outcome) <= _count_kept_ids(nearest):
                return WorkloadVerdict(REPEATED, trial, gap)
            gap = self._difference(outcome.numbered, nearest.numbered)
        new_errors = [
            f"{answer.error}: {answer.value}" for answer in trial.answers if answer.error and self._is_new(answer)
        ]
        is_single = len(self._workload.calls) == 1
        may_be_repetition = is_after_fault and not (is_single and new_errors)
        if may_be_repetition and (repeated := self._repetition(trial, outcome, is_single)) is not None:
            return WorkloadVerdict(REPEATED, trial, repeated if repeated.size else gap)
        if new_errors:
            return WorkloadVerdict(EXCEPTION, trial, gap, new_errors[0])
        if _has_failed_task(gap):
            raised = [execution.result for execution in trial.executions if execution.outcome == "raised"]
            return WorkloadVerdict(
                EXCEPTION, trial, gap, f"{EXIT}: {trial.exit}" if trial.exit else "".join(raised[-1:])
            )
        # A paused call can race with its own redelivery.
        can_race = not is_single or any(point.fault == "pause" for point in trial.run.plan.points)
        is_lost = is_after_fault and _state(gap.missing) and not (can_race and _state(gap.extra))
        return WorkloadVerdict(LOST if is_lost else RACE, trial, gap)

    def _has_reported_fault(self, trial: Trial, gap: Difference) -> bool:
        """Whether the server or PALM reported the fault as a final failure, so that nothing was lost in silence."""
        faults = {point.fault for point in trial.run.plan.points}
        return (
            any(answer.error in _UNDECIDED for answer in trial.answers)
            or (_has_failed_task(gap) and not faults.isdisjoint({"refuse", *LONG_FAULTS}))
            or ("refuse" in faults and any(not answer.error and self._is_new(answer) for answer in trial.first_answers))
        )

    def _repetition(self, trial: Trial, outcome: Outcome, is_single: bool) -> Difference | None:
        """If the only difference from a serial outcome is that something was done twice, return that difference.

        Each place must then hold at least what it holds after a serial order, or after one that repeats a call.
        """
        gaps = [self._difference(outcome.facts, serial.facts) for serial in self._outcomes]
        gaps.sort(key=lambda gap: gap.size)
        for gap in gaps:
            has_same_state = not _state(gap.missing) and not _state(gap.extra)
            is_only_answer = has_same_state and not any(answer.error for answer in trial.answers)
            if is_only_answer or not gap.missing or (is_single and not _state(gap.missing)):
                return gap
        for repeating in self._repeating:
            twice = self._difference(outcome.facts, self._outcome(repeating.facts).facts)
            has_known_answers = is_single or all(fact.kind != RESULT for fact in twice.extra)
            for gap in gaps if has_known_answers else ():
                if _places(gap.missing).isdisjoint(_places(twice.missing)):
                    return gap
        return None

    @cached_property
    def _repeating(self) -> list[Trial]:
        """The serial runs in which a caller repeats its call, or in which a call or task is delivered twice."""
        calls = self._workload.calls
        orders = dict.fromkeys(order for call in calls for order in permutations((*calls, call)))
        trials = [self._run_serially(order, Plan(0)) for order in orders]
        for order, plain in zip(self._orders, self._plain, strict=True):
            for step in plain.run.timeline.steps:
                if step.kind == RETURN and step.execution in plain.executions:
                    plan = Plan(0, (Point("duplicate", "after", RETURN, step.number),))
                    trials.append(self._run_serially(order, plan))
        return [trial for trial in trials if trial.run.error is None]


def has_fault(plan: Plan) -> bool:
    """Whether a plan does more than change the timing."""
    return any(point.fault != "delay" for point in plan.points)


def _is_error(verdict: WorkloadVerdict | None) -> bool:
    return verdict is not None and verdict.is_error


def _behaviour_of(trial: Trial) -> list[Hashable]:
    """Return the paths of a run's calls, and their answers as far as those cannot be times or ids."""
    answers = [(answer.error, answer.value is True, answer.value is False) for answer in trial.answers]
    return [*map(path_of, trial.executions), *answers]


def _instructions_of(trials: Iterable[Trial]) -> set[Hashable]:
    return {(code, end) for trial in trials for code, visits in trial.executed.items() for _, end in visits.arcs}


def _is_one_at_a_time(trial: Trial) -> bool:
    """Whether each function has ended before the next took any step beyond its start."""
    spans = sorted(
        (execution.steps[1].index, execution.steps[-1].index) for execution in trial.executions if execution.steps[1:]
    )
    return all(end < start for (_, end), (start, _) in pairwise(spans))


def _sure_writes(execution: Execution) -> set[Hashable]:
    """Return the places at which an execution has written, leaving out those where a condition may have failed."""
    return {own_lines(step) for step in execution.effects if step.kind != "http" and _WRITTEN.fullmatch(step.outcome)}


def _opened_files(trial: Trial) -> list[tuple[Hashable, str]]:
    """Return the place in the code and the name of each file that was opened for writing."""
    steps = [step for step in trial.effects if step.kind == "file" and step.description.startswith("open ")]
    return [(own_lines(step), target.name) for step in steps for target in targets_of(step)]


def _state(facts: Iterable[Fact]) -> list[Fact]:
    return [fact for fact in facts if fact.kind != RESULT]


def _places(facts: Iterable[Fact]) -> set[tuple[str, str]]:
    return {fact[:2] for fact in _state(facts)}


def _is_only_sent_twice(trial: Trial, gap: Difference, serial: Outcome) -> bool:
    """Whether mail, requests or queue items were sent twice, with no other difference. Equal calls that overlap can
    cause this in any server that delivers at least once, whereas a transaction can prevent a second row, or a second
    item if the function keeps all its data in Redis.
    """
    is_only_redis = all(step.kind == "redis" for step in trial.effects)
    is_message = not is_only_redis and all(fact in serial.facts and fact.kind in _MESSAGE_KINDS for fact in gap.extra)
    return is_message and not gap.missing


def _is_kept(fact: Fact) -> bool:
    """Whether a fact is an answer or stored data, as opposed to a message that was sent."""
    return fact.kind not in _MESSAGE_KINDS


def _count_kept_ids(outcome: Outcome) -> int:
    """Return how many different random or generated ids the answers and the stored data have."""
    return sum(any(_is_kept(fact) for (fact, _), _ in places) for places in outcome.links.elements())


def _has_failed_task(gap: Difference) -> bool:
    return any(fact.kind == TASK and ("state", '"failed"') in fact.fields for fact in gap.extra)
