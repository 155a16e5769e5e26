"""Signal handling for servers and supervisors: the first stop signal drains, and a second Ctrl-C exits."""

from __future__ import annotations

import os
import signal
import socket
import threading
from typing import Callable

SIGNALS = (signal.SIGINT, signal.SIGTERM)


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return `SIGNALS` plus SIGHUP (a closed terminal), unless `nohup` or the program has already set its handler."""
    return (*SIGNALS, signal.SIGHUP) if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL else SIGNALS


def exit_on_sigterm_as_init() -> None:
    """Let SIGTERM end a container's first process while it is loading.

    The kernel drops signals that PID 1 has no handler for, so the container would stay until it is killed. A thread
    reacts, because the main thread may spend minutes in a library. The server installs its own handlers later.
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


def stop_signal_handler(drain: Callable[[], bool], stop_at_once: Callable[[], None]) -> Callable[[int], None]:
    """Return a handler for `stop_signals`: the first signal drains, and a second Ctrl-C exits immediately.

    A second SIGTERM does not force an exit. systemd and `timeout` send SIGTERM to each process of a unit, and a
    supervisor passes it on, so a process may get it twice. `drain` returns False if it was called before.
    """

    def on_signal(number: int) -> None:
        if not drain() and number == signal.SIGINT:
            stop_at_once()

    return on_signal
