"""Runs the parts of the search in order, and reports the smallest failure."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import count
from typing import NoReturn

from hypothesis import Phase, settings

from palm.errors import BadRequest, HarnessError
from palm.sim.places import following_places
from palm.testing import notes
from palm.testing.machine.earlier_results import NoField
from palm.testing.machine.history import arguments_of
from palm.testing.machine.hypothesis_internals import ignores_database
from palm.testing.machine.model_tally import ModelTally, Passed
from palm.testing.machine.report import show_first_failure
from palm.testing.machine.search.own_steps import obstacle_to_replay, own_steps
from palm.testing.machine.search.progress import Progress
from palm.testing.machine.search.random_examples import for_each_example, run_rule_by_rule
from palm.testing.machine.search.samples import sample
from palm.testing.machine.search.saved_steps import SavedSteps
from palm.testing.machine.search.shrinking import shrink
from palm.testing.machine.search.steps import (
    Failure,
    Machine,
    Outcome,
    Step,
    as_code,
    failure_classes,
    replay,
    run_steps,
)
from palm.testing.machine.search.sweep import FAULT_KINDS, Sweep
from palm.testing.machine.waits import NotIdle
from palm.testing.recorder import Recording


class Search:
    """One run of a machine's `TestCase`."""

    def __init__(self, machine: Machine, options: settings, progress: Progress, tally: ModelTally) -> None:
        self._machine = machine
        self._options = options
        self._progress = progress
        self._samples = {name: sample(strategy) for name, strategy in machine.calls.items()}
        self._obstacle = obstacle_to_replay(machine, self._samples)
        self._can_replay = not self._obstacle
        self._tally = tally
        for name, samples in self._samples.items():
            if samples.payloads and not any("now" in arguments_of(one) for one in samples.payloads.values()):
                tally.without_field_now.add(name)
        self._sweep: Sweep | None = None
        if reason := self._reason_for_no_sweep():
            self._tally.sweep = f"there was no sweep, because {reason}"
        else:
            self._sweep = Sweep(machine, self._samples, self._replay_for_sweep, options.max_examples)
        self._saved: SavedSteps | None = None
        if self._can_replay and options.database is not None and not ignores_database(machine):
            self._saved = SavedSteps(options.database, machine, self._samples)

    def run(self) -> None:
        __tracebackhide__ = True
        with nullcontext() if self._sweep is None else following_places():
            failure = self._reuse() or self._run_examples() or self._run_sweep()
        if failure is not None:
            self._report(failure)
        for name, reason in self._tally.never_made().items():
            if isinstance(reason, NoField):
                raise BadRequest(f"{self._machine.__name__}.calls[{name!r}] uses result_of, but {reason}")
        self._tally.refuse_blind_pass()
        self._tally.warn_if_weak()

    def _reason_for_no_sweep(self) -> str:
        if not self._machine.palm_sweep:
            return "palm_sweep is False"
        if self._obstacle:
            return self._obstacle
        if FAULT_KINDS.isdisjoint(self._machine._palm_step_fault_kinds()) and not self._machine.palm_durations:
            return "the machine has none of the faults kill, pause, delay, refuse and lose-reply"
        return "" if Phase.generate in self._options.phases else "the phase `generate` is off"

    def _reuse(self) -> Failure | None:
        if self._saved is None or Phase.reuse not in self._options.phases:
            return None
        steps = self._saved.load()
        if steps is None:
            return None
        outcome = replay(self._machine, steps)
        if isinstance(outcome, Failure):
            return outcome
        self._saved.clear()
        return None

    def _run_examples(self) -> Failure | None:
        __tracebackhide__ = True
        if own_steps(self._machine):
            run_rule_by_rule(self._machine, self._options, self._count)
            return None
        failures: list[Failure] = []

        def test(state: Machine, steps: list[Step]) -> None:
            __tracebackhide__ = True
            outcome = run_steps(state, steps)
            if isinstance(outcome, Failure):
                if not failures and Phase.shrink in settings().phases and not self._is_refusal(outcome):
                    show_first_failure(self._machine.__name__, outcome.error)
                failures[:] = [outcome]
                raise outcome.error
            if outcome is not None:
                self._count(steps, outcome)

        phases = set(self._options.phases)
        if self._can_replay:
            phases -= {Phase.shrink, Phase.explain}
        try:
            for_each_example(self._machine, settings(self._options, phases=phases, report_multiple_bugs=False), test)
        except failure_classes() as error:
            if not failures or error is not failures[-1].error:  # as for a health check, or a flaky test
                raise
            return failures[-1]
        return None

    def _is_refusal(self, failure: Failure) -> bool:
        """Whether most examples would end with this error, so that there is nothing to shrink."""
        return self._tally.lacks_clock or isinstance(failure.error, NotIdle | HarnessError)

    def _count(self, steps: list[Step], example: Passed) -> None:
        self._tally.add(example)
        if self._sweep is not None:
            if not steps[0][1]["closing"]:  # the machine has its own `begin`
                closing = {name: next(iter(one.payloads.values())) for name, one in self._samples.items()}
                steps = [("begin", {"closing": closing}), *steps[1:]]
            self._sweep.learn(steps, example)
        self._progress.show(f"example {self._tally.examples:,}")

    def _run_sweep(self) -> Failure | None:
        if self._sweep is None:
            return None
        failure = self._sweep.run()
        self._tally.sweep = self._sweep.summary()
        self._tally.update_summary()
        return failure

    def _replay_for_sweep(self, steps: list[Step]) -> Outcome:
        assert self._sweep is not None, "it is running"
        self._progress.show(f"the sweep has tried {self._sweep.tried:,} of {self._sweep.planned:,} faults")
        outcome = replay(self._machine, steps)
        if isinstance(outcome, Passed):
            self._tally.add_findings(outcome)
        return outcome

    def _report(self, first: Failure) -> NoReturn:
        __tracebackhide__ = True
        if self._is_refusal(first):
            raise first.error
        failure = first
        self._save(first)  # the user may interrupt shrinking
        if self._can_replay and Phase.shrink in self._options.phases:
            failure = self._shrink(first)
            self._save(failure)
        Recording.latest = failure.recording  # pytest's report and its HTML show this simulation
        notes.swap_output(failure.output)
        code = as_code(self._machine, failure.run if own_steps(self._machine) else failure.steps)
        if code[0] not in getattr(failure.error, "__notes__", ()):  # Hypothesis adds the steps of its own failures
            blobs = [note for note in getattr(first.error, "__notes__", ()) if "@reproduce_failure" in note]
            for note in ("Falsifying example:", *code, *failure.notes, *blobs):
                failure.error.add_note(note)
        raise failure.error

    def _shrink(self, failure: Failure) -> Failure:
        self._progress.clear()
        show_first_failure(self._machine.__name__, failure.error)
        runs = count(1)

        def replay_with_progress(steps: list[Step]) -> Outcome:
            self._progress.show(f"shrinking, run {next(runs)}")
            return replay(self._machine, steps)

        return shrink(failure, replay_with_progress, self._samples, self._machine._palm_step_fault_kinds())

    def _save(self, failure: Failure) -> None:
        if self._saved is not None:
            self._saved.save(failure.steps)
