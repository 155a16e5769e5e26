"""A run's trace does not depend on the directory that holds its code."""

import shutil
from pathlib import Path

from palm.scenario.run.simulation import run
from palm.scenario.scenario import load

DURABLE = Path(__file__).parents[2] / "scenarios/durable"


def test_tracebacks_in_frames_do_not_change_the_trace_hash(tmp_path):
    """A function of this scenario raises, so its traceback crosses the network."""
    copy = shutil.copytree(DURABLE, tmp_path / "elsewhere")
    assert run(load(copy / "tasks.yaml"), 3).trace_hash == run(load(DURABLE / "tasks.yaml"), 3).trace_hash
