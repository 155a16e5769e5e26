"""Measures the CPU time of simulations, including that of the real servers behind simulated services."""

from __future__ import annotations

import time
from contextlib import suppress

import psutil

helper_processes: list[psutil.Process] = []
"""The real processes that work for this process's simulations."""


def cpu_time_s() -> float:
    """Return the CPU time that this process, its helpers and their ended children have used."""
    total_s = time.process_time()
    for process in helper_processes:
        with suppress(psutil.Error):
            total_s += sum(process.cpu_times()[:4])
    return total_s
