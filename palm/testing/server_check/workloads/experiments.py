"""Runs calls with one argument changed, in search of the branches that the simplest calls do not reach."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from palm.testing.findings.facts import leaves
from palm.testing.server_check import arguments, keys, lengths, steering
from palm.testing.server_check.calls import Call, Workload
from palm.testing.server_check.reach.unreached import uncovered_branches
from palm.testing.server_check.trials import Trial, Trials
from palm.testing.server_check.workloads.case import Case
from palm.testing.server_check.workloads.catalog import Catalog

MAX_EXPERIMENTS = 60
"""How many changed calls of one function are tried."""
MAX_LENGTH_EXPERIMENTS = 30
"""How many calls with longer lists are tried in addition. That is enough to find a limit in two or three states."""


@dataclass(slots=True)
class RunsLeft:
    """How many more experiments one function may have, in all states together."""

    values: int = MAX_EXPERIMENTS
    lengths: int = MAX_LENGTH_EXPERIMENTS
    saved: int = MAX_EXPERIMENTS


class Experiments:
    """The experiments on one function in one state. `base` is the run that only creates that state."""

    def __init__(self, trials: Trials, catalog: Catalog, base: Trial, runs_left: RunsLeft) -> None:
        self._trials = trials
        self._catalog = catalog
        self._base = base
        self._runs_left = runs_left
        self._tried: dict[Call, Case] = {}

    def steer(self, first_cases: list[Case]) -> None:
        """Change the arguments of some cases, and then those of the resulting cases while a branch is uncovered."""
        self._tried.update((case.call, case) for case in first_cases)
        parents = list(first_cases)
        for parent in parents:  # the list grows
            executed = self._trials.evidence[parent.function].executed
            has_uncovered_branch = any(uncovered_branches(executed, in_handlers=False))
            if parent.is_steered and not has_uncovered_branch:
                return
            first_new = len(self._catalog.cases)
            self._vary_choices_and_keys(parent)
            self._vary_numbers(parent, is_thorough=has_uncovered_branch)
            self._vary_lengths(parent)
            for case in self._catalog.cases[first_new:]:
                if not case.has_failed and all(case.call != other.call for other in parents):
                    parents.append(case)

    def steer_saved(self, saved: Case, next_calls: Sequence[Call]) -> None:
        """Give a test's call the strings that its function compares, and then each call that takes a new branch."""
        subject = self._catalog.subject
        parents, arcs = [saved], set(saved.arcs)
        self._tried[saved.call] = saved
        for parent in parents:  # the list grows
            with_texts = steering.with_compared_texts(subject, parent.call, parent.trial)
            with_keys = keys.with_compared_keys(subject, parent.call, parent.trial)
            for call in filter(self._is_new_and_valid, dict.fromkeys([*with_texts, *with_keys])):
                if not self._runs_left.saved:
                    return
                self._runs_left.saved -= 1
                if (trial := self._trials.experiment(Workload(saved.before, (call,)), saved.trial)) is None:
                    continue
                self._tried[call] = case = saved._replace(call=call, trial=trial, is_steered=True)
                self._catalog.keep_saved(case, self._base, next_calls)
                if not case.arcs <= arcs:
                    arcs |= case.arcs
                    parents.append(case)

    def _vary_choices_and_keys(self, parent: Case) -> None:
        subject = self._catalog.subject
        given_paths = {path for path, _ in leaves(parent.call.payload)}
        for call in steering.with_choices(subject, parent.call, parent.trial):
            self._try_value(parent, call)
            # An optional argument that has just been added may have to name something that exists.
            self._try_value(parent, arguments.bound(call, parent.known, self._catalog.is_valid, kept=given_paths))
        for call in keys.with_compared_keys(subject, parent.call, parent.trial):
            self._try_value(parent, call)

    def _vary_numbers(self, parent: Case, *, is_thorough: bool) -> None:
        for neighbours in steering.with_numbers(parent.call, parent.trial, self._base.state, is_thorough=is_thorough):
            results = [self._try_value(parent, call) for call in neighbours]
            cases = [case for case in results if case is not None]
            is_at_limit = len({case.arcs for case in cases}) > 1
            fitting = [case for case in cases if case.changes_state]
            # Two calls that each just fit a limit, such as the whole balance, must not both succeed.
            if is_at_limit and fitting:
                self._catalog.add_race(fitting[0], fitting[0].call)

    def _vary_lengths(self, parent: Case) -> None:
        """Try longer lists, and add the races in which two calls each just fit a limit."""
        try_length = partial(self._try_length, parent)
        for call, rival in lengths.races_for_limits(parent.call, parent.trial, _behaviour_of(parent), try_length):
            # Equal lists add nothing to a set, and lists with other items may not be valid, so both are tried.
            for other in dict.fromkeys([rival, call]):
                if self._catalog.is_valid(other):
                    self._catalog.add_race(self._tried.get(call, parent), other)

    def _try_value(self, parent: Case, call: Call) -> Case | None:
        if self._runs_left.values and self._is_new_and_valid(call):
            self._runs_left.values -= 1
            self._run(parent, call)
        return self._tried.get(call)

    def _try_length(self, parent: Case, call: Call, length: int) -> lengths.Behaviour | None:
        if self._runs_left.lengths and self._is_new_and_valid(call):
            self._runs_left.lengths -= 1
            self._run(parent, call, items=length)
        case = self._tried.get(call)
        return None if case is None else _behaviour_of(case)

    def _is_new_and_valid(self, call: Call) -> bool:
        return call not in self._tried and self._catalog.is_valid(call)

    def _run(self, parent: Case, call: Call, *, items: int = 1) -> None:
        trial = self._trials.experiment(Workload(parent.before, (call,)), parent.trial, items=items)
        if trial is not None:
            case = Case(parent.before, call, trial, parent.known, is_steered=True)
            self._tried[call] = self._catalog.keep_if_new(case, self._base)


def _behaviour_of(case: Case) -> lengths.Behaviour:
    return lengths.Behaviour(case.arcs, has_effect=case.changes_state and not case.has_failed)
