"""`palm simulate --explore`: kills a server after each line that writes or sends something, and reports the results."""

from __future__ import annotations

import json
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from palm.cli.output import print_text
from palm.cli.simulate.shrink import display_path, save_random_faults
from palm.cli.simulate.sweep import with_progress, worst_exit_code
from palm.cli.simulate.verdict import as_json, print_checks, print_notes, print_result, print_warning
from palm.lab.kill_search import Kill, KillOutcome, Plan, plan_kills, save_failure, try_kill
from palm.lab.shrink import Target
from palm.lab.sweep import SweepTask, parallel_map
from palm.lab.write_log import Location
from palm.scenario.checks.verdict import Verdict
from palm.scenario.scenario import Scenario
from palm.sim.user_code.origin import SourceLine

_VERDICTS = {verdict.exit_code: verdict for verdict in Verdict}
_DIVERGED = "the run differed before the kill; look for nondeterminism with --guard"


def explore(
    scenarios: Mapping[str, Scenario], tasks: Sequence[SweepTask], *, jobs: int, keep_going: bool, json_output: bool
) -> int:
    """Explore each scenario and seed, and return the worst exit code."""
    codes = []
    for task in tasks:
        search = _Search(task, plan_kills(scenarios[task.path], task.seed))
        search.run(jobs, keep_going=keep_going, quiet=json_output)
        if json_output:
            print(json.dumps(_as_json(search)), flush=True)
        else:
            _show(search)
        codes.append(search.exit_code)
        if not keep_going and (search.failures or search.plan.baseline.verdict is Verdict.BROKEN):
            break
    return worst_exit_code(codes)


@dataclass
class _Search:
    """The kills of one scenario and seed."""

    task: SweepTask
    plan: Plan
    outcomes: list[KillOutcome] = field(default_factory=list)
    files: dict[Kill, Path] = field(default_factory=dict)
    """The saved scenarios of the failures to report."""

    def run(self, jobs: int, *, keep_going: bool, quiet: bool) -> None:
        kills, count = self.plan.kills, Counter[int]()
        runs = parallel_map(partial(try_kill, self.task), kills, min(jobs, len(kills)))
        with closing(runs), closing(with_progress(runs, len(kills), count, quiet=quiet)) as outcomes:
            for outcome in outcomes:
                count[outcome.exit_code] += 1
                self.outcomes.append(outcome)
                # Until a check has survived some kill, its failure may have nothing to do with the line.
                if self.failures and not keep_going and not self._common_failures():
                    break
        for failure in self.failures if keep_going else self.failures[:1]:
            self.files[failure.kill] = save_failure(failure, f"The server is {_title(failure)}.")

    @property
    def failures(self) -> list[KillOutcome]:
        return [outcome for outcome in self.outcomes if outcome.broken]

    @property
    def tried(self) -> list[KillOutcome]:
        return [outcome for outcome in self.outcomes if outcome.has_happened]

    @property
    def lines(self) -> int:
        locations = [outcome.kill.location for outcome in self.tried]
        return len({location.place.callers[-1:] or location for location in locations})

    @property
    def missed(self) -> list[tuple[Location, str]]:
        diverged = [(outcome.kill.location, _DIVERGED) for outcome in self.outcomes if not outcome.has_happened]
        return [*self.plan.missed, *diverged]

    @property
    def always_broken(self) -> list[Target]:
        return self._common_failures() if len(self.tried) > 1 else []

    @property
    def exit_code(self) -> int:
        codes = [outcome.exit_code for outcome in (*self.tried, *self.failures)]
        return worst_exit_code([self.plan.baseline.verdict.exit_code, *(codes or [Verdict.INCONCLUSIVE.exit_code])])

    def _common_failures(self) -> list[Target]:
        tried = self.tried
        candidates = tried[0].broken if tried else []
        return [target for target in candidates if all(target in outcome.broken for outcome in tried)]


def _show(search: _Search) -> None:
    task, baseline = search.task, search.plan.baseline
    if baseline.verdict is Verdict.BROKEN:
        print_result(baseline, task.path)
        save_random_faults(task.path, baseline)
        print_notes(["no kill was tried, because the scenario fails as it is written"])
        return
    print_text(f"palm simulate {shlex.quote(task.path)} --seed {task.seed} --explore")
    if baseline.verdict is Verdict.INCONCLUSIVE:
        print_checks(baseline.verdict, "as it is written", baseline.checks)
    _show_outcomes(search)
    title = f"{baseline.scenario}, seed {task.seed}: {_summary(search)}"
    if verdict := _VERDICTS.get(search.exit_code):
        print_checks(verdict, title, baseline.checks if verdict is Verdict.HOLDS else ())
    else:
        print_text(f"FAILED  {title}")
    for location, reason in search.missed:
        print_text(f"missed  the kill after {_describe(location)} did not happen: {reason}")
    print_warning(baseline.total_failure)
    print_warning(baseline.private_variables)
    print_notes(_notes(search))


