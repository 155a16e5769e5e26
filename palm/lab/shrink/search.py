"""Minimizes a failing scenario by trying simplifications in a fixed order.

Faults are removed first, because having fewer faults makes every later simulation run faster. The search then reduces
the number of messages, simplifies the faults' triggers, removes processes and shortens times. All of the
simplifications are repeated until the scenario stops shrinking. The module `candidates` defines what counts as the same
failure, and the modules `variants` and `script` generate smaller scenarios.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Callable, Iterable, Iterator

from palm.lab.shrink import variants
from palm.lab.shrink.candidates import JOB_EVENTS, SERVER_EVENTS, Candidate, TrialResult, Trials, TriggerEvent
from palm.lab.shrink.ddmin import minimize
from palm.lab.shrink.script import (
    faults_undone_by,
    id_of,
    removable_faults,
    steps_of,
    with_event_triggers,
    with_fixed_times,
    with_only,
    with_relative_times,
    without_faults,
)
from palm.scenario.document import Tree, read, to_flow_style, write

CUSTOM = "custom"
"""The name under which user-defined checks are reported. When the failed check is user-defined, the search for a
smaller failing scenario does not shorten the injected faults. Such a check may depend on how long a fault lasts.
"""
MAX_TRIGGER_CANDIDATES = 3
"""The number of candidate events to try as a fault's trigger, in place of the fault's fixed start time. The candidates
are events of different types that occurred shortly before the fault.
"""
_INITIAL_HALVINGS = 3
"""How many times the search tries to halve the scenario's number of messages before it starts removing faults one by
one. Fewer messages make all later simulation runs faster.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    faults: int
    messages: int
    processes: int

    def __str__(self) -> str:
        return f"faults {self.faults}, messages {self.messages}, processes {self.processes}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Shrunk:
    """The smallest scenario found that fails the same check as the original scenario."""

    text: str
    result: TrialResult
    before: Size
    after: Size
    runs: int
    wall_s: float
    is_exhausted: bool
    """Whether the search reached its limit on time or on runs. A longer search might find a smaller scenario."""
    last_passed: str | None

    @property
    def script(self) -> list[str]:
        """The steps of the shrunk scenario's fault script, formatted as lines of YAML."""
        return [f"- {to_flow_style(step)}" for step in steps_of(read(self.text, "the shrunk scenario"))]

    def neighbours(self) -> Iterator[tuple[str, str]]:
        """Yield variants of the minimized scenario that each lack one fault, together with a description of the
        difference. If the scenario has no faults, yield instead the last candidate scenario that the search tried and
        found not to fail.
        """
        tree = with_fixed_times(read(self.text, "the shrunk scenario"), self.result.started)
        ids = removable_faults(tree)
        for omitted in ids:
            yield f"without {omitted}", write(with_only(tree, [step_id for step_id in ids if step_id != omitted]))
        if not ids and self.last_passed is not None:
            own_lines = self.text.splitlines()
            other = [line.strip() for line in self.last_passed.splitlines() if line not in own_lines]
            yield f"with {other[0]}" if other else "with a smaller scenario", self.last_passed


def shrink(
    text: str, file: str, trials: Trials, on_progress: Callable[[str], None] = lambda line: None
) -> Shrunk | None:
    """Shrink the scenario, or return None if the failure cannot be reproduced. `on_progress` receives progress lines.

    The scenario text must list its faults as steps instead of a `chaos` block (see
    `palm.scenario.run.chaos.as_plain_script`).
    """
    begin = time.perf_counter()
    tree = read(text, file)
    original = trials.first_failing([Candidate(text=write(tree))])
    if original is None:
        return None
    search = _Search(tree, original[1], trials, on_progress)
    search.run()
    return Shrunk(
        text=write(search.tree),
        result=search.result,
        before=_size(tree),
        after=_size(search.tree),
        runs=trials.count,
        wall_s=time.perf_counter() - begin,
        is_exhausted=trials.is_exhausted,
        last_passed=trials.last_passed,
    )


