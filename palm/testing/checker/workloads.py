"""Finds the calls and states that take a server's functions down different paths, and combines them into workloads.

The search is breadth-first. Each call that changes the state in a new way leads to a state in which all functions are
tried again, with the values that have appeared so far.
"""

from __future__ import annotations

import json
import re
from collections import Counter, deque
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from palm.errors import BadRequest
from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import targets_of
from palm.testing.checker import arguments
from palm.testing.checker.arguments import Known
from palm.testing.checker.calls import Call, Workload
from palm.testing.checker.evidence import is_about_data
from palm.testing.checker.frameworks import path_of
from palm.testing.checker.generated_ids import sources_in
from palm.testing.checker.trials import Script, Trial, Trials, is_task
from palm.testing.explorer.plan import Plan

MAX_DEPTH = 3
"""The most calls that are combined to create a state."""
MAX_REPEATS = 11
"""How often a call is repeated in search of a limit, such as a quota."""

_FRAMEWORK_TABLE = re.compile(
    r"(django|alembic|celery|flyway|yoyo|aerich)(_\w*)?|auth_permission|auth_\w+_permissions|_?(schema_)?migrations?"
)


class Case(NamedTuple):
    """A call in a state, and its serial run. `rival` is a call that competes with it for the last place in a limit."""

    before: tuple[Call, ...]
    call: Call
    trial: Trial
    known: list[Known]
    changes_state: bool
    rival: Call | None = None

    @property
    def has_failed(self) -> bool:
        """Whether the call or one of its tasks has raised."""
        outcomes = {execution.message: execution.outcome for execution in self.trial.executions if is_task(execution)}
        return bool(self.trial.answers[0].error) or "raised" in outcomes.values()


class Ranked(NamedTuple):
    """A workload, and whether to inject faults or only change the timing. Lower ranks are explored first."""

    rank: float
    workload: Workload
    has_faults: bool
    is_optional: bool = False

    @property
    def is_required(self) -> bool:
        """Whether its functions are not checked without it: it races two calls, or injects faults into one."""
        return not self.is_optional and len(self.workload.calls) <= (1 if self.has_faults else 2)


