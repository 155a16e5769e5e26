"""`Prober`: tries a server's functions in one state after another, and adds what it finds to a catalog."""

from __future__ import annotations

import json
import re
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import islice

from palm.errors import BadRequest
from palm.testing.server_check import arguments
from palm.testing.server_check.arguments import Known, known_in
from palm.testing.server_check.calls import Call
from palm.testing.server_check.saved.choice import SavedCall
from palm.testing.server_check.trials import Answer, Trial, Trials
from palm.testing.server_check.workloads.case import Case, State, run_serially
from palm.testing.server_check.workloads.catalog import Catalog
from palm.testing.server_check.workloads.experiments import Experiments, RunsLeft
from palm.testing.server_check.workloads.limits import find_race_for_limit

MAX_DEPTH = 3
"""The most calls that are combined to create a state."""
MAX_SPARE_STATES = 12
MAX_NEXT_CALLS = 3
"""With how many later calls of its test a saved call races. Each is of another function."""

_FRAMEWORK_TABLE = re.compile(
    r"(django|alembic|celery|flyway|yoyo|aerich)(_\w*)?|auth_permission|auth_\w+_permissions|_?(schema_)?migrations?"
)


class Prober:
    """Searches the states of one server. Raises BadRequest if the state after `before` cannot be reached.

    Attributes:
        states: The states in which the functions have yet to be tried.
        saved_calls: The calls from tests that have yet to be tried.
        saved_failures: The reason for each saved call that fails here, although it succeeded in its test.
    """

    def __init__(self, trials: Trials, catalog: Catalog, before: State, saved_calls: Sequence[SavedCall]) -> None:
        self.catalog = catalog
        self.states = deque([before])
        self.saved_calls = deque(saved_calls)
        self.saved_failures: list[str] = []
        self._with_failed_saved_call: set[str] = set()
        self._with_working_saved_call: set[str] = set()
        self._trials = trials
        self._first_state = before
        self._runs_left: dict[str, RunsLeft] = defaultdict(RunsLeft)
        self._spare_states = islice(catalog.spare_states, MAX_SPARE_STATES)  # it sees those that are added later
        start = run_serially(trials, before)
        if start.failure:
            raise BadRequest(start.failure)
        for answer in start.before:
            if answer.error:
                raise BadRequest(f"--before {answer.call} raised {answer.error}: {answer.value}")
        self._row_values = list(_values_in_rows(start))

    @property
    def has_tried_near_states(self) -> bool:
        """Whether all functions have been tried in each state that one call can create."""
        return not self.states or self._depth_of(self.states[0]) > 1

    @property
    def is_finished(self) -> bool:
        return not self.states and not self.saved_calls

    @property
    def refusing_functions(self) -> list[str]:
        """The functions whose saved calls all fail here, although some succeeded in their tests."""
        untried = {saved.call.function for saved in self.saved_calls}
        return sorted(self._with_failed_saved_call - self._with_working_saved_call - untried)

    def probe_next(self) -> None:
        """Try one more state or saved call. Saved calls follow the first state, since they are known to make sense."""
        if self.saved_calls and self._first_state not in self.states:
            self._probe_saved(self.saved_calls[0])
            self.saved_calls.popleft()
        else:
            self._probe_next_state()

    def _probe_saved(self, saved: SavedCall) -> None:
        call = saved.call
        base = run_serially(self._trials, saved.before)
        if base.failure or not _can_resolve(call, base):
            self.saved_failures.append(_describe_missing_state(call, base))
            self._with_failed_saved_call.add(call.function)
            return
        trial = run_serially(self._trials, saved.before, [call])
        if trial.failure:
            self._trials.evidence[call.function].gaps.append(trial.failure)
            return
        [answer] = trial.answers
        if not answer.error:
            self._with_working_saved_call.add(call.function)
        elif not saved.has_failed_in_test:
            self._with_failed_saved_call.add(call.function)
            self.saved_failures.append(_describe_error(answer))
        case = Case(saved.before, call, trial, self._likely_arguments(base))
        next_calls = _next_calls(saved, base)
        self.catalog.keep_saved(case, base, next_calls)
        Experiments(self._trials, self.catalog, base, self._runs_left[call.function]).steer_saved(case, next_calls)

    def _probe_next_state(self) -> None:
        """Try all functions in one more state."""
        state = self.states[0]  # it must still be waiting if the budget ends during its runs
        depth = self._depth_of(state)
        for case in self._find_cases(state):
            if case.changes_state and depth < MAX_DEPTH:
                self.states.append((*state, case.call))
            if depth == 0 and case.function in self.catalog.selected_with_callers():
                self._probe_limit(case)
        if depth == 1:
            self._add_state_with_second_key(state)
        self.states.popleft()
        if not self.states and any(evidence.unreached for evidence in self._trials.evidence.values()):
            self.states.extend(islice(self._spare_states, 1))

    def _depth_of(self, state: State) -> int:
        return len(state) - len(self._first_state)

    def _find_cases(self, state: State) -> list[Case]:
        """Try all functions in a state, and return the cases that take new paths."""
        # The run that led here will not do as a base, because its last call had other ids than it has in a state.
        base = run_serially(self._trials, state)
        if base.failure:
            return []
        catalog = self.catalog
        first_new = len(catalog.cases)
        skipped = self.exhausted_functions()
        tried = self._try_calls(state, base, skipped)
        for function in catalog.generated:
            if function not in catalog.callers and function not in skipped:
                parents = self._cases_to_steer(function, catalog.cases[first_new:], tried)
                Experiments(self._trials, catalog, base, self._runs_left[function]).steer(parents)
        return [case for case in catalog.cases[first_new:] if case.rival is None]

    def exhausted_functions(self) -> set[str]:
        """Return the functions that are not to be checked, and have already made all their writes.

        They would create no new state, and trying each in every state would take most of the check's time.
        """
        working = {case.function for case in self.catalog.cases if not case.has_failed and not case.is_saved}
        exhausted = set()
        for function in working - self.catalog.selected_with_callers():
            evidence = self._trials.evidence[function]
            if not evidence.unreached and not evidence.idle_update:
                exhausted.add(function)
        return exhausted

    def _try_calls(self, state: State, base: Trial, skipped: set[str]) -> list[Case]:
        catalog = self.catalog
        known = self._likely_arguments(base)
        tried = []
        for call in dict.fromkeys([*catalog.examples, *self._generated_calls(base, known)]):
            if call.function in catalog.callers or call.function in skipped:
                continue
            if call not in catalog.examples and not catalog.is_valid(call):
                continue
            trial = run_serially(self._trials, state, [call])
            if trial.failure:
                self._trials.evidence[call.function].gaps.append(trial.failure)
            else:
                tried.append(catalog.keep_if_new(Case(state, call, trial, known), base))
        return tried

    def _likely_arguments(self, base: Trial) -> list[Known]:
        # A number that a call returned, such as a balance, is rarely an argument, unless it is an id.
        results = [result for result in _returned_values(base) if type(result.value) is str or "id" in result.name]
        return [*_passed_values(base), *results, *self._row_values]

    def _generated_calls(self, base: Trial, known: list[Known]) -> Iterator[Call]:
        catalog = self.catalog
        all_values = [*_returned_values(base), *_passed_values(base), *self._row_values]
        idle_calls = catalog.idle_calls()
        for simplest in catalog.generated.values():
            call = arguments.bound(simplest, known, catalog.is_valid)
            yield call
            yield from arguments.variants(call, known, catalog.is_valid)
            if simplest in idle_calls:  # matching values by name has not worked
                yield simplest
                yield from arguments.with_any(call, all_values)

    def _cases_to_steer(self, function: str, new: list[Case], tried: list[Case]) -> list[Case]:
        cases = [case for case in new if case.function == function]
        if not cases and self._trials.evidence[function].unreached:  # an old path may lead further in this state
            cases = [case for case in tried if case.function == function][:1]
        successful = [case for case in cases if not case.has_failed]
        return successful or cases[:1]

    def _probe_limit(self, case: Case) -> None:
        is_in_memory = not case.trial.effects and self.catalog.subject.overlaps_calls(case.function)
        if not case.changes_state and not is_in_memory:
            return
        race = find_race_for_limit(self._trials, case, instances=1 if is_in_memory else 2)
        if race is not None:
            self.catalog.cases.append(race)

    def _add_state_with_second_key(self, state: State) -> None:
        """Repeat a state's last call with another key. A transfer, for example, does nothing without two accounts."""
        last_call = state[-1]
        varied = arguments.varied_leaves(last_call)
        if varied and any(map(_has_equal_arguments, self.catalog.idle_calls())):
            path, key = varied[0]  # the first argument is usually the key
            self.states.append((*state, last_call.replaced(path, arguments.nth_after(key, 1))))


