"""Runs many scenarios or seeds for `palm simulate`, and shows their progress and results."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Iterator, Sequence

from palm.cli.output import tell
from palm.cli.simulate_shrink import keep_plain, shrink_broken, shrink_failed
from palm.cli.verdict import as_json, show
from palm.lab.sweep import SweepOutcome, SweepTask, sweep
from palm.scenario.checks.coverage import Coverage

if TYPE_CHECKING:
    from rich.progress import Progress

SEVERITY = (0, 2, 1, 3)
"""The exit codes, from best to worst. A failed check is worse than an inconclusive run. A failure of the simulator
itself is worst, because the scenario's result is then unknown.
"""
_WORDS = {0: "hold", 1: "broken", 2: "inconclusive", 3: "failed in the harness"}
_SAY_EVERY_S = 10.0


def worst(codes: Sequence[int]) -> int:
    return max(codes, key=SEVERITY.index, default=0)


def run_sweep(tasks: list[SweepTask], *, jobs: int, keep_going: bool, in_json: bool, shrink_s: int = 0) -> int:
    """Run each scenario and seed in `tasks`, and return the worst exit code.

    Unless `keep_going` is set, the runs stop when one fails a check or crashes the simulator. The first failing
    scenario is then minimized for at most `shrink_s` seconds, or not at all if `shrink_s` is 0.
    """
    count: Counter[int] = Counter()
    bad: list[SweepOutcome] = []
    coverage, simulated_s, begin = Coverage(), 0.0, time.monotonic()
    runs = sweep(tasks, jobs)
    for outcome in _with_progress(runs, len(tasks), count, quiet=in_json):
        count[outcome.exit_code] += 1
        if outcome.result is not None:
            simulated_s += outcome.result.simulated_s
            coverage.add(outcome.task.path, outcome.combinations)
        if in_json:
            print(json.dumps(_json_of(outcome)), flush=True)
        if outcome.exit_code:
            bad.append(outcome)
            if not keep_going and outcome.exit_code != 2:
                runs.close()
                break
    shrunk = next((one for one in bad if one.exit_code != 2), None) if shrink_s else None
    if not in_json:
        _show(tasks, bad, shrunk, count, coverage, simulated_s, time.monotonic() - begin, jobs)
    if shrunk is not None and shrunk.result is not None:
        shrink_broken(shrunk.task.path, shrunk.result, jobs=jobs, seconds=shrink_s, in_json=in_json)
    elif shrunk is not None:
        shrink_failed(shrunk.task.path, shrunk.task.seed, jobs=jobs, seconds=shrink_s, in_json=in_json)
    return worst(list(count))


def _json_of(outcome: SweepOutcome) -> dict[str, Any]:
    if outcome.result is not None:
        return as_json(outcome.result)
    return {"scenario": outcome.task.path, "seed": outcome.task.seed, "verdict": "failed", "error": outcome.error}


def _with_progress(
    runs: Iterator[SweepOutcome], total: int, count: Counter[int], *, quiet: bool
) -> Iterator[SweepOutcome]:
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
        said_at = time.monotonic()
        for number, outcome in enumerate(runs, 1):
            if time.monotonic() - said_at >= _SAY_EVERY_S:
                said_at = time.monotonic()
                tell(f"{number} of {total} runs, {outcome.task.path} seed {outcome.task.seed}")
            yield outcome


def progress_bar() -> Progress:
    """Create the progress bar. On a narrow terminal, the description is truncated, but the counts and the remaining
    time are not.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
    from rich.table import Column

    words = Column(ratio=1, no_wrap=True, overflow="ellipsis")
    return Progress(
        BarColumn(12, table_column=Column(min_width=12)),
        MofNCompleteColumn(table_column=Column(min_width=9, no_wrap=True)),
        TimeRemainingColumn(table_column=Column(min_width=7, no_wrap=True)),
        TextColumn("{task.description}", table_column=words),
        transient=True,
        expand=True,
    )


def _show(
    tasks: list[SweepTask],
    bad: list[SweepOutcome],
    shrunk: SweepOutcome | None,
    count: Counter[int],
    coverage: Coverage,
    simulated_s: float,
    wall_s: float,
    jobs: int,
) -> None:
    for outcome in bad:
        if outcome.result is not None:
            show(outcome.result, outcome.task.path)
            if outcome is not shrunk:
                keep_plain(outcome.task.path, outcome.result)
        else:
            tell(f"palm simulate {outcome.task.path} --seed {outcome.task.seed}\nFAILED  {outcome.error}")
        print()
    done, files = sum(count.values()), len(dict.fromkeys(task.path for task in tasks))
    left = f", {len(tasks) - done} not run" if done < len(tasks) else ""
    tell(f"sweep     {done} runs of {files} scenarios: {_tally(count)}{left}")
    wall_s = wall_s or 1e-9
    tell(
        f"speed     {done / wall_s:.1f} seeds/s, {simulated_s / wall_s:.0f} simulated s per s, "
        f"{wall_s:.1f} s with {jobs} process{'es' if jobs > 1 else ''}"
    )
    tell(f"coverage  {coverage}")


def _tally(count: Counter[int]) -> str:
    return ", ".join(f"{count[code]} {_WORDS[code]}" for code in SEVERITY if count[code]) or "none"