class Workloads:
    """Generates the workloads of one server. Raises BadRequest if the state after `before` cannot be reached.

    Attributes:
        cases: A call for each path through a function that has been found.
        problems: For each function, the first reason why a call of it failed.
        callers: For each function that other functions enqueue, those functions. It is checked through them.
        generated: The simplest call of each function that has no examples.
    """

    def __init__(self, trials: Trials, before: tuple[Call, ...], examples: Sequence[Call]) -> None:
        self.cases: list[Case] = []
        self.problems: dict[str, str] = {}
        self.callers: dict[str, set[str]] = {}
        self.generated: dict[str, Call] = {}
        self._trials = trials
        self._before, self._examples = before, examples
        self._paths: set[Hashable] = set()
        self._is_valid = partial(arguments.is_valid, trials.subject)
        for function in trials.subject.signatures:
            try:
                if all(example.function != function for example in examples):
                    self.generated[function] = arguments.generate(trials.subject, function)
            except BadRequest as error:
                self.problems[function] = str(error)
        start = self._run(before, [])
        if start.problem or start.run.error:
            raise BadRequest(start.problem or str(start.run.error))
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
        self._states = deque([(before, start)])

    @property
    def is_done(self) -> bool:
        return not self._states

    @property
    def has_tried_near_states(self) -> bool:
        """Whether all functions have been tried in each state that one call can create."""
        return self.is_done or len(self._states[0][0]) > len(self._before) + 1

    def probe_next_state(self) -> None:
        """Try all functions in one more state."""
        prefix, base = self._states[0]
        depth = len(prefix) - len(self._before)
        for case in self._probe_state(prefix, base, self._rows):
            if case.changes_state and depth < MAX_DEPTH:
                self._states.append(((*prefix, case.call), case.trial))
            if depth == 0 and (case.changes_state or self._is_in_memory(case)):
                self._probe_limit(case)
        # A transfer, for example, has two arguments of one type, and does nothing without two accounts.
        needs_two = any(map(_has_equal_arguments, self._idle_calls()))
        if depth == 1 and needs_two and (sibling := _sibling(prefix[-1])):
            trial = self._run(prefix, [sibling])
            if trial.answers and not trial.answers[0].error:
                self._states.append(((*prefix, sibling), trial))
        self._states.popleft()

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
                yield Ranked(0, Workload(case.before, (call, case.rival)), False)
                continue
            yield Ranked(rank, Workload(case.before, (call, call)), False)
            if case.trial.effects:
                yield Ranked(rank, Workload(case.before, (call,)), True)
            if case.changes_state:
                yield Ranked(rank + 3, Workload(case.before, (call, call)), True)
                yield Ranked(rank + 5, Workload(case.before, (call, call, call)), False)
                for partner in self._partners(case):
                    workload = Workload(case.before, tuple(sorted((call, partner))))
                    yield Ranked(rank + (0.5 if partner.function == function else 0.25), workload, False)
                    yield Ranked(rank + 4, workload, True)
                    if partner.function != function:
                        yield Ranked(rank + 5, Workload(case.before, tuple(sorted((call, call, partner)))), False)
            elif any(step.writes and is_about_data(step) for step in case.trial.effects):
                # The call writes what is there already, but another function may see it half done.
                for partner in (other for other in self._partners(case) if other.function != function):
                    yield Ranked(rank + 0.25, Workload(case.before, tuple(sorted((call, partner)))), False)

    def _on_one_instance(self, case: Case, rank: float, *, is_optional: bool) -> Iterator[Ranked]:
        """Yield the races in an instance's memory. No step shows what it holds, so any two functions may share it."""
        call = case.call
        if not self._trials.subject.overlaps_calls(call.function):
            return
        # The last variant differs in all arguments, so it shows any value that one call takes from the other.
        required = [case.rival or call, *self._variants(case)[-1:]]
        for rival in dict.fromkeys([*required, *self._other_calls(case, set(self._trials.subject.signatures))]):
            workload = Workload(case.before, tuple(sorted((call, rival))), shares_instance=True)
            yield Ranked(rank, workload, False, is_optional or rival not in required)

    def _is_in_memory(self, case: Case) -> bool:
        """Whether a call can race only in the memory of one instance."""
        return not case.trial.effects and self._trials.subject.overlaps_calls(case.call.function)

    def _run(self, before: tuple[Call, ...], calls: Sequence[Call], instances: int = 2) -> Trial:
        script = Script(is_serial=True, is_traced=True, instances=instances)
        return self._trials.run(Workload(before, tuple(calls)), Plan(0), script)

    def _idle_calls(self) -> list[Call]:
        """Return the generated calls of the functions that have not changed the state so far."""
        active = {case.call.function for case in self.cases if case.changes_state} | self.callers.keys()
        return [call for function, call in self.generated.items() if function not in active]

    def _probe_state(self, before: tuple[Call, ...], base: Trial, rows: list[Known]) -> list[Case]:
        returned: list[Known] = []
        passed: list[Known] = []
        for index, answer in reversed(list(enumerate([*base.before, *base.answers]))):
            returned += arguments.known_in(answer.value, answer.call.function, result_index=index)
            passed += arguments.known_in(answer.call.payload)
        # A number that a call returned, such as a balance, is rarely an argument, unless it is an id.
        known = [*passed, *(one for one in returned if type(one.value) is str or "id" in one.name), *rows]
        calls = list(self._examples)
        for generated in self.generated.values():
            call = arguments.bound(generated, known, self._is_valid)
            calls += [call, *arguments.variants(call, known, self._is_valid)]
            if generated in self._idle_calls():
                calls += [generated, *arguments.with_any(call, [*returned, *passed, *rows])]
        found = len(self.cases)
        for call in dict.fromkeys(calls):
            if call.function not in self.callers and (call in self._examples or self._is_valid(call)):
                self._probe_call(before, base, call, known)
        for function, generated in self.generated.items() if before == self._before else ():
            for call in filter(self._is_valid, arguments.with_zero(arguments.bound(generated, known, self._is_valid))):
                if function not in self.callers and self._trials.evidence[function].unreached:
                    self._probe_call(before, base, call, known)
        return self.cases[found:]

    def _probe_call(self, before: tuple[Call, ...], base: Trial, call: Call, known: list[Known]) -> None:
        trial = self._run(before, [call])
        if trial.problem or trial.run.error:
            self._trials.evidence[call.function].gaps.append(trial.problem or str(trial.run.error))
            return
        [answer] = trial.answers
        if answer.error:
            self.problems.setdefault(call.function, f"every call raised, such as {answer.error}: {answer.value}")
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
        path = call.function, answer.error, changes, file_changes, tuple(map(path_of, trial.executions))
        if path not in self._paths or (call in self._examples and all(case.call != call for case in self.cases)):
            self._paths.add(path)
            self.cases.append(Case(before, call, trial, known, old != new or any(file_changes)))

    def _probe_limit(self, case: Case) -> None:
        """Repeat a call until its path or its constant answer changes, and add the case in which one place is left."""
        series = [[case.call] * MAX_REPEATS]
        for path, value in arguments.varied_leaves(case.call):
            series.append([case.call.replaced(path, arguments.nth_after(value, n)) for n in range(MAX_REPEATS)])
        for calls in series:
            trial = self._run(case.before, calls, instances=1 if self._is_in_memory(case) else 2)
            name = f"{self._trials.subject.name}.{case.call.function}"
            paths = [(one.outcome, path_of(one)) for one in trial.executions if one.function == name]
            values = [answer.value for answer in trial.answers]
            for index in range(2, len(paths) if len(paths) == len(values) == len(calls) else 0):
                was_constant = values[:index] == values[:1] * index
                if paths[index] != paths[index - 1] or (was_constant and values[index] != values[0]):
                    before = (*case.before, *calls[: index - 1])
                    self.cases.append(case._replace(before=before, call=calls[index - 1], rival=calls[index]))
                    return

    def _partners(self, case: Case) -> Iterator[Call]:
        """Yield the other calls that may conflict with a case's call."""
        data = _data_of(case.trial.effects)
        functions = {other.call.function for other in self.cases if data & _data_of(other.trial.effects)}
        yield from self._variants(case)
        yield from self._other_calls(case, functions)

    def _variants(self, case: Case) -> list[Call]:
        single = arguments.variants(case.call, case.known, self._is_valid)
        return [*single, *arguments.all_varied(case.call, case.known, self._is_valid)]

    def _other_calls(self, case: Case, functions: set[str]) -> Iterator[Call]:
        """Yield the examples of the `functions`, and generated calls of those that are not the case's own."""
        functions = functions - self.callers.keys()
        known = [*arguments.known_in(case.call.payload), *case.known]
        yield from (call for call in self._examples if call.function in functions and call != case.call)
        for function in sorted(functions & self.generated.keys() - {case.call.function}):
            probed = [
                other.call for other in self.cases if (other.before, other.call.function) == (case.before, function)
            ]
            yield from dict.fromkeys([arguments.bound(self.generated[function], known, self._is_valid), *probed[-1:]])


def _sibling(call: Call) -> Call | None:
    """Return the call with another value in its first argument, which is usually the key."""
    return next((call.replaced(path, arguments.nth_after(key, 1)) for path, key in arguments.varied_leaves(call)), None)


def _has_equal_arguments(call: Call) -> bool:
    values = [value for _, value in arguments.varied_leaves(call)]
    return len(set(values)) < len(values)


def _data_of(effects: list[Step]) -> set[str]:
    """Return the tables that the steps use, and the kinds of all other steps, such as `redis`."""
    tables = {target.name for step in effects if step.statements for target in targets_of(step)}
    return tables | {step.kind for step in effects if not step.statements}
