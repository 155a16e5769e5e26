"""Portable functions that return the number of CPU cores and an ID for the machine's current boot. Each operating
system reports these values differently.
"""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path

_THREADS = "OMP_NUM_THREADS"
_own_limit: str | None = None
"""The value that `limit_own_threads` has set, as opposed to the user."""


def cores() -> int:
    """Return the number of cores that this process may use, within the CPU limit of its container."""
    return min([_visible_cores(), *cpu_limits()])


def cpu_limits(root: Path = Path("/")) -> list[int]:
    """Return the CPU limits of this process's cgroup and of its ancestors, each rounded up to whole cores."""
    try:
        groups = [line.split(":", 2) for line in (root / "proc/self/cgroup").read_text().splitlines()]
    except OSError:
        return []
    limits = []
    for _, controllers, path in groups:
        if controllers and "cpu" not in controllers.split(","):
            continue
        # Only version 1 of cgroups names the controllers. A container may see its own group at the mount point.
        mount, files = ("cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]) if controllers else ("", ["cpu.max"])
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / mount / group
            with suppress(OSError, ValueError):  # a quota of "max" or -1 means no limit
                quota_us, period_us = map(int, " ".join((folder / file).read_text() for file in files).split())
                limits += [math.ceil(quota_us / period_us)] if quota_us > 0 else []
    return limits


def _visible_cores() -> int:
    """Return the number of cores in this process's affinity mask, or on macOS, which has none, the total."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def limit_own_threads() -> None:
    """Keep numeric libraries within the container's CPU limit. Most of them see only the affinity mask."""
    global _own_limit
    if _THREADS not in os.environ and cores() < _visible_cores():
        _own_limit = os.environ[_THREADS] = str(cores())


def thread_limit_env(processes: int) -> dict[str, str]:
    """Return environment variables that limit numeric libraries to an equal share of the cores in each process.

    Without the limit, each process starts one thread per core, and the threads compete for the CPU. The result is empty
    if the user or a parent process has set a limit.
    """
    return {_THREADS: str(max(1, cores() // processes))} if os.environ.get(_THREADS, _own_limit) == _own_limit else {}


def boot_id() -> str:
    """Return an id that is unique to this machine and boot. Processes with the same id share a monotonic clock."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()[:8]
    except OSError:
        return os.uname().nodename
