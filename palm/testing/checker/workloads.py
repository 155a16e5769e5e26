"""Finds the calls and states that take a server's functions down different paths, and combines them into workloads.

The search is breadth-first. Each call that changes the state in a new way leads to a state in which all functions are
tried again, with the values that have appeared so far. The arguments of a call that takes a new path are then changed
one at a time, and the calls that reach something new are kept.
"""

from __future__ import annotations

import json
import re
from collections import Counter, deque
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import NamedTuple

from palm.errors import BadRequest
from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.user_files import is_user_file
from palm.testing.checker import arguments, keys, lengths, steering
from palm.testing.checker.arguments import Known, known_in
from palm.testing.checker.calls import Call, Workload, leaves
from palm.testing.checker.evidence import is_about_data
from palm.testing.checker.frameworks import path_of
from palm.testing.checker.generated_ids import sources_in
from palm.testing.checker.reach.unreached import uncovered_branches
from palm.testing.checker.trials import Script, Trial, Trials, is_task
from palm.testing.explorer.plan import Plan

MAX_DEPTH = 3
"""The most calls that are combined to create a state."""
MAX_REPEATS = 11
"""How often a call is repeated in search of a limit, such as a quota."""
MAX_EXPERIMENTS = 60
"""How many changed calls of one function are tried."""
MAX_LENGTH_EXPERIMENTS = 30
"""How many calls with longer lists are tried in addition. That is enough to find a limit in two or three states."""
MAX_SPARE_STATES = 12

_FRAMEWORK_TABLE = re.compile(
    r"(django|alembic|celery|flyway|yoyo|aerich)(_\w*)?|auth_permission|auth_\w+_permissions|_?(schema_)?migrations?"
)

State = tuple[Call, ...]
"""The calls that create a state."""


class Case(NamedTuple):
    """A call in a state, and its serial run.

    Attributes:
        rival: The only call with which it races, such as one that competes with it for the last place in a limit.
        is_steered: Whether it came from changing an argument of another case.
    """

    before: State
    call: Call
    trial: Trial
    known: list[Known]
    changes_state: bool = False
    rival: Call | None = None
    is_steered: bool = False

    @property
    def has_failed(self) -> bool:
        """Whether the call or one of its tasks has raised."""
        outcomes = {execution.message: execution.outcome for execution in self.trial.executions if is_task(execution)}
        return bool(self.trial.answers[0].error) or "raised" in outcomes.values()

    def beside(self, *others: Call) -> Workload:
        """Return the workload in which the call runs concurrently with some others."""
        return Workload(self.before, tuple(sorted((self.call, *others))))


class Ranked(NamedTuple):
    """A workload, and whether to inject faults or only change the timing. Lower ranks are explored first."""

    rank: float
    workload: Workload
    has_faults: bool
    is_optional: bool = False
    """Whether its functions count as checked without it."""


