"""Finds the calls and states that take a server's functions down different paths, and combines them into workloads.

The search is breadth-first. Each call that changes the state in a new way leads to a state in which all functions are
tried again, with the values that have appeared so far.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from palm.errors import BadRequest
from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.testing.checker import arguments
from palm.testing.checker.arguments import Known
from palm.testing.checker.calls import Call, Workload
from palm.testing.checker.trials import OutOfBudget, Script, Trial, Trials, is_task
from palm.testing.checker.unreached import unreached_calls
from palm.testing.explorer.plan import Plan

MAX_DEPTH = 3
"""The most calls that are combined to create a state."""
MAX_SHARE = 0.35
"""The share of the budget after which no further state is tried."""
MAX_REPEATS = 11
"""How often a call is repeated in search of a limit, such as a quota."""


class Case(NamedTuple):
    """A call in a state, and its serial run. `rival` is a call that competes with it for the last place in a limit."""

    before: tuple[Call, ...]
    call: Call
    trial: Trial
    known: list[Known]
    changes_state: bool
    rival: Call | None = None

    @property
    def effects(self) -> list[Step]:
        return [step for execution in self.trial.executions for step in execution.effects]


class Ranked(NamedTuple):
    """A workload, and whether to inject faults or only change the timing. Lower ranks are explored first."""

    rank: float
    workload: Workload
    has_faults: bool


class Workloads:
    """Generates the workloads of one server.

    Attributes:
        cases: A call for each path through a function that has been found.
        problems: For each function, the first reason why a call of it failed.
        tasks: The functions that other functions enqueue. They are checked through those.
        unreached: For each function that wrote nothing, the lines that its calls did not reach.
    """

    def __init__(self, trials: Trials, examples: Sequence[Call]) -> None:
        self.cases: list[Case] = []
        self.problems: dict[str, str] = {}
        self.tasks: set[str] = set()
        self.unreached: dict[str, list[SourceLine]] = {}
        self._trials = trials
        self._examples = examples
        self._generated: dict[str, Call] = {}
        self._paths: set[Hashable] = set()
        for function in trials.subject.signatures:
            try:
                if all(example.function != function for example in examples):
                    self._generated[function] = arguments.generate(trials.subject, function)
            except BadRequest as error:
                self.problems[function] = str(error)

    def probe(self, before: tuple[Call, ...]) -> None:
        """Find the cases, starting in the state after `before`. Raises BadRequest if that state cannot be reached."""
        start = self._run(before, [])
        if start.problem or start.run.error:
            raise BadRequest(start.problem or str(start.run.error))
        for answer in start.before:
            if answer.error:
                raise BadRequest(f"--before {answer.call} raised {answer.error}: {answer.value}")
        rows = [
            Known(f"{fact.place}.{name}", value, value)
            for fact in start.state
            for name, text in (fact.fields if fact.kind == "table" else ())
            if type(value := json.loads(text)) in (int, str)
        ]
        states = deque([(before, start)])
        with suppress(OutOfBudget):
            while states and (not self.cases or self._trials.spent_share < MAX_SHARE):
                prefix, base = states.popleft()
                for case in self._probe_state(prefix, base, rows):
                    if case.changes_state and len(prefix) - len(before) < MAX_DEPTH:
                        states.append(((*prefix, case.call), case.trial))
                        if prefix == before:
                            self._probe_limit(case)
                # A transfer, for example, has two arguments of one type, and does nothing without two accounts.
                needs_two = any(map(_has_equal_arguments, self._idle_calls()))
                if len(prefix) == len(before) + 1 and needs_two and (sibling := _sibling(prefix[-1])):
                    trial = self._run(prefix, [sibling])
                    if trial.answers and not trial.answers[0].error:
                        states.append(((*prefix, sibling), trial))
            self._find_unreached()

    def _find_unreached(self) -> None:
        """Look for the lines that generated calls miss, in the functions that wrote nothing."""
        for function in self._generated:
            cases = [case for case in self.cases if case.call.function == function]
            if cases and not any(step.writes for case in cases for step in case.effects):
                receiver = self._trials.subject.signatures[function].receiver
                self.unreached[function] = unreached_calls(receiver, partial(self._repeat, cases))

    def _repeat(self, cases: list[Case]) -> None:
        for case in cases:
            self._trials.run(Workload(case.before, (case.call,)), Plan(0), Script())

    def ranked(self) -> Iterator[Ranked]:
        seen = Counter[str]()
        for case in sorted(self.cases, key=lambda case: not case.changes_state):
            call, function = case.call, case.call.function
            if function in self.tasks or (case.trial.answers[0].error and not case.effects):
                continue
            rank = seen[function] / 4 + (not case.changes_state)
            seen[function] += 1
            if case.rival is not None:
                yield Ranked(0, Workload(case.before, (call, case.rival)), False)
                continue
            yield Ranked(rank, Workload(case.before, (call, call)), False)
            if case.effects:
                yield Ranked(rank, Workload(case.before, (call,)), True)
            if case.changes_state:
                yield Ranked(rank + 3, Workload(case.before, (call, call)), True)
                yield Ranked(rank + 5, Workload(case.before, (call, call, call)), False)
                for partner in self._partners(case):
                    workload = Workload(case.before, tuple(sorted((call, partner))))
                    yield Ranked(rank + (0.5 if partner.function == function else 0.25), workload, False)
                    yield Ranked(rank + 4, workload, True)

    def _run(self, before: tuple[Call, ...], calls: Sequence[Call]) -> Trial:
        return self._trials.run(Workload(before, tuple(calls)), Plan(0), Script(is_serial=True))

    def _idle_calls(self) -> list[Call]:
        """Return the generated calls of the functions that have not changed the state so far."""
        active = {case.call.function for case in self.cases if case.changes_state} | self.tasks
        return [call for function, call in self._generated.items() if function not in active]

    def _probe_state(self, before: tuple[Call, ...], base: Trial, rows: list[Known]) -> list[Case]:
        returned: list[Known] = []
        passed: list[Known] = []
        for index, answer in reversed(list(enumerate([*base.before, *base.answers]))):
            returned += arguments.known_in(answer.value, answer.call.function, result_index=index)
            passed += arguments.known_in(answer.call.payload)
        # A number that a call returned, such as a balance, is rarely an argument, unless it is an id.
        known = [*passed, *(one for one in returned if type(one.value) is str or "id" in one.name), *rows]
        calls = list(self._examples)
        for generated in self._generated.values():
            call = arguments.bound(generated, known)
            calls += [call, *arguments.variants(call, known)]
            if generated in self._idle_calls():
                calls += [generated, *arguments.with_any(call, [*returned, *passed, *rows])]
        found = len(self.cases)
        for call in dict.fromkeys(calls):
            if call.function not in self.tasks:
                self._probe_call(before, base, call, known)
        return self.cases[found:]

    def _probe_call(self, before: tuple[Call, ...], base: Trial, call: Call, known: list[Known]) -> None:
        trial = self._run(before, [call])
        if trial.problem or trial.run.error:
            self.problems.setdefault(call.function, trial.problem or str(trial.run.error))
            return
        [answer] = trial.answers
        if answer.error:
            self.problems.setdefault(call.function, f"every call raised, such as {answer.error}: {answer.value}")
        enqueued = {one.function.partition(".")[2] for one in trial.executions if is_task(one)}
        self.tasks |= (enqueued & self._generated.keys()) - {call.function}
        old, new = Counter(base.state), Counter(trial.state)
        changes = tuple(frozenset(fact.kind for fact in facts) for facts in (old - new, new - old))
        path = call.function, answer.error, changes, tuple(map(_path_of, trial.executions))
        if path not in self._paths or (call in self._examples and all(case.call != call for case in self.cases)):
            self._paths.add(path)
            self.cases.append(Case(before, call, trial, known, old != new))

    def _probe_limit(self, case: Case) -> None:
        """Repeat a call until the function takes another path, and add the case in which one place is left."""
        series = [[case.call] * MAX_REPEATS]
        for path, value in arguments.varied_leaves(case.call):
            series.append([case.call.replaced(path, arguments.nth_after(value, n)) for n in range(MAX_REPEATS)])
        for calls in series:
            trial = self._run(case.before, calls)
            name = f"{self._trials.subject.name}.{case.call.function}"
            paths = [(one.outcome, _path_of(one)) for one in trial.executions if one.function == name]
            for index in range(2, len(paths) if len(paths) == len(calls) else 0):
                if paths[index] != paths[index - 1]:
                    before = (*case.before, *calls[: index - 1])
                    self.cases.append(case._replace(before=before, call=calls[index - 1], rival=calls[index]))
                    return

    def _partners(self, case: Case) -> Iterator[Call]:
        """Yield the other calls that may conflict with a case's call."""
        data = _data_of(case.effects)
        functions = {other.call.function for other in self.cases if data & _data_of(other.effects)} - self.tasks
        known = [*arguments.known_in(case.call.payload), *case.known]
        yield from (call for call in self._examples if call.function in functions and call != case.call)
        yield from arguments.variants(case.call, case.known)
        for function in sorted(functions & self._generated.keys() - {case.call.function}):
            probed = [
                other.call for other in self.cases if (other.before, other.call.function) == (case.before, function)
            ]
            yield from dict.fromkeys([arguments.bound(self._generated[function], known), *probed[-1:]])


def _sibling(call: Call) -> Call | None:
    """Return the call with another value in its first argument, which is usually the key."""
    return next((call.replaced(path, arguments.nth_after(key, 1)) for path, key in arguments.varied_leaves(call)), None)


def _has_equal_arguments(call: Call) -> bool:
    values = [value for _, value in arguments.varied_leaves(call)]
    return len(set(values)) < len(values)


def _path_of(execution: Execution) -> Hashable:
    return frozenset(step.source for step in execution.effects)


def _data_of(effects: list[Step]) -> set[str]:
    """Return the tables that the steps use, and the kinds of all other steps, such as `redis`."""
    tables = {target.name for step in effects if step.statements for target in targets_of(step)}
    return tables | {step.kind for step in effects if not step.statements}
