"""`palm simulate --shrink`: minimizes a failing scenario, and prints where the result was written and where to start
debugging.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from palm.cli.output import tell
from palm.core.text.printable import printable_lines

if TYPE_CHECKING:
    from palm.lab.shrink import Finding
    from palm.scenario.run.simulation import Result, RunFailed

SECONDS = 60
"""The default time limit for minimizing one failing scenario, in seconds. Minimizing usually finishes sooner."""


def shrink_failed(path: str, seed: int, *, jobs: int, seconds: int, in_json: bool) -> None:
    """Minimize a scenario that crashed the simulator in a worker process.

    The crash is first reproduced in the current process. If the crash cannot be reproduced, the reason is printed
    instead.
    """
    from palm.errors import ScenarioError
    from palm.scenario.run.simulation import RunFailed, try_run
    from palm.scenario.scenario import load

    try:
        seen = try_run(load(path), seed)
    except ScenarioError as error:
        print(printable_lines(f"\nnot shrunk: there is no run to make smaller: {error}"), file=sys.stderr)
        return
    if isinstance(seen, RunFailed):
        shrink_broken(path, seen, jobs=jobs, seconds=seconds, in_json=in_json)
    else:
        print("\nnot shrunk: it does not fail again; `palm simulate --guard` finds out why", file=sys.stderr)


def keep_plain(path: str, result: Result) -> None:
    """Save the randomly generated faults of a failed run as a scenario file, without minimizing them."""
    from palm.lab.shrink.found import write_random_faults
    from palm.scenario.checks.verdict import Verdict

    if result.random_faults and result.verdict is Verdict.BROKEN:
        tell(
            f"script  {_short(write_random_faults(Path(path), result.seed, result.random_faults))} "
            "holds it as a plain scenario"
        )


def shrink_broken(path: str, result: Result | RunFailed, *, jobs: int, seconds: int, in_json: bool) -> None:
    """Minimize a scenario that failed a check, and print the result. Raises HarnessError if the failure cannot be
    reproduced.
    """
    from palm.lab.shrink import find

    if in_json:
        found = find(Path(path), result, jobs=jobs, seconds=seconds)
        print(json.dumps(_as_json(found)), flush=True)
    else:
        tell(f"\nshrinking {path}, seed {result.seed} (at most {seconds} s; --no-shrink leaves it out)")
        found = find(Path(path), result, jobs=jobs, seconds=seconds, on_progress=lambda line: tell(f"  {line}"))
        _show(found)


def _as_json(found: Finding) -> dict[str, Any]:
    near = found.nearest
    return {
        "shrunk": str(found.file),
        "check": found.target.check,
        "of": found.target.subject,
        "why": found.shrunk.result.explanation,
        "seed": found.result.seed,
        "events": found.result.events,
        "trace_hash": found.result.trace_hash,
        "faults": found.shrunk.after.faults,
        "messages": found.shrunk.after.messages,
        "processes": found.shrunk.after.processes,
        "runs": found.shrunk.runs,
        "wall_s": round(found.shrunk.wall_s, 3),
        "spent": found.shrunk.is_exhausted,
        "nearest": near
        and {"what": near.change, "same": near.common_events, "failing": near.failing, "passing": near.passing},
    }


def _show(found: Finding) -> None:
    from palm.lab.shrink.candidates import HARNESS

    shrunk, result, near = found.shrunk, found.result, found.nearest
    before, after = shrunk.before, shrunk.after
    more = "; its time was over: --shrink-for SECONDS gives it more" if shrunk.is_exhausted else ""
    tell(
        f"shrunk  {before.faults} faults to {after.faults}, {before.messages} messages to {after.messages}, "
        f"{before.processes} processes to {after.processes}, in {shrunk.runs} runs and {shrunk.wall_s:.1f} s{more}"
    )
    tell(f"{'FAILED' if found.target.check == HARNESS else 'BROKEN'}  {found.target}: {shrunk.result.explanation}")
    tell(f"run     seed {result.seed}, {result.events} events, trace {result.trace_hash}")
    script = shrunk.script
    tell("\n  ".join(["script" + ("" if script else "  none: it breaks without any fault"), *script]))
    if near is None:
        tell("nearest none that passes: whatever is left out, it breaks")
    else:
        tell(f"nearest passing run: {near.change}; {near.common_events} events are the same in both, then comes")
        tell(f"  where it breaks  {near.failing}")
        tell(f"  where it passes  {near.passing}")
    tell(f"file    {_short(found.file)}")
    tell(f"replay  palm simulate {shlex.quote(_short(found.file))}   (--html run.html: a picture of it)")


def _short(file: Path) -> str:
    return os.path.relpath(file) if file.is_relative_to(Path.cwd()) else str(file)
