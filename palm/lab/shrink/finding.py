"""Minimizes a scenario that failed a check, writes the result to a file, and replays that file."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Callable

from palm.errors import HarnessError
from palm.lab.shrink.candidates import Target, Trials, failed_targets
from palm.lab.shrink.nearest import Nearest, nearest
from palm.lab.shrink.saving import write_found
from palm.lab.shrink.search import Shrunk, shrink
from palm.scenario import yaml_strict
from palm.scenario.run.chaos import as_plain_script
from palm.scenario.run.simulation import Result, RunFailed, try_run
from palm.scenario.scenario import load


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    target: Target
    shrunk: Shrunk
    file: Path
    result: Result | RunFailed
    """The result of running the minimized scenario again from its saved file."""
    nearest: Nearest | None


def find(
    path: Path,
    failed_run: Result | RunFailed,
    *,
    jobs: int,
    seconds: float,
    on_progress: Callable[[str], None] = lambda line: None,
) -> Finding:
    """Minimize a failing scenario, and write the result to a file. The minimized scenario fails in the same way as the
    original: with the same first failed check, or the same simulator error.

    Raises HarnessError if the failure cannot be reproduced, either during the search or from the written file.
    """
    target, seed = failed_targets(failed_run)[0], failed_run.seed
    text = yaml_strict.read_file(path)
    if failed_run.random_faults:
        text = as_plain_script(text, failed_run.random_faults)
    with Trials(str(path), seed, target, jobs=jobs, seconds=seconds) as trials:
        shrunk = shrink(text, str(path), trials, on_progress)
    if shrunk is None:
        raise HarnessError(
            f"{target} did not fail again with seed {seed}: run `palm simulate --guard` to find the cause"
        )
    closest = nearest(shrunk.text, shrunk.neighbours(), str(path), seed, target)
    file = write_found(shrunk.text, path, seed, target, shrunk.result.explanation, shrunk.result.trace_hash)
    replay = try_run(load(file), seed)
    if target not in failed_targets(replay) or replay.trace_hash != shrunk.result.trace_hash:
        raise HarnessError(f"{file} does not reproduce the failure that it was saved for")
    return Finding(target=target, shrunk=shrunk, file=file, result=replay, nearest=closest)
