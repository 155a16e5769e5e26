"""Runs the faults of `palm simulate --explore` for one scenario and seed, and collects their outcomes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import closing
from pathlib import Path

from palm.cli.simulate.shrink import display_path
from palm.cli.simulate.sweep import with_progress, worst_exit_code
from palm.lab.faults.plan import plan_search
from palm.lab.faults.runs import Outcome, Trials, save_failure
from palm.lab.faults.step import Fault, noun_of
from palm.lab.shrink import Target
from palm.lab.sweep import SweepTask, parallel_map
from palm.scenario.checks.verdict import Verdict
from palm.scenario.scenario import Scenario
from palm.search.blind_spots import REAL_SERVICE, UNSEEN_WRITES, BlindSpot, why_inconclusive
from palm.sim.user_code.origin import SourceLine

MAX_REPLANS = 2
"""How often the faults that have missed their operation are aimed again."""
_PARTICIPLES = {
    "kill": "killed after",
    "delay": "delayed at",
    "refuse": "refused at",
    "lose-reply": "left unanswered at",
}


class FaultSearch:
    """The faults of one scenario and seed.

    Attributes:
        kinds: The kinds in `--faults`, or None without that option.
        files: The saved scenarios of the failures to report.
        is_complete: Whether no failure has ended the search early.
    """

    def __init__(self, task: SweepTask, scenario: Scenario, kinds: Collection[str] | None) -> None:
        self.task, self.kinds, self._scenario = task, kinds, scenario
        self.plan = plan_search(scenario, task.seed, kinds)
        self.trials = Trials(task, self.plan.usual)
        self.outcomes: list[Outcome] = []
        self.files: dict[Fault, Path] = {}
        self.is_complete = True

    def run(self, jobs: int, *, keep_going: bool, quiet: bool) -> None:
        accepted = self._scenario.expect.allow_blind
        if self.plan.baseline.verdict is Verdict.BROKEN:
            return
        if any(spot.cause == REAL_SERVICE and spot.cause not in accepted for spot in self.plan.blind_spots):
            return  # each run would repeat its effects on that service
        self._try(self.plan.faults, jobs, keep_going=keep_going, quiet=quiet)
        for _ in range(MAX_REPLANS):
            missed = {outcome.fault.aim: outcome.fault for outcome in self.missed if not outcome.has_happened}
            if not missed or not self.is_complete:
                break
            # A first run differs from the later ones if it fills a library's cache. It also skips less idle time.
            scenario = self.trials.scenario_without(next(iter(missed.values())))
            self.outcomes = [one for one in self.outcomes if one.has_happened or one.broken]
            again = [one for one in plan_search(scenario, self.task.seed, self.kinds).faults if one.aim in missed]
            self._try(again, 1, keep_going=keep_going, quiet=quiet)
        for failure in self.failures if keep_going else self.failures[:1]:
            subject = "program" if failure.fault.server in self.plan.baseline.history.programs else "server"
            self.files[failure.fault] = save_failure(failure, f"The {subject} is {title_of(failure)}.")

    @property
    def failures(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.broken]

    @property
    def tried(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if outcome.is_tried]

    def tried_of(self, kind: str) -> list[Outcome]:
        return [outcome for outcome in self.tried if outcome.fault.kind == kind]

    @property
    def missed(self) -> list[Outcome]:
        """One run for each planned fault that no run has tested."""
        tried = {outcome.fault.aim for outcome in self.tried}
        return list({one.fault.aim: one for one in self.outcomes if one.fault.aim not in tried}.values())

    @property
    def always_broken(self) -> list[Target]:
        return self._common_failures() if len(self.tried_of("kill")) > 1 else []

    @property
    def why_blind(self) -> str:
        """Why the search is inconclusive if it has found no failure, or ""."""
        lost = [one.fault for one in self.missed if not one.has_happened and self.is_complete]
        text = "the {} of {} could not be injected, because the runs differed before it"
        texts = (text.format(noun_of(fault.kind), describe_location(fault)) for fault in lost)
        spots = [*self.plan.blind_spots, *(BlindSpot(UNSEEN_WRITES, text) for text in texts)]
        return why_inconclusive(spots, self._scenario.expect.allow_blind, "expect: {{allow_blind: {}}}")

    @property
    def exit_code(self) -> int:
        codes = [outcome.exit_code for outcome in (*self.tried, *self.failures)]
        has_tested_nothing = not codes and UNSEEN_WRITES not in self._scenario.expect.allow_blind
        if has_tested_nothing or self.why_blind:
            codes.append(Verdict.INCONCLUSIVE.exit_code)
        return worst_exit_code([self.plan.baseline.verdict.exit_code, *codes])

    def _try(self, faults: list[Fault], jobs: int, *, keep_going: bool, quiet: bool) -> None:
        count = Counter[int]()
        runs = parallel_map(self.trials.try_fault, faults, min(jobs, len(faults)))
        with closing(runs), closing(with_progress(runs, len(faults), count, quiet=quiet)) as outcomes:
            for done, outcome in enumerate(outcomes, 1):
                count[0 if outcome.why_void else outcome.exit_code] += 1
                self.outcomes.append(outcome)
                # Until a check has survived some kill, its failure may have nothing to do with the line.
                needs_next_kill = done < len(faults) and faults[done].kind == "kill" and self._common_failures()
                if self.failures and not keep_going and not needs_next_kill:
                    self.is_complete = done == len(faults) and not self.missed
                    break

    def _common_failures(self) -> list[Target]:
        tried = self.tried_of("kill")
        candidates = tried[0].broken if tried else []
        return [target for target in candidates if all(target in outcome.broken for outcome in tried)]


def why_untried(outcome: Outcome) -> str:
    diverged = f"the run differed before the {noun_of(outcome.fault.kind)}; look for nondeterminism with --guard"
    return outcome.why_void or diverged


def title_of(outcome: Outcome) -> str:
    fault, location = outcome.fault, describe_location(outcome.fault)
    if not outcome.has_happened:
        return f"given a {noun_of(fault.kind)} that missed {location}"
    return f"{_PARTICIPLES[fault.aim.fault]} {location}"


def describe_location(fault: Fault) -> str:
    line = f"at {describe_line(fault.place.callers[-1])}" if fault.place.callers else "by a library"
    return f"{fault.operation} {line} in {fault.aim.place[0]}"


def describe_line(line: SourceLine) -> str:
    return f"{display_path(Path(line.file))}:{line.line}"
