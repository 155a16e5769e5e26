"""Ends a process when the process that has started it ends, in whatever way.

On Linux the kernel does this, even if the process is stopped or user code holds the GIL. Elsewhere a thread checks the
parent's pid, which changes when the parent has ended.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time

LOOK_S = 0.2

_PR_SET_PDEATHSIG = 1


def end_with(parent: int, how: signal.Signals) -> None:
    """Send this process the signal `how` once its parent, the process `parent`, has ended. Ends here if that has
    already happened."""
    if kernel_can():
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, how)
    else:
        threading.Thread(target=_watch, args=(parent, how), name="palm-tether", daemon=True).start()
    if os.getppid() != parent:
        os._exit(1)


def kernel_can() -> bool:
    """Whether the kernel can end a process with its parent. Linux can, even after the process has become another
    program."""
    return hasattr(ctypes.CDLL(None), "prctl")


def _watch(parent: int, how: signal.Signals) -> None:
    while os.getppid() == parent:
        time.sleep(LOOK_S)
    os.kill(os.getpid(), how)
