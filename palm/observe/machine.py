"""Portable functions that return the number of CPU cores and an ID for the machine's current boot. Each operating
system reports these values differently.
"""

from __future__ import annotations

import os
from pathlib import Path


def cores() -> int:
    """Return the number of cores that this process may use. On macOS, which does not report that, return the total."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def thread_limit_env(processes: int) -> dict[str, str]:
    """Return environment variables that limit numeric libraries to an equal share of the cores in each process.

    Without the limit, each process starts one thread per core, and the threads compete for the CPU.
    """
    return {"OMP_NUM_THREADS": str(max(1, cores() // processes))}


def boot_id() -> str:
    """Return an id that is unique to this machine and boot. Processes with the same id share a monotonic clock."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()[:8]
    except OSError:
        return os.uname().nodename
