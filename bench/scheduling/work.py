"""The function that every system runs. A worker's name and log folder come from its environment."""

from __future__ import annotations

import os
import time
from pathlib import Path


def nap(seconds: float) -> float:
    """Sleep, and return the time. The worker named "sick" raises at once."""
    if os.environ["BENCH_WORKER"] == "sick":
        raise ConnectionError("the database is gone")
    time.sleep(seconds)
    return time.time()


def report_ready() -> None:
    """Record when this worker could first have run a task."""
    folder, name = Path(os.environ["BENCH_FOLDER"]), os.environ["BENCH_WORKER"]
    (folder / f".{name}").write_text(repr(time.time()))
    (folder / f".{name}").rename(folder / name)
