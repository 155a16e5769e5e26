"""`Case`: one call in one state, and what it did when it ran alone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from palm.sim.user_code.user_files import is_user_file
from palm.testing.injection.plan import Plan
from palm.testing.server_check.arguments import Known
from palm.testing.server_check.calls import Call, Workload
from palm.testing.server_check.frameworks import path_of
from palm.testing.server_check.generated_ids import sources_in
from palm.testing.server_check.trials import Script, Trial, Trials, is_task

State = tuple[Call, ...]
"""The calls that create a state."""


class Case(NamedTuple):
    """A call in a state, and its serial run.

    Attributes:
        known: The values that other calls can take as arguments in this state.
        rival: The only call with which it races, such as one that competes with it for the last place in a limit.
        is_steered: Whether it came from changing an argument of another case.
        is_saved: Whether it came from a test.
    """

    before: State
    call: Call
    trial: Trial
    known: list[Known]
    changes_state: bool = False
    rival: Call | None = None
    is_steered: bool = False
    is_saved: bool = False

    @property
    def function(self) -> str:
        return self.call.function

    @property
    def has_failed(self) -> bool:
        """Whether the call or the last attempt of one of its tasks has raised."""
        outcomes = {task.message: task.outcome for task in filter(is_task, self.trial.executions)}
        return bool(self.trial.answers[0].error) or "raised" in outcomes.values()

    @property
    def arcs(self) -> frozenset[Hashable]:
        """The jumps that the call has made in the user's code."""
        arcs: set[Hashable] = set()
        for code, visits in self.trial.executed.items():
            if is_user_file(code.co_filename):
                arcs.update((self.function, code, arc) for arc in visits.arcs)
        return frozenset(arcs)

    def workload_with(self, *others: Call) -> Workload:
        """Return the workload in which the call runs concurrently with some others."""
        return Workload(self.before, tuple(sorted((self.call, *others))))


class Footprint(NamedTuple):
    """A summary of a case's run, by which it is compared with other cases.

    Attributes:
        path: The function's operations and exception, and the kinds of data that it has changed.
        details: The arcs of the user's code, and the set of fields that the call has updated.
    """

    path: Hashable
    details: frozenset[Hashable]
    changes_state: bool


def footprint_of(case: Case, base: Trial) -> Footprint:
    """Compare a case with `base`, the run that only creates its state."""
    trial = case.trial
    old_facts, new_facts = Counter(base.state), Counter(trial.state)
    added = new_facts - old_facts
    counters = sources_in(trial.effects, ())  # raising a counter is the same path as creating it
    replaced = [fact for fact in old_facts - new_facts if not any(counter.is_stored_as(fact) for counter in counters)]

    changed_kinds = frozenset(fact.kind for fact in replaced), frozenset(fact.kind for fact in added)
    file_changes = bool(base.files - trial.files), bool(trial.files - base.files)
    operations = tuple(map(path_of, trial.executions))
    path = case.function, trial.answers[0].error, changed_kinds, file_changes, operations

    # The optional fields of an update may all take the same branches, and still undo each other.
    updated_names = frozenset[str]()
    if replaced:
        old_fields = {field for fact in replaced for field in fact.fields}
        new_fields = {field for fact in added for field in fact.fields}
        updated_names = frozenset(name for name, _ in new_fields - old_fields)
    details = case.arcs | {(case.function, updated_names)}
    return Footprint(path, details, changes_state=old_facts != new_facts or any(file_changes))


def run_serially(trials: Trials, before: State, calls: Sequence[Call] = (), *, instances: int = 2) -> Trial:
    """Make some calls one at a time, and trace the code that they run."""
    script = Script(is_serial=True, is_traced=True, instances=instances)
    return trials.run(Workload(before, tuple(calls)), Plan(0), script)
