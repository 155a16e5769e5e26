"""Signal handling for servers and supervisors: the first stop signal starts a graceful shutdown, and a second Ctrl-C
exits immediately.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from functools import wraps
from itertools import count
from types import ModuleType
from typing import Any, Callable, Collection

SIGNALS = (signal.SIGINT, signal.SIGTERM)


def user_signals() -> list[signal.Signals]:
    """Return the signals that PALM leaves to a server's own handlers, except those that this process ignores."""
    numbers = signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGWINCH, signal.SIGHUP
    return [
        number for number in numbers if number not in stop_signals() and signal.getsignal(number) is not signal.SIG_IGN
    ]


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop a server: SIGINT, SIGTERM and SIGHUP (a closed terminal). SIGHUP is left out if
    `nohup` or the user's program has already changed its handler.
    """
    return (*SIGNALS, signal.SIGHUP) if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL else SIGNALS


def exit_on_sigterm_as_init() -> None:
    """Make SIGTERM end this process during startup if it is a container's init process (PID 1).

    The kernel ignores a signal to PID 1 unless the process has a handler for the signal. Without this handler, the
    container would keep running until it is killed. A separate thread handles the signal, because the main thread may
    spend minutes in native code. The server installs its own signal handlers later.
    """
    if os.getpid() != 1 or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def on_sigterm(*_: object) -> None:
        if os.getpid() != 1:  # a forked child
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
        os._exit(128 + signal.SIGTERM)

    def watch() -> None:
        with reader, writer:
            while numbers := reader.recv(64):
                if signal.SIGTERM in numbers and signal.getsignal(signal.SIGTERM) is on_sigterm:
                    os._exit(128 + signal.SIGTERM)

    signal.signal(signal.SIGTERM, on_sigterm)
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
    threading.Thread(target=watch, name="palm-sigterm", daemon=True).start()


def stop_signal_handler(drain: Callable[[], object], stop_at_once: Callable[[], object]) -> Callable[[int], None]:
    """Return a handler for stop signals. The first signal starts a graceful shutdown, and a second Ctrl-C exits
    immediately.

    A second SIGTERM does not force an exit, because one stop request can deliver SIGTERM twice. Systemd or `timeout`
    sends it to every process, and the supervisor also forwards it to its workers.
    """
    signals = count()

    def on_signal(number: int) -> None:
        drain()
        if next(signals) and number == signal.SIGINT:
            stop_at_once()

    return on_signal


def watch_own_stop_signals(numbers: Collection[int], on_sent: Callable[[str], None]) -> None:
    """Call `on_sent` with a signal's name just before this process sends one of `numbers` to itself, to its parent or
    to its process group.

    A signal handler cannot tell who has sent a signal, so this wraps the functions that send one. An audit hook would
    slow down every `id()` and `open()` of the user's code.
    """

    def wrap(module: ModuleType, name: str, is_own: Callable[..., bool]) -> None:
        send = getattr(module, name)

        @wraps(send)
        def watched(*arguments: Any) -> None:
            if arguments and arguments[-1] in numbers and is_own(*arguments[:-1]):
                on_sent(signal.Signals(arguments[-1]).name)
            send(*arguments)

        setattr(module, name, watched)

    wrap(os, "kill", lambda pid: pid in (os.getpid(), os.getppid(), 0, -os.getpgrp()))
    wrap(os, "killpg", lambda group: group in (0, os.getpgrp()))
    wrap(signal, "pthread_kill", lambda thread: True)
    wrap(signal, "raise_signal", lambda: True)
