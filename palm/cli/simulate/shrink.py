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

from palm.cli.output import print_text
from palm.core.text.printable import printable_lines

if TYPE_CHECKING:
    from palm.lab.shrink import Finding
    from palm.scenario.run.simulation import Result, RunFailed

DEFAULT_SHRINK_S = 60
"""The default time limit for minimizing one failing scenario, in seconds. Minimizing usually finishes sooner."""


def shrink_simulator_error(path: str, seed: int, *, jobs: int, seconds: int, json_output: bool) -> None:
    """Minimize a scenario that crashed the simulator in a worker process.

    The crash is first reproduced in the current process. If the crash cannot be reproduced, the reason is printed
    instead.
    """
    from palm.errors import ScenarioError
    from palm.scenario.run.simulation import RunFailed, try_run
    from palm.scenario.scenario import load

    try:
        result = try_run(load(path), seed)
    except ScenarioError as error:
        print(printable_lines(f"\nnot shrunk: the scenario could not be run: {error}"), file=sys.stderr)
        return
    if isinstance(result, RunFailed):
        shrink_failure(path, result, jobs=jobs, seconds=seconds, json_output=json_output)
    else:
        print("\nnot shrunk: the failure did not recur; use `palm simulate --guard` to find the cause", file=sys.stderr)


def save_random_faults(path: str, result: Result) -> None:
    """Save the randomly generated faults of a failed run as a scenario file, without minimizing them."""
    from palm.lab.shrink.saving import write_random_faults
    from palm.scenario.checks.verdict import Verdict

    if result.random_faults and result.verdict is Verdict.BROKEN:
        file = write_random_faults(Path(path), result.seed, result.random_faults)
        print_text(f"script  the generated faults were saved as a scenario in {display_path(file)}")


def shrink_failure(path: str, result: Result | RunFailed, *, jobs: int, seconds: int, json_output: bool) -> None:
    """Minimize a scenario that failed a check, and print the result. Raises HarnessError if the failure cannot be
    reproduced.
    """
    from palm.lab.shrink import find

    if json_output:
        finding = find(Path(path), result, jobs=jobs, seconds=seconds)
        print(json.dumps(_as_json(finding)), flush=True)
    else:
        print_text(f"\nshrinking {path}, seed {result.seed} (at most {seconds} s; skip this with --no-shrink)")
        finding = find(Path(path), result, jobs=jobs, seconds=seconds, on_progress=lambda line: print_text(f"  {line}"))
        _show(finding)


def _as_json(finding: Finding) -> dict[str, Any]:
    nearest = finding.nearest
    return {
        "shrunk": str(finding.file),
        "check": finding.target.check,
        "of": finding.target.subject,
        "why": finding.shrunk.result.explanation,
        "seed": finding.result.seed,
        "events": finding.result.events,
        "trace_hash": finding.result.trace_hash,
        "faults": finding.shrunk.after.faults,
        "messages": finding.shrunk.after.messages,
        "processes": finding.shrunk.after.processes,
        "runs": finding.shrunk.runs,
        "wall_s": round(finding.shrunk.wall_s, 3),
        "spent": finding.shrunk.is_exhausted,
        "nearest": nearest
        and {
            "what": nearest.change,
            "same": nearest.common_events,
            "failing": nearest.failing,
            "passing": nearest.passing,
        },
    }


def _show(finding: Finding) -> None:
    from palm.lab.shrink.candidates import HARNESS

    shrunk, result, nearest = finding.shrunk, finding.result, finding.nearest
    before, after = shrunk.before, shrunk.after
    timeout_note = "; the time limit was reached (raise it with --shrink-for)" if shrunk.is_exhausted else ""
    print_text(
        f"shrunk  {before.faults} faults to {after.faults}, {before.messages} messages to {after.messages}, "
        f"{before.processes} processes to {after.processes}, "
        f"in {shrunk.runs} runs and {shrunk.wall_s:.1f} s{timeout_note}"
    )
    print_text(
        f"{'FAILED' if finding.target.check == HARNESS else 'BROKEN'}  {finding.target}: {shrunk.result.explanation}"
    )
    print_text(f"run     seed {result.seed}, {result.events} events, trace {result.trace_hash}")
    script = shrunk.script
    print_text("\n  ".join(["script" + ("" if script else "  none: the scenario fails without any fault"), *script]))
    if nearest is None:
        print_text("nearest passing run: none; every smaller variant of the scenario fails too")
    else:
        print_text(f"nearest passing run: {nearest.change}; the runs diverge after {nearest.common_events} events:")
        print_text(f"  failing run  {nearest.failing}")
        print_text(f"  passing run  {nearest.passing}")
    print_text(f"file    {display_path(finding.file)}")
    print_text(f"replay  palm simulate {shlex.quote(display_path(finding.file))}   (add --html run.html for a report)")


def display_path(file: Path) -> str:
    return os.path.relpath(file) if file.is_relative_to(Path.cwd()) else str(file)
