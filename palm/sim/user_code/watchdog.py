"""Interrupts user code that hangs in real time, which would stop the whole simulation without a message.

Simulated threads are never preempted, so one that waits for something real, or spins, keeps all others from running.
The sandbox cannot know every such call. A real thread therefore sends a signal each second, whose handler checks
whether the same user code is still running at the same simulated time. This works only in the main thread.
"""

from __future__ import annotations

import _thread
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import process_time
from types import FrameType

from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.unsupported.refused_calls import refusal
from palm.sim.user_code.user_files import calling_packages

INTERVAL_S = 1.0
MAX_IDLE_CHECKS = 3
IDLE_CPU_SHARE = 0.01
MAX_CPU_S = 60.0
"""How long user code may compute without sleeping, waiting or I/O. Loading a model can take tens of seconds."""

BLOCKED = (
    "this call waits in real time, for a lock, queue, pipe or thread that is not simulated: create it in the server's "
    "constructor or `on_start` with `threading`, `queue` or `asyncio`, and not with `multiprocessing`"
)
SPINNING = (
    "this code loops without waiting, so simulated time cannot pass and no other thread can run: put a `time.sleep` "
    "in the loop"
)
_SIGNAL = signal.SIGURG
"""A signal that is ignored by default, and that pytest-timeout and profilers leave alone."""
_DEBUGGERS = ("bdb", "pydevd", "_pydev", "debugpy")
_start_thread, _allocate_lock, _set_handler = _thread.start_new_thread, _thread.allocate_lock, signal.signal


@contextmanager
def watched() -> Iterator[None]:
    """Raise HarnessError in user code that hangs during the `with` block, unless the signal already has a handler."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(_SIGNAL) != signal.SIG_DFL:
        yield
        return
    main_thread, running = _thread.get_ident(), _allocate_lock()

    def send_signals() -> None:
        while not running.acquire(timeout=INTERVAL_S):
            signal.pthread_kill(main_thread, _SIGNAL)

    _set_handler(_SIGNAL, _Progress().check)
    try:
        with running:
            _start_thread(send_signals, ())
            yield
    finally:
        _set_handler(_SIGNAL, signal.SIG_DFL)


class _Progress:
    def __init__(self) -> None:
        self._moment: object = None
        self._began_cpu_s = self._checked_cpu_s = 0.0
        self._idle_checks = 0

    def check(self, number: int, frame: FrameType | None) -> None:
        environment, cpu_s = current_environment(), process_time()
        moment = environment and (id(environment), environment.monotonic())
        is_idle = cpu_s - self._checked_cpu_s < IDLE_CPU_SHARE * INTERVAL_S
        self._checked_cpu_s, self._idle_checks = cpu_s, self._idle_checks + 1 if is_idle else 0
        if environment is None or moment != self._moment or not environment.refuses or _is_excused():
            self._moment, self._began_cpu_s, self._idle_checks = moment, cpu_s, 0
        elif self._idle_checks >= MAX_IDLE_CHECKS or cpu_s - self._began_cpu_s > MAX_CPU_S:
            self._moment = None
            raise refusal(BLOCKED if is_idle else SPINNING, environment.world)


def _is_excused() -> bool:
    return is_importing() or any(package.startswith(_DEBUGGERS) for package in calling_packages())