class Workloads:
    """Generates the workloads of one server. Raises BadRequest if the state after `before` cannot be reached.

    Attributes:
        cases: A call for each path through a function that has been found.
        problems: For each function, the first reason why a call of it failed.
        callers: For each function that other functions enqueue, those functions. It is checked through them.
        generated: The simplest call of each function that has no examples.
        states: The states in which the functions have yet to be tried.
    """

    def __init__(self, trials: Trials, before: State, examples: Sequence[Call]) -> None:
        self.cases: list[Case] = []
        self.problems: dict[str, str] = {}
        self.callers: dict[str, set[str]] = {}
        self.generated: dict[str, Call] = {}
        self._trials = trials
        self._before, self._examples = before, examples
        self._reached: set[Hashable] = set()
        """For each function, its paths, the arcs of the user's code, and the sets of fields that it has updated."""
        self._experiments = Counter[str]()
        self._length_experiments = Counter[str]()
        self._spare_states: list[State] = []
        """The states that differ from others only in values, such as a status. Unreached writes may need them."""
        self._next_spares = islice(self._spare_states, MAX_SPARE_STATES)
        self._is_valid = partial(arguments.is_valid, trials.subject)
        for function in trials.subject.signatures:
            try:
                if all(example.function != function for example in examples):
                    self.generated[function] = arguments.generate(trials.subject, function)
            except BadRequest as error:
                self.problems[function] = str(error)
        start = self._run(before, [])
        if start.failure:
            raise BadRequest(start.failure)
        for answer in start.before:
            if answer.error:
                raise BadRequest(f"--before {answer.call} raised {answer.error}: {answer.value}")
        self._rows = [
            Known(f"{fact.place}.{name}", value, value)
            for fact in start.state
            if fact.kind == "table" and not _FRAMEWORK_TABLE.fullmatch(fact.place)
            for name, text in fact.fields
            if type(value := json.loads(text)) in (int, str)
        ]
        self.states = deque([before])

    @property
    def has_tried_near_states(self) -> bool:
        """Whether all functions have been tried in each state that one call can create."""
        return not self.states or len(self.states[0]) > len(self._before) + 1

    def cases_of(self, function: str) -> list[Case]:
        return [case for case in self.cases if case.call.function == function]

    def probe_next_state(self) -> None:
        """Try all functions in one more state."""
        prefix = self.states[0]
        depth = len(prefix) - len(self._before)
        # The run that led here will not do as a base, because its last call had other ids than it has in a prefix.
        for case in self._probe_state(prefix, self._run(prefix, [])):
            if case.changes_state and depth < MAX_DEPTH:
                self.states.append((*prefix, case.call))
            is_in_memory = not case.trial.effects and self._trials.subject.overlaps_calls(case.call.function)
            if depth == 0 and (case.changes_state or is_in_memory):
                self._probe_limit(case, instances=1 if is_in_memory else 2)
        # A transfer, for example, has two arguments of one type, and does nothing without two accounts.
        if depth == 1 and any(map(_has_equal_arguments, self._idle_calls())):
            for path, key in arguments.varied_leaves(prefix[-1])[:1]:  # the first argument is usually the key
                self.states.append((*prefix, prefix[-1].replaced(path, arguments.nth_after(key, 1))))
        self.states.popleft()
        if not self.states and any(evidence.unreached for evidence in self._trials.evidence.values()):
            self.states += islice(self._next_spares, 1)

    def ranked(self) -> Iterator[Ranked]:
        seen = Counter[str]()
        for case in sorted(self.cases, key=lambda case: not case.changes_state):
            call, function = case.call, case.call.function
            if function in self.callers or (case.trial.answers[0].error and not case.trial.effects):
                continue
            rank = seen[function] / 4 + (not case.changes_state)
            seen[function] += 1
            yield from self._on_one_instance(case, rank + 0.5, is_optional=seen[function] > 1 and case.rival is None)
            if case.rival is not None:
                yield Ranked(0, case.beside(case.rival), False)
                continue
            # A call that only reads gives the same result however it overlaps with an equal one.
            writes = case.changes_state or any(step.writes and is_about_data(step) for step in case.trial.effects)
            is_optional = seen[function] > 1 and not writes
            yield Ranked(rank, case.beside(call), False, is_optional)
            if case.trial.effects:
                yield Ranked(rank, case.beside(), True, is_optional)
            if case.changes_state:
                yield Ranked(rank + 3, case.beside(call), True, is_optional=True)
                yield Ranked(rank + 5, case.beside(call, call), False, is_optional=True)
                for partner in self._partners(case):
                    yield Ranked(rank + (0.5 if partner.function == function else 0.25), case.beside(partner), False)
                    yield Ranked(rank + 4, case.beside(partner), True, is_optional=True)
                    if partner.function != function:
                        yield Ranked(rank + 5, case.beside(call, partner), False, is_optional=True)
            elif writes:
                # The call writes what is there already, but another function may see it half done.
                partners = (other for other in self._partners(case) if other.function != function)
                yield from (Ranked(rank + 0.25, case.beside(partner), False) for partner in partners)

    def _on_one_instance(self, case: Case, rank: float, *, is_optional: bool) -> Iterator[Ranked]:
        """Yield the races in an instance's memory. No step shows what it holds, so any two functions may share it."""
        call = case.call
        if not self._trials.subject.overlaps_calls(call.function):
            return
        # The last variant differs in all arguments, so it shows any value that one call takes from the other.
        required = [case.rival or call, *arguments.rivals(call, case.known, self._is_valid)[-1:]]
        required += self._key_rivals(case)
        for rival in dict.fromkeys([*required, *self._other_calls(case, set(self._trials.subject.signatures))]):
            workload = case.beside(rival)._replace(shares_instance=True)
            yield Ranked(rank, workload, False, is_optional or rival not in required)

    def _run(self, before: State, calls: Sequence[Call], instances: int = 2) -> Trial:
        script = Script(is_serial=True, is_traced=True, instances=instances)
        return self._trials.run(Workload(before, tuple(calls)), Plan(0), script)

    def _idle_calls(self) -> list[Call]:
        """Return the generated calls of the functions that have not changed the state so far."""
        active = {case.call.function for case in self.cases if case.changes_state} | self.callers.keys()
        return [call for function, call in self.generated.items() if function not in active]

    def _probe_state(self, before: State, base: Trial) -> list[Case]:
        if base.failure:
            return []
        returned, passed = list[Known](), list[Known]()
        for index, answer in reversed(list(enumerate(base.before))):
            returned += known_in(answer.value, answer.call.function, result_index=index)
            passed += known_in(answer.call.payload)
        # A number that a call returned, such as a balance, is rarely an argument, unless it is an id.
        usable = [result for result in returned if type(result.value) is str or "id" in result.name]
        known = [*passed, *usable, *self._rows]
        calls = list(self._examples)
        for generated in self.generated.values():
            call = arguments.bound(generated, known, self._is_valid)
            calls += [call, *arguments.variants(call, known, self._is_valid)]
            if generated in self._idle_calls():
                calls += [generated, *arguments.with_any(call, [*returned, *passed, *self._rows])]
        found, probed = len(self.cases), []
        for call in dict.fromkeys(calls):
            if call.function not in self.callers and (call in self._examples or self._is_valid(call)):
                trial = self._run(before, [call])
                if trial.failure:
                    self._trials.evidence[call.function].gaps.append(trial.failure)
                else:
                    probed.append(self._keep_if_new(Case(before, call, trial, known), base))
        for function in (function for function in self.generated if function not in self.callers):
            parents = [case for case in self.cases[found:] if case.call.function == function]
            if self._trials.evidence[function].unreached:  # an old path may lead further in this state
                parents = parents or [case for case in probed if case.call.function == function][:1]
            self._steer([case for case in parents if not case.has_failed] or parents[:1], base)
        return [case for case in self.cases[found:] if case.rival is None]

    def _steer(self, parents: list[Case], base: Trial) -> None:
        """Change the arguments of some cases, and then those of the resulting cases while a branch is uncovered."""
        subject, tried = self._trials.subject, {parent.call: parent for parent in parents}
        for parent in parents:
            executed, found = self._trials.evidence[parent.call.function].executed, len(self.cases)
            is_uncovered = any(uncovered_branches(executed, in_handlers=False))
            if parent.is_steered and not is_uncovered:
                return
            experiment = partial(self._experiment, parent, base, tried)
            paths = {path for path, _ in leaves(parent.call.payload)}
            for call in steering.with_choices(subject, parent.call, parent.trial):
                experiment(call)
                experiment(arguments.bound(call, parent.known, self._is_valid, kept=paths))
            for call in keys.with_compared_keys(subject, parent.call, parent.trial):
                experiment(call)
            for calls in steering.with_numbers(parent.call, parent.trial, base.state, is_thorough=is_uncovered):
                group = list(filter(None, map(experiment, calls)))
                # Two calls that each just fit a limit, such as the whole balance, must not both succeed.
                if len({_arcs_of(case) for case in group}) > 1:
                    self.cases += [case._replace(rival=case.call) for case in group if case.changes_state][:1]
            self._probe_lengths(parent, base, tried)
            for case in self.cases[found:]:
                if not case.has_failed and all(case.call != other.call for other in parents):
                    parents.append(case)

    def _experiment(self, parent: Case, base: Trial, tried: dict[Call, Case], call: Call) -> Case | None:
        """Run a changed call, unless that is pointless, and keep it if it reaches something new."""
        if call not in tried and self._experiments[call.function] < MAX_EXPERIMENTS and self._is_valid(call):
            self._experiments[call.function] += 1
            if trial := self._trials.experiment(Workload(parent.before, (call,)), parent.trial):
                tried[call] = self._keep_if_new(Case(parent.before, call, trial, parent.known, is_steered=True), base)
        return tried.get(call)

    def _probe_lengths(self, parent: Case, base: Trial, tried: dict[Call, Case]) -> None:
        """Try longer lists in a case's call, and add the cases in which two calls each just fit a limit."""
        function = parent.call.function

        def try_call(call: Call, length: int) -> lengths.Behaviour | None:
            has_runs_left = self._length_experiments[function] < MAX_LENGTH_EXPERIMENTS
            if call not in tried and has_runs_left and self._is_valid(call):
                self._length_experiments[function] += 1
                if trial := self._trials.experiment(Workload(parent.before, (call,)), parent.trial, items=length):
                    case = Case(parent.before, call, trial, parent.known, is_steered=True)
                    tried[call] = self._keep_if_new(case, base)
            return _behaviour_of(tried[call]) if call in tried else None

        for call, rival in lengths.races_for_limits(parent.call, parent.trial, _behaviour_of(parent), try_call):
            # Equal lists add nothing to a set, and lists with other items may not be valid, so both are tried.
            for other in filter(self._is_valid, dict.fromkeys([rival, call])):
                self.cases.append(tried.get(call, parent)._replace(rival=other))

    def _keep_if_new(self, case: Case, base: Trial) -> Case:
        """Compare a case with the state before it, `base`, and return it with `changes_state`."""
        call, trial = case.call, case.trial
        [answer] = trial.answers
        if answer.error:
            self.problems.setdefault(call.function, answer.as_reason)
        for task in filter(is_task, trial.executions):
            function = task.function.removeprefix(f"{self._trials.subject.name}.")
            if task.outcome == "raised":
                self.problems.setdefault(call.function, f"its task raised in every call, such as {task.result}")
            if function in self.generated and function != call.function:
                self.callers.setdefault(function, set()).add(call.function)
        old, new = Counter(base.state), Counter(trial.state)
        counters = sources_in(trial.effects, ())  # raising a counter is no other path than creating it
        replaced = [fact for fact in old - new if not any(counter.is_stored_as(fact) for counter in counters)]
        changes = tuple(frozenset(fact.kind for fact in facts) for facts in (replaced, new - old))
        file_changes = bool(base.files - trial.files), bool(trial.files - base.files)
        case = case._replace(changes_state=old != new or any(file_changes))
        path = call.function, answer.error, changes, file_changes, tuple(map(path_of, trial.executions))
        # The optional fields of an update may all take the same branches, and still undo each other.
        updated = {field for fact in new - old for field in fact.fields}.difference(*(fact.fields for fact in replaced))
        details = {*_arcs_of(case), (call.function, frozenset(name for name, _ in updated if replaced))}
        if path not in self._reached or (call in self._examples and all(other.call != call for other in self.cases)):
            self.cases.append(case)
        elif case.is_steered and case.changes_state:
            rivals = [] if details <= self._reached else [call, *self._call_before(case), *self._key_rivals(case)]
            self.cases += [case._replace(rival=rival) for rival in rivals]
            self._spare_states.append((*case.before, call))
        self._reached.update(details, [path])
        return case

    def _call_before(self, case: Case) -> list[Call]:
        """Return the call of the same function that was kept last in a case's state and changes it, if there is one."""
        earlier = takewhile(lambda other: other.trial is not case.trial, self.cases_of(case.call.function))
        return [other.call for other in earlier if other.before == case.before and other.changes_state][-1:]

    def _probe_limit(self, case: Case, instances: int) -> None:
        """Repeat a call until its path or its constant answer changes, and add the case in which one place is left."""
        series = [[case.call] * MAX_REPEATS]
        for path, value in arguments.varied_leaves(case.call):
            # A digit wraps around, and a call that recurs would pass for a limit.
            varied = (case.call.replaced(path, arguments.nth_after(value, n)) for n in range(MAX_REPEATS))
            series.append(list(dict.fromkeys(varied)))
        for calls in series:
            trial = self._run(case.before, calls, instances)
            name = f"{self._trials.subject.name}.{case.call.function}"
            paths = [
                (execution.outcome, path_of(execution)) for execution in trial.executions if execution.function == name
            ]
            results = [answer.value for answer in trial.answers]
            for index in range(2, len(paths) if len(paths) == len(results) == len(calls) else 0):
                was_constant = results[:index] == results[:1] * index
                if paths[index] != paths[index - 1] or (was_constant and results[index] != results[0]):
                    before = (*case.before, *calls[: index - 1])
                    self.cases.append(case._replace(before=before, call=calls[index - 1], rival=calls[index]))
                    return

    def _partners(self, case: Case) -> Iterator[Call]:
        """Yield the other calls that may conflict with a case's call."""
        data = _data_of(case.trial.effects)
        functions = {other.call.function for other in self.cases if data & _data_of(other.trial.effects)}
        yield from arguments.rivals(case.call, case.known, self._is_valid)
        yield from self._key_rivals(case)
        yield from self._call_before(case) if case.is_steered else ()
        yield from self._other_calls(case, functions)

    def _key_rivals(self, case: Case) -> Iterator[Call]:
        return keys.rivals_with_other_keys(self._trials.subject, case.call, case.trial)

    def _other_calls(self, case: Case, functions: set[str]) -> Iterator[Call]:
        """Yield the examples of the `functions`, and generated calls of those that are not the case's own."""
        functions = functions - self.callers.keys()
        known = [*known_in(case.call.payload), *case.known]
        yield from (call for call in self._examples if call.function in functions and call != case.call)
        for function in sorted(functions & self.generated.keys() - {case.call.function}):
            probed = [other for other in self.cases_of(function) if other.before == case.before and not other.rival]
            yield arguments.bound(self.generated[function], known, self._is_valid)
            yield from [other.call for other in probed if not other.is_steered][-1:]
            yield from (other.call for other in probed if other.is_steered and other.changes_state)


def _arcs_of(case: Case) -> frozenset[Hashable]:
    own = ((code, visits) for code, visits in case.trial.executed.items() if is_user_file(code.co_filename))
    return frozenset((case.call.function, code, arc) for code, visits in own for arc in visits.arcs)


def _behaviour_of(case: Case) -> lengths.Behaviour:
    return lengths.Behaviour(_arcs_of(case), has_effect=case.changes_state and not case.has_failed)


def _has_equal_arguments(call: Call) -> bool:
    values = [value for _, value in arguments.varied_leaves(call)]
    return len(set(values)) < len(values)


def _data_of(effects: list[Step]) -> set[str]:
    """Return the tables that the steps use, and the kinds of all other steps, such as `redis`."""
    tables = {target.name for step in effects if step.statements for target in targets_of(step)}
    return tables | {step.kind for step in effects if not step.statements}
