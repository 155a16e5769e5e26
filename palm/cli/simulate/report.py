"""`palm simulate --html`: runs a scenario once, and writes a report to a file."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Mapping, Sequence

from palm.cli.output_files import atomic_text_file
from palm.errors import ScenarioError

if TYPE_CHECKING:
    from palm.lab.sweep import SweepTask
    from palm.scenario.scenario import Scenario


def write_report(file: str, scenarios: Mapping[str, Scenario], tasks: Sequence[SweepTask], *, json_output: bool) -> int:
    """Run one scenario, write its HTML report, and return the exit code for its verdict.

    Raises ScenarioError if more than one run is requested, and OSError if the file cannot be written.
    """
    from palm.cli.simulate.verdict import as_json, print_result
    from palm.lab.report import FrameLog, page
    from palm.scenario.run.simulation import run
    from palm.server.traced_calls import record_timeline

    if len(tasks) != 1:
        raise ScenarioError(f"--html reports on one run, but {len(tasks)} were requested: give one file and --seed N")
    (task,) = tasks
    with atomic_text_file(file, [task.path]) as out:  # opened first, so that a bad path is reported before the run
        scenario, frame_log = scenarios[task.path], FrameLog(record=record_timeline)
        result = run(scenario, task.seed, frame_log=frame_log)
        out.write(page(scenario, result, frame_log, f"palm simulate {shlex.quote(task.path)} --seed {task.seed}"))
    if json_output:
        print(json.dumps(as_json(result)), flush=True)
    else:
        print_result(result, task.path)
        print(f"report  {Path(file)} ({Path(file).stat().st_size / 1_000_000:.1f} MB)")
    return result.verdict.exit_code
