"""Judges a concurrent run of a workload: its outcome must equal that of some serial order without faults."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import pairwise, permutations, product

from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.model import RETURN, START, Execution
from palm.sim.timeline.races import likeliest_race
from palm.sim.timeline.targets import targets_of
from palm.testing.checker.calls import Call, Workload
from palm.testing.checker.error_ids import error_id
from palm.testing.checker.frameworks import own_lines, path_of
from palm.testing.checker.generated_ids import GeneratedIds, sources_in
from palm.testing.checker.outcomes import Difference, Masks, Outcome, difference
from palm.testing.checker.state import RESULT, TASK, Fact
from palm.testing.checker.trials import EXIT, SLOW_GAP_S, Answer, Script, Trial, Trials, is_task
from palm.testing.explorer.injector import MILLISECONDS, Hang
from palm.testing.explorer.plan import LONG_FAULTS, Plan, Point
from palm.testing.explorer.search import longest_function_ns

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


@dataclass(frozen=True, slots=True)
class Verdict:
    """How a run differs from the nearest serial outcome. `detail` is the text of an exception or a hang, and `id`
    names an error that has been confirmed.
    """

    kind: str
    trial: Trial
    difference: Difference
    detail: str = ""
    id: str = ""

    @property
    def is_error(self) -> bool:
        return self.kind not in (REPEATED, STALE)


class Oracle:
    """The serial outcomes of one workload. Raises Uncheckable if they cannot be recorded."""

    def __init__(self, trials: Trials, workload: Workload, accepted: Collection[str]) -> None:
        """`accepted` has the ids of the errors whose outcomes count as serial ones."""
        self._trials, self._workload, self._accepted = trials, workload, accepted
        self._orders = list(dict.fromkeys(permutations(workload.calls)))
        instances = 1 if workload.shares_instance else max(2, len(workload.calls))
        self._in_order = Script(is_serial=True, instances=instances)
        # A replay has no other runs from which to learn what the functions do.
        is_first = not all(trials.evidence[function].executed for function in workload.functions)
        first = replace(self._in_order, is_traced=is_first)
        self._plain = [self._run_serially(order, Plan(0), first) for order in self._orders]
        self.reference = self._plain[0].run.timeline
        """A run without faults, which shows what an interrupted function would have done next."""
        self.doubt = ""
        """Why a run that has raised a suspicion could not be judged."""
        self._serial = list(self._plain)
        self._twins: list[tuple[Trial, Trial]] = []
        self._late: list[tuple[Trial, int]] = []
        """The serial runs in which the window of a rate limit may have passed, and how long each has waited (ns)."""
        self._ignored: set[int] = set()
        """The ids of those that have waited for longer than the run under judgement took."""
        self._ids = GeneratedIds()
        self._is_confirmed = False
        self._spread_seeds: set[int] = set()
        self._unstudied = sources_in((step for one in self._plain for step in one.effects), self._plain[0].redis_urls)
        executions = [execution for trial in self._plain for execution in trial.executions]
        self._writes: dict[str, set[Hashable]] = defaultdict(set)
        """For each function, the places at which it writes in serial runs."""
        for execution in executions:
            self._writes[execution.function].update(own_lines(step) for step in execution.effects if step.writes)
        self._concurrent = Script(instances=instances)
        has_tasks = any(map(is_task, executions))
        self._has_background_work = has_tasks or any(trial.has_background_steps for trial in self._plain)
        """Whether something may still run when a call has returned, and so could race with the next call."""
        if len(workload.calls) > 1 and has_tasks:
            deferring = replace(self._in_order, defers_tasks=True)
            self._serial += [self._run_serially(order, Plan(0), deferring) for order in self._orders]
        self._apply_masks()

    def check(self, plan: Plan, *, is_traced: bool) -> tuple[Trial, Verdict | None]:
        """Run the calls concurrently with the plan's faults. Returns the run, and how it is wrong, if it is."""
        has_fault = bool(plan.points) and not plan.is_only_delayed
        script = replace(self._concurrent, must_retry=partial(self._is_rejected, has_fault), is_traced=is_traced)
        trial = self._trials.run(self._workload, plan, script)
        earlier_doubt, self.doubt = self.doubt, "the budget ended before a suspicious outcome was settled"
        with self._trials.settling():
            verdict = self._settle(trial, has_fault)
        if verdict is None and trial.stale_connection:
            verdict = Verdict(STALE, trial, Difference(Counter(), Counter()), trial.stale_connection)
        self.doubt = earlier_doubt or self._hidden_race(trial)
        if verdict is not None and verdict.id in self._accepted and verdict.kind != HANG:
            self._serial.append(verdict.trial)
            self._apply_masks()
        return trial, verdict

    def has_success(self, function: str) -> bool:
        """Whether a call of the function returns in some serial order."""
        return any(not one.error and one.call.function == function for trial in self._plain for one in trial.answers)

    def _settle(self, trial: Trial, has_fault: bool) -> Verdict | None:
        """Judge a run, and make the further runs that could excuse it."""
        if not self._twins and not self._is_serializable(trial):
            self._learn_masks(1, replace(self._in_order, is_slow=True))
            if self._late:  # short runs need masks too
                self._learn_masks(1, replace(self._in_order, start_s=1))
        verdict = self._judge(trial, has_fault)
        if _is_error(verdict) and self._unstudied:
            self._learn_ids()
            verdict = self._judge(trial, has_fault)
        if not _is_error(verdict):
            return verdict
        # The server may only have been busy, or may repair the damage later.
        must_retry = partial(self._is_declined, has_fault, trial)
        seems_busy = any(not answer.error and must_retry(answer) for answer in trial.answers)
        if seems_busy and not has_fault and self._has_run_only_serial_code(trial):
            must_retry = partial(self._is_rejected, has_fault)
        script = replace(self._concurrent, is_patient=True, must_retry=must_retry)
        patient = self._trials.run(self._workload, trial.run.plan, script)
        if _is_error(self._judge(patient, has_fault)):
            self._confirm_masks()
            self._add_spread_orders(trial)
            if has_fault:
                self._learn_repetition_masks()
            if patient.span_ns > self._plain[0].span_ns and _is_error(self._judge(patient, has_fault)):
                self._add_late_orders(patient.span_ns)
        verdict, later = (self._judge(one, has_fault) for one in (trial, patient))
        if not _is_error(verdict):
            return verdict
        if not _is_error(later):
            return later
        assert verdict is not None and later is not None, "both are errors"
        return self._named(later if has_fault and later.kind != RACE else verdict)

    def _ignore_later_than(self, trial: Trial) -> None:
        ignored = {id(late) for late, wait_ns in self._late if wait_ns > trial.span_ns}
        if ignored != self._ignored:
            self._ignored = ignored
            self._apply_masks()

    def _is_rejected(self, has_fault: bool, answer: Answer) -> bool:
        return bool(answer.error) and (has_fault or answer.is_deliberate) and self._is_new(answer)

    def _is_declined(self, has_fault: bool, trial: Trial, answer: Answer) -> bool:
        """Whether a new answer can mean "busy". It cannot if the function has made all of its usual writes."""
        function = f"{self._trials.subject.name}.{answer.call.function}"
        made = [_sure_writes(execution) for execution in trial.executions if execution.function == function]
        may_be_busy = not answer.error and (has_fault or any(self._writes[function] - writes for writes in made))
        return self._is_rejected(has_fault, answer) or (may_be_busy and self._is_new(answer))

    def _has_run_only_serial_code(self, trial: Trial) -> bool:
        """Whether no call took a branch of its own for being busy, so that a new answer came from half-written data."""
        paths = {path_of(execution) for one in self._plain for execution in one.executions}
        if not paths.issuperset(map(path_of, trial.executions)):
            return False
        script = replace(self._in_order, start_s=2, is_traced=True)  # the earlier runs may be cached without a trace
        serial = [self._run_serially(order, Plan(0), script) for order in self._orders]
        concurrent = self._trials.run(self._workload, trial.run.plan, replace(self._concurrent, is_traced=True))
        return _instructions_of([concurrent]) <= _instructions_of(serial)

    def _named(self, verdict: Verdict) -> Verdict:
        cause = verdict.detail.partition(":")[0]
        if verdict.kind == HANG:
            stuck = [one.effects[-1] for one in verdict.trial.executions if not one.outcome and one.effects]
            cause = " ".join(sorted({step.description.partition(" ")[0] for step in stuck}))
        id = error_id(self._trials.subject.name, self._workload, verdict.kind, verdict.difference, cause)
        return replace(verdict, id=id)

    def _hidden_race(self, trial: Trial) -> str:
        """Describe a race on a value that is masked as a whole, so that a lost update would not show."""
        hidden = {fact.place: fact for fact in trial.state if self._masks.hides(fact)}
        race = likeliest_race(trial.executions) if hidden else None
        has_read_value = race is not None and not race.read.description.startswith(("stat ", "access "))
        for target in targets_of(race.write) if race and has_read_value else ():
            if target.name in hidden:
                return f"two calls raced on {hidden[target.name].target}, whose value differs in every run"
        return ""

    def _learn_ids(self) -> None:
        for source in self._unstudied[:MAX_ID_SOURCES]:
            twice = self._workload._replace(calls=self._workload.calls * 2)
            trial = self._trials.run(twice, Plan(0), replace(self._in_order, advanced=source))
            self._ids.learn(source, trial.advances, trial.facts)
        self._unstudied = []
        self._apply_masks()

    def _outcome(self, facts: Iterable[Fact]) -> Outcome:
        return self._masks.apply(self._ids.marked(facts))

    def _skipped_ids(self, trial: Trial) -> Verdict | None:
        """Return a question if a counter has issued more ids than in any serial order. Some numbers allow no gaps."""
        actual, *serial = (Counter(filter(self._ids.is_counter, one.state)) for one in (trial, *self._serial))
        if actual in serial:
            return None
        return Verdict(REPEATED, trial, Difference(serial[0] - actual, actual - serial[0]))

    def _misordered(self, trial: Trial) -> Verdict | None:
        """Return an error if a list that calls change by position has its items in no serial order."""
        steps = [step for one in self._plain for step in one.effects if step.kind == "redis"]
        for key in sorted({key for step in steps for key in _BY_POSITION.findall(step.description)}):
            actual, *serial = (self._list_at(key, one) for one in (trial, *self._serial))
            if actual.fields and actual not in serial:  # the list may have expired
                return Verdict(RACE, trial, Difference(Counter(serial[:1]), Counter([actual])))
        return None

    def _list_at(self, key: str, trial: Trial) -> Fact:
        items = [item for fact in trial.state if fact[:2] == ("redis", key) for item in self._outcome([fact]).facts]
        fields = [(f"{n}.{name}".rstrip("."), text) for n, item in enumerate(items) for name, text in item.fields]
        return Fact("redis", key, tuple(fields))

    def _without_leftovers(self, trial: Trial) -> list[Fact]:
        """Return the facts without the temporary files, which a crash may always leave behind.

        Their names can be random, so they are recognized by the code that opens them: its files outlast no serial run.
        """
        opened = [(place, name, one) for one in self._plain for place, name in _opened_files(one)]
        lasting = {place for place, name, one in opened if name in one.files}
        temporary = {place for place, _, _ in opened} - lasting
        names = {name for place, name in _opened_files(trial) if place in temporary}
        names -= {name for one in self._plain for name in one.files}
        return [fact for fact in trial.facts if fact.kind != "file" or fact.place not in names]

    def _run_serially(self, calls: Sequence[Call], plan: Plan, script: Script) -> Trial:
        trial = self._trials.run(self._workload._replace(calls=tuple(calls)), plan, script)
        if not plan.points and (trial.problem or trial.run.error):
            raise Uncheckable(trial.problem or str(trial.run.error))
        return trial

    def _learn_masks(self, seed: int, script: Script) -> None:
        for order, plain in zip(self._orders, self._plain, strict=True):
            self._serial.append(twin := self._run_serially(order, Plan(seed), script))
            self._twins.append((plain, twin))
            if script.is_slow and _behaviour_of(twin) != _behaviour_of(plain):
                self._late.append((twin, round(SLOW_GAP_S * NANOSECONDS)))
        self._apply_masks()

    def _apply_masks(self) -> None:
        twins = [(one, other) for one, other in self._twins if id(other) not in self._ignored]
        self._masks = Masks([(self._ids.marked(one.facts), self._ids.marked(other.facts)) for one, other in twins])
        self._outcomes = [self._outcome(trial.facts) for trial in self._serial if id(trial) not in self._ignored]
        self._places = {fact[:2] for outcome in self._outcomes for fact in outcome.facts}

    def _confirm_masks(self) -> None:
        if not self._is_confirmed:
            self._is_confirmed = True
            patient = replace(self._in_order, is_patient=True)
            self._serial += [self._run_serially(order, Plan(0), patient) for order in self._orders]
            if len(self._workload.calls) > 1 and not self._has_background_work:
                hurried = replace(self._in_order, is_hurried=True)
                self._serial += [self._run_serially(order, Plan(0), hurried) for order in self._orders]
            for seed, start_s in CONFIRMING_STARTS_S.items():
                self._learn_masks(seed, replace(self._in_order, start_s=start_s))

    def _learn_repetition_masks(self) -> None:
        """Mask what varies only once a call is repeated, such as the tokens that a bucket has gained since."""
        calls = (*self._workload.calls, self._workload.calls[0])
        one, other = (self._run_serially(calls, Plan(seed), self._in_order) for seed in (0, 1))
        self._twins.append((one, other))
        self._apply_masks()

    def _add_late_orders(self, wait_ns: int) -> None:
        """Run the serial orders with a wait before one call, because a delay or a fault also lets time pass."""
        for order, late in product(self._orders, range(len(self._workload.calls))):
            trial = self._run_serially(order, Plan(0), replace(self._in_order, waits_ns=(*[0] * late, wait_ns)))
            self._serial.append(trial)
            self._late.append((trial, wait_ns))
        self._apply_masks()

    def _add_spread_orders(self, trial: Trial) -> None:
        """Run the calls one at a time on the instances that they had in `trial`, whose memory may differ.

        The calls are sent at once, so that they are routed alike, and all but one start late.
        """
        seed, count = trial.run.plan.seed, len(self._workload.calls)
        steps = [step for one in trial.executions[:count] for step in one.steps if step.kind == START]
        is_spread = len({step.instance for step in steps}) > 1
        if not is_spread or seed in self._spread_seeds or self._has_background_work:
            return
        self._spread_seeds.add(seed)
        gap_ms = SPREAD_GAP_MS + 2 * longest_function_ns(self._plain[0].run) // MILLISECONDS
        for _, *later in permutations(steps):
            delays = (Point("delay", "before", START, step.number, turn * gap_ms) for turn, step in enumerate(later, 1))
            points = tuple(sorted(delays, key=lambda point: point.number))
            spread = self._trials.run(self._workload, Plan(seed, points), self._concurrent)
            if spread.run.error is None and not spread.problem and _is_one_at_a_time(spread):
                self._serial.append(spread)
        self._apply_masks()

    def _is_serializable(self, trial: Trial) -> bool:
        facts = self._outcome(trial.facts).facts
        return any(facts == outcome.facts for outcome in self._outcomes)

    def _is_new(self, answer: Answer) -> bool:
        facts = self._outcome([answer.fact]).facts
        return answer.error not in _UNDECIDED and not any(facts <= outcome.facts for outcome in self._outcomes)

    def _judge(self, trial: Trial, has_fault: bool) -> Verdict | None:
        if isinstance(trial.run.error, Hang):
            return Verdict(HANG, trial, Difference(Counter(), Counter()), str(trial.run.error))
        if trial.problem:
            raise Uncheckable(trial.problem)
        self._ignore_later_than(trial)
        outcome = self._outcome(self._without_leftovers(trial) if has_fault else trial.facts)
        candidates = [(self._difference(outcome.facts, serial.facts), serial) for serial in self._outcomes]
        gap, nearest = min(candidates, key=lambda pair: (pair[0].size, pair[1].links != outcome.links))
        if trial.exit and not has_fault:  # after a fault, a server may exit in order to be restarted
            return Verdict(EXCEPTION, trial, gap, f"{EXIT}: {trial.exit}")
        if not gap.size and nearest.links == outcome.links:
            return self._misordered(trial) or self._skipped_ids(trial)
        if self._has_reported_fault(trial, gap):
            return None
        if not gap.size:
            gap = self._difference(outcome.numbered, nearest.numbered)
        elif len(set(self._workload.calls)) == 1 and _is_only_sent_twice(trial, gap, nearest):
            return Verdict(REPEATED, trial, gap)
        if has_fault and (repeated := self._repetition(trial, outcome)) is not None:
            return Verdict(REPEATED, trial, repeated if repeated.size else gap)
        for answer in trial.answers:
            if answer.error and self._is_new(answer):
                return Verdict(EXCEPTION, trial, gap, f"{answer.error}: {answer.value}")
        if _has_failed_task(gap):
            raised = [one.result for one in trial.executions if one.outcome == "raised"]
            return Verdict(EXCEPTION, trial, gap, f"{EXIT}: {trial.exit}" if trial.exit else "".join(raised[-1:]))
        # A paused call can race with its own redelivery.
        can_race = len(self._workload.calls) > 1 or any(point.fault == "pause" for point in trial.run.plan.points)
        is_lost = has_fault and _state(gap.missing) and not (can_race and _state(gap.extra))
        return Verdict(LOST if is_lost else RACE, trial, gap)

    def _difference(self, actual: Counter[Fact], expected: Counter[Fact]) -> Difference:
        return difference(actual, expected, self._places)

    def _has_reported_fault(self, trial: Trial, gap: Difference) -> bool:
        """Whether the server or PALM reported the fault as a final failure, so that nothing was lost in silence."""
        faults = {point.fault for point in trial.run.plan.points}
        return (
            any(answer.error in _UNDECIDED for answer in trial.answers)
            or (_has_failed_task(gap) and not faults.isdisjoint({"refuse", *LONG_FAULTS}))
            or ("refuse" in faults and any(not one.error and self._is_new(one) for one in trial.first_answers))
        )

    def _repetition(self, trial: Trial, outcome: Outcome) -> Difference | None:
        """If the only difference from a serial outcome is that something was done twice, return that difference.

        Each place must then hold at least what it holds after a serial order, or after one that repeats a call.
        """
        is_single = len(self._workload.calls) == 1
        if is_single and any(answer.error and self._is_new(answer) for answer in trial.answers):
            return None
        gaps = sorted((self._difference(outcome.facts, one.facts) for one in self._outcomes), key=lambda gap: gap.size)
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
        trials = [self._run_serially(order, Plan(0), self._in_order) for order in orders]
        for order, plain in zip(self._orders, self._plain, strict=True):
            for step in plain.run.timeline.steps:
                if step.kind == RETURN and step.execution in plain.executions:
                    plan = Plan(0, (Point("duplicate", "after", RETURN, step.number),))
                    trials.append(self._run_serially(order, plan, self._in_order))
        return [trial for trial in trials if trial.run.error is None]


def _is_error(verdict: Verdict | None) -> bool:
    return verdict is not None and verdict.is_error


def _behaviour_of(trial: Trial) -> list[Hashable]:
    """Return the paths of a run's calls, and their answers as far as those cannot be times or ids."""
    answers = [(answer.error, answer.value is True, answer.value is False) for answer in trial.answers]
    return [*map(path_of, trial.executions), *answers]


def _instructions_of(trials: Iterable[Trial]) -> set[Hashable]:
    return {(code, end) for one in trials for code, visits in one.executed.items() for _, end in visits.arcs}


def _is_one_at_a_time(trial: Trial) -> bool:
    """Whether each function has ended before the next took any step beyond its start."""
    spans = sorted((one.steps[1].index, one.steps[-1].index) for one in trial.executions if one.steps[1:])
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


def _has_failed_task(gap: Difference) -> bool:
    return any(fact.kind == TASK and ("state", '"failed"') in fact.fields for fact in gap.extra)
