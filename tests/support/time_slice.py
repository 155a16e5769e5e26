"""Asks Linux for longer turns on a core. Each switch between busy Python processes empties the processor's caches."""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys

_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The number of the system call, for which Python has no function."""


def request_time_slice(seconds: float) -> None:
    """Set the time slice of this process and its future children. This has no effect before Linux 6.12."""
    if sys.platform == "linux" and (number := _SCHED_SETATTR.get(platform.machine())):
        # The fields of `struct sched_attr`: size, policy, flags, nice value, priority, runtime, deadline and period.
        attributes = struct.pack("IIQiIQQQ", 48, os.SCHED_OTHER, 0, os.nice(0), 0, round(seconds * 1e9), 0, 0)
        ctypes.CDLL(None).syscall(number, 0, attributes, 0)