def _size(tree: Tree) -> Size:
    messages, processes = variants.count_messages_and_processes(tree)
    return Size(faults=len(removable_faults({**tree, "expect": {}})), messages=messages, processes=processes)


class _Search:
    """Searches for a smaller scenario that still fails the same check.

    `tree` is the smallest failing scenario found so far, and `result` is the outcome of running it.
    """

    def __init__(self, tree: Tree, result: TrialResult, trials: Trials, on_progress: Callable[[str], None]) -> None:
        self.tree = tree
        self.result = result
        self._trials = trials
        self._on_progress = on_progress
        self._needs_control_run = False

    def run(self) -> None:
        self._try([variants.only_check(self.tree, self._trials.target.check)])
        self._apply_repeatedly(variants.fewer_checks)
        # If the scenario also fails without any faults, remove all of its faults.
        self._needs_control_run = bool(removable_faults(self.tree)) and not self._try([without_faults(self.tree)])
        for _ in range(_INITIAL_HALVINGS):
            if not self._try([variants.half_the_messages(self.tree)]):
                break
        self._try([with_fixed_times(self.tree, self.result.started)])
        while not self._trials.is_exhausted:
            size = write(self.tree)
            self._remove_faults()
            self._try([with_relative_times(self.tree, self.result.started)])
            self._use_event_triggers("at")
            for simplify in (
                variants.earlier_events,
                variants.fewer_messages,
                variants.fewer_nodes,
                variants.fewer_settings,
            ):
                self._apply_repeatedly(simplify)
            self._use_event_triggers("after")
            self._apply_repeatedly(variants.earlier_events)
            self._apply_repeatedly(variants.rounder_times)
            if self._trials.target.check != CUSTOM:
                self._apply_repeatedly(variants.shorter_times)
            if write(self.tree) == size:
                break

    def _remove_faults(self) -> None:
        tree = self.tree
        minimize(removable_faults(tree), lambda selections: self._try_first(with_only(tree, ids) for ids in selections))

    def _use_event_triggers(self, key: str) -> None:
        """Trigger faults by events instead of fixed times. First try converting all faults to event triggers at once.
        If the converted scenario no longer reproduces the failure, convert the faults one at a time instead.
        """
        steps = steps_of(self.tree)
        timed = [id_of(step) for step in steps if key in step and not faults_undone_by(step, steps)]
        waiting = {step: self._triggers(step) for step in timed}
        together = {step: triggers[0] for step, triggers in waiting.items() if triggers}
        if together and self._try([with_event_triggers(self.tree, together)]):
            return
        for step, triggers in waiting.items():
            self._try(with_event_triggers(self.tree, {step: trigger}) for trigger in triggers)

    def _triggers(self, step: str) -> list[TriggerEvent]:
        events = self.result.preceding_events.get(step, ())[:MAX_TRIGGER_CANDIDATES]
        return sorted(events, key=lambda event: (*SERVER_EVENTS, *JOB_EVENTS).index(event.event))

    def _apply_repeatedly(self, simplify: Callable[[Tree], Iterable[Tree]]) -> None:
        while not self._trials.is_exhausted and self._try(simplify(self.tree)):
            pass

    def _try(self, trees: Iterable[Tree]) -> bool:
        return self._try_first(trees) is not None

    def _try_first(self, trees: Iterable[Tree]) -> int | None:
        """Run the candidate scenarios in order, and adopt the first that still fails as the new smallest scenario.
        Return the index of the adopted candidate, or None if no candidate fails.
        """
        tried = list(trees)
        failing = self._trials.first_failing(map(self._candidate, tried))
        if failing is None:
            return None
        number, result = failing
        if write(tried[number]) != write(self.tree):
            before, size = _size(self.tree), _size(tried[number])
            self.tree, self.result = tried[number], result
            if size != before:
                self._on_progress(f"{self._trials.count} runs: {size}")
        return number

    def _candidate(self, tree: Tree) -> Candidate:
        control = write(without_faults(tree)) if self._needs_control_run and removable_faults(tree) else None
        return Candidate(
            text=write(tree),
            control=control,
            ineffective_steps=self.result.ineffective_steps,
            dead_servers=self.result.dead_servers,
        )
