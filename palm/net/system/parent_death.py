"""Terminates a process when its parent exits, for whatever reason.

On Linux the kernel sends the signal, which works even if the process is stopped or user code holds the GIL. On other
systems a thread polls `os.getppid()`, whose value changes when the parent exits.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time

POLL_INTERVAL_S = 0.2

_PR_SET_PDEATHSIG = 1


def signal_on_parent_exit(parent: int, signal_number: signal.Signals) -> None:
    """Arrange for this process to receive the signal `signal_number` when the process with the PID `parent` exits. If
    the parent has already exited, this process exits immediately.
    """
    if has_parent_death_signal():
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal_number)
    else:
        threading.Thread(target=_poll_parent, args=(parent, signal_number), name="palm-tether", daemon=True).start()
    if os.getppid() != parent:
        os._exit(1)


def has_parent_death_signal() -> bool:
    """Return whether the kernel can signal a process when its parent exits. Linux supports such a parent-death signal,
    and the signal stays enabled after the process calls `exec`.
    """
    return hasattr(ctypes.CDLL(None), "prctl")


def _poll_parent(parent: int, signal_number: signal.Signals) -> None:
    while os.getppid() == parent:
        time.sleep(POLL_INTERVAL_S)
    os.kill(os.getpid(), signal_number)
