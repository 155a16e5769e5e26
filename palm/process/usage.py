"""Measures the CPU time and memory of this process together with its child processes."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import psutil


class Usage(NamedTuple):
    cpu_s: float
    memory_bytes: int
    """Resident memory (RSS)."""


def usage() -> Usage:
    """Return the CPU time and memory of this process and its children.

    Child processes are included because they run the functions that are written in Java or JavaScript, or that have
    `process=True`.
    """
    cpu_s, memory_bytes = 0.0, 0
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):  # it has just exited
            cpu_s += sum(process.cpu_times()[:4])  # including its children that have exited
            memory_bytes += process.memory_info().rss
    return Usage(cpu_s, memory_bytes)
