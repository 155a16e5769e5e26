"""Ends the threads of libgomp, GCC's OpenMP library, which XGBoost, LightGBM and scikit-learn use.

A fork would wait forever for its parent's threads. Once they have ended, each worker starts its own.
"""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from pathlib import Path

_OMP_PAUSE_SOFT = 1
"""Keeps the settings, such as the number of threads."""


def end_openmp_threads() -> None:
    """End the threads of every copy of libgomp, since each wheel may bring its own."""
    lines = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
    for path in {line.split(maxsplit=5)[-1].removesuffix(" (deleted)") for line in lines if "/libgomp" in line}:
        with suppress(OSError, AttributeError):  # GCC before 9 lacks the function, and its threads get a warning
            ctypes.CDLL(path, os.RTLD_NOLOAD).omp_pause_resource_all(_OMP_PAUSE_SOFT)
