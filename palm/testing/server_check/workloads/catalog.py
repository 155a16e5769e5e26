"""`Catalog`: decides which of the calls that have been tried are worth checking, and keeps them."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence

from palm.errors import BadRequest
from palm.testing.server_check import arguments, keys
from palm.testing.server_check.calls import Call
from palm.testing.server_check.subject import Subject
from palm.testing.server_check.trials import Trial, is_task
from palm.testing.server_check.workloads.case import Case, State, footprint_of


class Catalog:
    """The calls of one server that are known so far. It makes no runs itself.

    Attributes:
        selected: The functions to check. The others only create states, and race with these.
        examples: The user's calls, which replace the generated ones of their functions.
        generated: The simplest call of each function that has no examples.
        cases: A call for each path through a function that has been found.
        problems: For each function, the first reason why a call of it failed.
        callers: For each function that other functions enqueue, those functions. It is checked through them.
        spare_states: The states that differ from others only in values, such as a status. Unreached writes may need
            them.
    """

    def __init__(self, subject: Subject, examples: Sequence[Call], only: Collection[str] = ()) -> None:
        self.subject = subject
        self.selected = [function for function in subject.signatures if function in only or not only]
        self.examples = examples
        self.generated: dict[str, Call] = {}
        self.cases: list[Case] = []
        self.problems: dict[str, str] = {}
        self.callers: dict[str, set[str]] = {}
        self.spare_states: list[State] = []
        self._reached: set[Hashable] = set()
        """The paths and details of all footprints, except those of saved calls."""
        self._reached_by_saved: set[Hashable] = set()
        """Kept apart, because a generated call must still lead to further states if a saved one has taken its path."""
        for function in subject.signatures:
            if any(example.function == function for example in examples):
                continue
            try:
                self.generated[function] = arguments.generate(subject, function)
            except BadRequest as error:
                self.problems[function] = str(error)

    def is_valid(self, call: Call) -> bool:
        return arguments.is_valid(self.subject, call)

    def cases_of(self, function: str) -> list[Case]:
        return [case for case in self.cases if case.function == function]

    def callers_of(self, function: str) -> set[str]:
        """Return the functions whose calls run this one: those that enqueue it, or else itself."""
        found = [function]
        for task in found:
            found += sorted(self.callers.get(task, set()).difference(found))
        return set(found) - self.callers.keys() or {function}

    def selected_with_callers(self) -> set[str]:
        """Return the selected functions, and those through which they are checked."""
        return set(self.selected).union(*map(self.callers_of, self.selected))

    def idle_calls(self) -> list[Call]:
        """Return the generated calls of the functions that have not changed the state so far."""
        active = {case.function for case in self.cases if case.changes_state and not case.is_saved}
        active.update(self.callers)
        return [call for function, call in self.generated.items() if function not in active]

    def keep_if_new(self, case: Case, base: Trial) -> Case:
        """Compare a case with `base`, the run that only creates its state, and return it with `changes_state`."""
        self._note_problems_and_tasks(case)
        footprint = footprint_of(case, base)
        case = case._replace(changes_state=footprint.changes_state)
        if footprint.path not in self._reached or self._is_unused_example(case.call):
            self.cases.append(case)
        elif case.is_steered and case.changes_state:
            self.spare_states.append((*case.before, case.call))
            if not footprint.details <= self._reached:
                for rival in [case.call, *self.previous_writes(case), *self.key_rivals(case)]:
                    self.add_race(case, rival)
        self._reached.add(footprint.path)
        self._reached.update(footprint.details)
        return case

    def keep_saved(self, case: Case, base: Trial, next_calls: Sequence[Call]) -> None:
        """Keep a call from a test. On a known path it needs no faults, but its values and state may allow a race."""
        self._note_problems_and_tasks(case)
        footprint = footprint_of(case, base)
        case = case._replace(changes_state=footprint.changes_state, is_saved=True)
        reached = {footprint.path, *footprint.details}
        if reached - self._reached - self._reached_by_saved:
            self.cases.append(case)
        elif case.is_steered:  # no test has chosen its values
            return
        elif case.changes_state:
            self.add_race(case, case.call)
        self._reached_by_saved.update(reached)
        for rival in self.reversed_rivals(case):
            self.add_race(case, rival)
        if case.changes_state:
            for rival in next_calls:
                self.add_race(case, rival)

    def add_race(self, case: Case, rival: Call) -> None:
        """Keep a case only for a race with one call."""
        self.cases.append(case._replace(rival=rival))

    def previous_writes(self, case: Case) -> list[Call]:
        """Return the call of the same function that was kept last in a case's state and changes it, if there is one."""
        writes = []
        for other in self.cases_of(case.function):
            if other.trial is case.trial:
                break
            if other.before == case.before and other.changes_state:
                writes.append(other.call)
        return writes[-1:]

    def key_rivals(self, case: Case) -> list[Call]:
        """Return the calls that differ from a case's call in the key of a dict."""
        return list(keys.rivals_with_other_keys(self.subject, case.call, case.trial))

    def reversed_rivals(self, case: Case) -> list[Call]:
        """Return the call with its lists reversed, if it has any. Two batches may lock rows in opposite orders."""
        rival = case.call.with_reversed_lists()
        return [rival] if rival != case.call and self.is_valid(rival) else []

    def _is_unused_example(self, call: Call) -> bool:
        return call in self.examples and all(case.call != call for case in self.cases)

    def _note_problems_and_tasks(self, case: Case) -> None:
        [answer] = case.trial.answers
        if answer.error:
            self.problems.setdefault(case.function, answer.as_reason)
        for task in filter(is_task, case.trial.executions):
            if task.outcome == "raised":
                self.problems.setdefault(case.function, f"its task raised in every call, such as {task.result}")
            enqueued = task.function.removeprefix(f"{self.subject.name}.")
            if enqueued in self.generated and enqueued != case.function:
                self.callers.setdefault(enqueued, set()).add(case.function)