def _can_resolve(call: Call, base: Trial) -> bool:
    """Whether the calls that created a state have returned all the values to which a call refers."""
    results = {index: answer.value for index, answer in enumerate(base.before) if not answer.error}
    try:
        call.resolved(results)
    except BadRequest:
        return False
    return True


def _next_calls(saved: SavedCall, base: Trial) -> list[Call]:
    """Return the test's next call of each function that could also have been made at the same time as a saved call."""
    by_function: dict[str, Call] = {}
    for call in saved.after:
        if _can_resolve(call, base):
            by_function.setdefault(call.function, call)
    return list(by_function.values())[:MAX_NEXT_CALLS]


def _describe_missing_state(call: Call, base: Trial) -> str:
    for answer in base.before:
        if answer.error:
            return _describe_error(answer)
    return base.failure or f"no earlier call returned the id for {call.function}"


def _describe_error(answer: Answer) -> str:
    return f"{answer.call.function} raised {answer.error}: {answer.value}"


def _values_in_rows(trial: Trial) -> Iterator[Known]:
    for fact in trial.state:
        if fact.kind != "table" or _FRAMEWORK_TABLE.fullmatch(fact.place):
            continue
        for column, text in fact.fields:
            value = json.loads(text)
            if type(value) in (int, str):
                yield Known(f"{fact.place}.{column}", value, value)


def _passed_values(base: Trial) -> Iterator[Known]:
    """Yield the arguments of the calls that created a state, the latest first."""
    for answer in reversed(base.before):
        yield from known_in(answer.call.payload)


def _returned_values(base: Trial) -> Iterator[Known]:
    """Yield the results of the calls that created a state, the latest first."""
    for index, answer in reversed(list(enumerate(base.before))):
        yield from known_in(answer.value, answer.call.function, result_index=index)


def _has_equal_arguments(call: Call) -> bool:
    values = [value for _, value in arguments.varied_leaves(call)]
    return len(set(values)) < len(values)