def _show_outcomes(search: _Search) -> None:
    for outcome in search.outcomes:
        file = search.files.get(outcome.kill)
        is_inconclusive = outcome.has_happened and outcome.exit_code == Verdict.INCONCLUSIVE.exit_code
        if file is None and not is_inconclusive:
            continue
        if file is not None and outcome.broken == search.always_broken and outcome is not search.failures[0]:
            print_text(f"also    {_title(outcome)}")
        else:
            _show_checks(outcome)
        print_text(f"step    {outcome.kill.step}")
        if file is not None:
            print_text(f"replay  palm simulate {shlex.quote(display_path(file))}")
        print()


def _show_checks(outcome: KillOutcome) -> None:
    if (result := outcome.result) is None:
        print_text(f"FAILED  {_title(outcome)}\n  {outcome.error}")
    else:
        checks = [check for check in result.checks if check.verdict is not Verdict.HOLDS]
        print_checks(result.verdict, _title(outcome), checks)
        print_notes(result.notes)
    for depth, line in enumerate(reversed(outcome.kill.location.place.callers) if outcome.has_happened else ()):
        print_text(f"{'from' if depth else 'line'}    {_position(line)}: {line.text}")


def _summary(search: _Search) -> str:
    if not (search.plan.kills or search.missed):
        return "nothing to try, because no server made a lasting write or sent anything that `intercept` can reach"
    lines, kills = search.lines, len(search.tried)
    summary = f"tried {lines} line{'s' * (lines != 1)} with {kills} kill{'s' * (kills != 1)}"
    if search.failures:
        summary += f", of which {len(search.failures)} failed"
    if len(search.outcomes) < len(search.plan.kills) or len(search.files) < len(search.failures):
        summary += "; use --keep-going for the others"
    return summary


def _notes(search: _Search) -> list[str]:
    notes = list(search.plan.baseline.notes)
    seen = set(notes)
    for outcome in search.tried:
        passing_notes = () if outcome.result is None or outcome.exit_code else outcome.result.notes
        notes += [f"{_title(outcome)}: {note}" for note in passing_notes if note not in seen]
        seen.update(passing_notes)
    if search.plan.unreachable:
        notes.append(f"not tried, because `intercept` cannot reach them: {', '.join(search.plan.unreachable)}")
    if search.always_broken:
        checks = ", ".join(map(str, search.always_broken))
        notes.append(f"every kill breaks the same check ({checks}): it may allow no crash at all")
    return notes


def _title(outcome: KillOutcome) -> str:
    location = _describe(outcome.kill.location)
    return f"killed after {location}" if outcome.has_happened else f"given a kill that missed {location}"


def _describe(location: Location) -> str:
    line = f"at {_position(location.place.callers[-1])}" if location.place.callers else "by a library"
    function = f"{location.server}.{location.function}" if location.function else location.server
    return f"{location.operation} {line} in {function}"


def _position(line: SourceLine) -> str:
    return f"{display_path(Path(line.file))}:{line.line}"


def _as_json(search: _Search) -> dict[str, Any]:
    verdict, notes = _VERDICTS.get(search.exit_code), _notes(search)
    return {
        **as_json(search.plan.baseline),
        "verdict": "failed" if verdict is None else verdict.value,
        **({"notes": notes} if notes else {}),
        "lines": search.lines,
        "kills": [_outcome_as_json(outcome, search.files.get(outcome.kill)) for outcome in search.outcomes],
        "missed": [_location_as_json(location) | {"why": reason} for location, reason in search.missed],
        "unreachable": search.plan.unreachable,
    }


def _outcome_as_json(outcome: KillOutcome, file: Path | None) -> dict[str, Any]:
    return {
        **_location_as_json(outcome.kill.location),
        "step": outcome.kill.step,
        "happened": outcome.has_happened,
        "found": None if file is None else str(file),
        **({"verdict": "failed", "error": outcome.error} if outcome.result is None else as_json(outcome.result)),
    }


def _location_as_json(location: Location) -> dict[str, Any]:
    lines = [_position(line) for line in reversed(location.place.callers)]
    return {
        "line": lines[0] if lines else None,
        "callers": lines[1:],
        "server": location.server,
        "function": location.function or None,
        "effect": location.operation,
    }
