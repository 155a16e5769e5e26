"""Makes a process print its Python stacks when native code crashes it."""

from __future__ import annotations

import ctypes
import faulthandler
import signal
import sys


def enable_crash_tracebacks() -> None:
    """Enable `faulthandler`, unless it or a library already handles crashes. Call it before the user's modules load.

    That is impossible in `python server.py run`. A JVM or a WebAssembly runtime that the script has started recovers
    from its own segfaults, and would die if its handler were replaced.
    """
    if sys.__stderr__ is None:  # descriptor 2 may belong to any file by now
        return
    if not faulthandler.is_enabled() and not _has_segfault_handler():
        faulthandler.enable(2)


def _has_segfault_handler() -> bool:
    # `signal.getsignal` does not see a handler that C code has installed.
    get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    return get_handler(signal.SIGSEGV) is not None
