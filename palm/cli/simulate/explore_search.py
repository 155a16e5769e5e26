"""Runs the faults of `palm simulate --explore` for one scenario and seed, and collects their outcomes."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from palm.cli.simulate.explore_titles import title_of, why_untried
from palm.cli.simulate.sweep import with_progress, worst_exit_code
from palm.lab.faults.excuses import results_by_message
from palm.lab.faults.kinds import DEFAULT_KINDS, FaultKind
from palm.lab.faults.plan import Missed, plan_faults
from palm.lab.faults.runs import Outcome, save_failure, try_fault
from palm.lab.faults.step import Fault
from palm.lab.kill_search import Plan
from palm.lab.shrink import Target
from palm.lab.sweep import SweepTask, parallel_map
from palm.scenario.checks.verdict import Verdict
from palm.scenario.scenario import Scenario


@dataclass
class FaultSearch:
    """The faults of one scenario and seed."""

    task: SweepTask
    plan: Plan
    kinds: tuple[FaultKind, ...]
    faults: list[Fault] = field(default_factory=list)
    unplanned: list[Missed] = field(default_factory=list)
    outcomes: list[Outcome] = field(default_factory=list)
    files: dict[Fault, Path] = field(default_factory=dict)
    """The saved scenarios of the failures to report."""

    def choose_faults(self, scenario: Scenario) -> None:
        if self.plan.baseline.verdict is Verdict.BROKEN:
            return
        self.faults, self.unplanned = plan_faults(scenario, self.plan.log, self.kinds)
        if FaultKind.KILL in self.kinds:
            self.faults[:0] = self.plan.kills
            self.unplanned[:0] = [Missed(FaultKind.KILL, *missed) for missed in self.plan.missed]

    def run(self, jobs: int, *, keep_going: bool, quiet: bool) -> None:
        faults, count = self.faults, Counter[int]()
        usual = None if self.kinds == DEFAULT_KINDS else results_by_message(self.plan.baseline.history)
        runs = parallel_map(partial(try_fault, self.task, usual=usual), faults, min(jobs, len(faults)))
        with closing(runs), closing(with_progress(runs, len(faults), count, quiet=quiet)) as outcomes:
            for outcome in outcomes:
                count[0 if outcome.why_void else outcome.exit_code] += 1
                self.outcomes.append(outcome)
                if self.failures and not keep_going and not self._needs_next_kill():
                    break
        for failure in self.failures if keep_going else self.failures[:1]:
            subject = "program" if failure.fault.location.server in self.plan.baseline.history.programs else "server"
            self.files[failure.fault] = save_failure(failure, f"The {subject} is {title_of(failure)}.")

    @property
    def failures(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.broken]

    @property
    def tried(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.is_tried]

    def tried_of(self, kind: FaultKind) -> list[Outcome]:
        return [outcome for outcome in self.tried if outcome.fault.kind is kind]

    @property
    def missed(self) -> list[Missed]:
        untried = [outcome for outcome in self.outcomes if not outcome.is_tried]
        missed = [Missed(outcome.fault.kind, outcome.fault.location, why_untried(outcome)) for outcome in untried]
        return [*self.unplanned, *missed]

    @property
    def always_broken(self) -> list[Target]:
        return self._common_failures() if len(self.tried_of(FaultKind.KILL)) > 1 else []

    @property
    def exit_code(self) -> int:
        codes = [outcome.exit_code for outcome in (*self.tried, *self.failures)]
        return worst_exit_code([self.plan.baseline.verdict.exit_code, *(codes or [Verdict.INCONCLUSIVE.exit_code])])

    def _needs_next_kill(self) -> bool:
        """Until a check has survived some kill, its failure may have nothing to do with the line."""
        left = self.faults[len(self.outcomes) :]
        return bool(left) and left[0].kind is FaultKind.KILL and bool(self._common_failures())

    def _common_failures(self) -> list[Target]:
        tried = self.tried_of(FaultKind.KILL)
        candidates = tried[0].broken if tried else []
        return [target for target in candidates if all(target in outcome.broken for outcome in tried)]
