"""Runs many scenarios or seeds for `palm simulate`, and shows their progress and results."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Generator, Iterator, Sequence, TypeVar

from palm.cli.output import print_text
from palm.cli.simulate.shrink import save_random_faults, shrink_failure, shrink_simulator_error
from palm.cli.simulate.verdict import as_json, print_notes, print_result, print_warning
from palm.lab.sweep import SweepOutcome, SweepTask, sweep
from palm.scenario.checks.coverage import Coverage
from palm.sim.repeats import describe_repeats

if TYPE_CHECKING:
    from rich.progress import Progress

    from palm.lab.faults.runs import Outcome as FaultOutcome

Outcome = TypeVar("Outcome", bound="SweepOutcome | FaultOutcome")

SEVERITY = (0, 2, 1, 3)
"""The exit codes, from best to worst. A failed check is worse than an inconclusive run. An error in the simulator
itself ranks as the worst result, because it leaves the scenario's result unknown.
"""
_LABELS = {0: "hold", 1: "broken", 2: "inconclusive", 3: "failed to run"}
_PROGRESS_INTERVAL_S = 10.0


def worst_exit_code(codes: Sequence[int]) -> int:
    return max(codes, key=SEVERITY.index, default=0)


def run_sweep(tasks: list[SweepTask], *, jobs: int, keep_going: bool, json_output: bool, shrink_s: int = 0) -> int:
    """Run each scenario and seed in `tasks`, and return the worst exit code.

    Unless `keep_going` is set, the runs stop when one fails a check or crashes the simulator. The first failing
    scenario is then minimized for at most `shrink_s` seconds, or not at all if `shrink_s` is 0.
    """
    count: Counter[int] = Counter()
    failures: list[SweepOutcome] = []
    coverage, simulated_s, started_at = Coverage(), 0.0, time.monotonic()
    repeated = 0
    warnings: dict[str, str] = {}
    notes: dict[str, list[str]] = {}
    start_notes: dict[str, list[str]] = {}
    runs = sweep(tasks, jobs)
    for outcome in with_progress(runs, len(tasks), count, quiet=json_output):
        count[outcome.exit_code] += 1
        if outcome.result is not None:
            simulated_s += outcome.result.simulated_s
            repeated += outcome.result.repeated
            coverage.add(outcome.task.path, outcome.combinations)
            if warning := outcome.result.total_failure:
                warnings.setdefault(outcome.task.path, f"with seed {outcome.task.seed}, {warning}")
            # A failed run prints its own notes. Those of other seeds mostly differ in their numbers, so keep the first.
            if outcome.result.notes and not outcome.exit_code:
                prefix = f"{outcome.task.path}: with seed {outcome.task.seed}"
                notes.setdefault(outcome.task.path, [f"{prefix}, {note}" for note in outcome.result.notes])
                if failed_starts := outcome.result.failed_starts:  # the first seed with notes may have had none
                    start_notes.setdefault(outcome.task.path, [f"{prefix}, {note}" for note in failed_starts])
        if json_output:
            print(json.dumps(_json_of(outcome)), flush=True)
        if outcome.exit_code:
            failures.append(outcome)
            if not keep_going and outcome.exit_code != 2:
                runs.close()
                break
    to_shrink = next((failure for failure in failures if failure.exit_code != 2), None) if shrink_s else None
    if not json_output:
        _show(tasks, failures, to_shrink, count, coverage, repeated, simulated_s, time.monotonic() - started_at, jobs)
        for path, warning in warnings.items():
            print_warning(f"{path}: {warning}")
        for path, notes_of_file in notes.items():
            print_notes(dict.fromkeys([*notes_of_file, *start_notes.get(path, ())]))
    if to_shrink is not None and to_shrink.result is not None:
        shrink_failure(to_shrink.task.path, to_shrink.result, jobs=jobs, seconds=shrink_s, json_output=json_output)
    elif to_shrink is not None:
        shrink_simulator_error(
            to_shrink.task.path, to_shrink.task.seed, jobs=jobs, seconds=shrink_s, json_output=json_output
        )
    return worst_exit_code(list(count))


def _json_of(outcome: SweepOutcome) -> dict[str, Any]:
    if outcome.result is not None:
        return as_json(outcome.result)
    return {"scenario": outcome.task.path, "seed": outcome.task.seed, "verdict": "failed", "error": outcome.error}


def with_progress(
    runs: Iterator[Outcome], total: int, count: Counter[int], *, quiet: bool
) -> Generator[Outcome, None, None]:
    """Show a progress bar on a terminal, and otherwise print a progress line periodically."""
    if quiet:
        yield from runs
    elif sys.stdout.isatty():
        with progress_bar() as bar:
            task = bar.add_task("", total=total)
            for outcome in runs:
                yield outcome  # the caller adds the outcome to `count`
                bar.update(task, advance=1, description=f"{_tally(count)}  {outcome.task.path}")
    else:
        printed_at = time.monotonic()
        for number, outcome in enumerate(runs, 1):
            if time.monotonic() - printed_at >= _PROGRESS_INTERVAL_S:
                printed_at = time.monotonic()
                print_text(f"{number} of {total} runs, {outcome.task.path} seed {outcome.task.seed}")
            yield outcome


def progress_bar() -> Progress:
    """Create the progress bar. On a narrow terminal, the description is truncated, but the counts and the remaining
    time are not.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
    from rich.table import Column

    description_column = Column(ratio=1, no_wrap=True, overflow="ellipsis")
    return Progress(
        BarColumn(12, table_column=Column(min_width=12)),
        MofNCompleteColumn(table_column=Column(min_width=9, no_wrap=True)),
        TimeRemainingColumn(table_column=Column(min_width=7, no_wrap=True)),
        TextColumn("{task.description}", table_column=description_column),
        transient=True,
        expand=True,
    )


def _show(
    tasks: list[SweepTask],
    failures: list[SweepOutcome],
    to_shrink: SweepOutcome | None,
    count: Counter[int],
    coverage: Coverage,
    repeated: int,
    simulated_s: float,
    wall_s: float,
    jobs: int,
) -> None:
    for outcome in failures:
        if outcome.result is not None:
            print_result(outcome.result, outcome.task.path)
            if outcome is not to_shrink:
                save_random_faults(outcome.task.path, outcome.result)
        else:
            print_text(f"palm simulate {outcome.task.path} --seed {outcome.task.seed}\nFAILED  {outcome.error}")
        print()
    finished, files = sum(count.values()), len(dict.fromkeys(task.path for task in tasks))
    not_run = f", {len(tasks) - finished} not run" if finished < len(tasks) else ""
    print_text(f"sweep     {finished} runs of {files} scenarios: {_tally(count)}{not_run}")
    wall_s = wall_s or 1e-9
    print_text(
        f"speed     {finished / wall_s:.1f} seeds/s, {simulated_s / wall_s:.0f} simulated s per s, "
        f"{wall_s:.1f} s with {jobs} process{'es' if jobs > 1 else ''}"
    )
    print_text(f"coverage  {coverage}")
    if repeated:
        print_text(f"repeats   {describe_repeats(repeated)}, in all runs together")


def _tally(count: Counter[int]) -> str:
    return ", ".join(f"{count[code]} {_LABELS[code]}" for code in SEVERITY if count[code]) or "none"
