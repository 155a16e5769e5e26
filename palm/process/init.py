"""Acts as the init process of a container, which the kernel makes the parent of every orphan.

A server cannot reap orphans itself, because waiting for any child would take the exit statuses that `subprocess` and
`multiprocessing` are waiting for.
"""

from __future__ import annotations

import os
import signal
import sys

_FORWARDED = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}
_SI_KERNEL = 0x80


def continue_below_init() -> None:
    """If this process is PID 1, fork and return only in the child. Call this function before any thread is started.

    The parent forwards signals to the child, reaps orphans, and exits with the child's exit code.
    """
    if sys.platform != "linux" or os.getpid() != 1:
        return
    awaited = {signal.SIGCHLD, *_FORWARDED}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if not (child := os.fork()):
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it were ignored, the kernel would discard the child's status
    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo == signal.SIGCHLD:
            _reap(child)
        # A terminal sends Ctrl-C to the child too, and a second one would end it without a drain.
        elif (received.si_signo, received.si_code) != (signal.SIGINT, _SI_KERNEL):
            os.kill(child, received.si_signo)


def _reap(child: int) -> None:
    pid, status = os.waitpid(-1, os.WNOHANG)
    while pid:
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
        pid, status = os.waitpid(-1, os.WNOHANG)
