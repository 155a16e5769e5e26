"""Prevents a forked child of a server process from acting as the server.

User code can fork with `os.fork` or `multiprocessing`. The child inherits the server's signal handlers, descriptors and
sockets, and its only thread is in the middle of a user's function. The child must not handle the server's signals, keep
the server's ports or locks, or continue running after the user's function returns.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

from palm.core.message import Failure
from palm.net.threads.main_thread import flush

_GRPC_FORK_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"

is_child = False
"""Whether this process was forked from one that called `install_hooks`."""

_addresses: set[int | str] = set()
_fds: set[int] = set()


def install_hooks(detach: Callable[[], None], signal_numbers: Iterable[int] = ()) -> None:
    """Install fork hooks that detach future child processes from this server.

    Each child calls the `detach` callback immediately after the fork. The signals in `signal_numbers` are blocked until
    that callback has run.
    """
    saved = threading.local()  # two threads may fork at the same time

    def block_signals() -> None:
        saved.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal_numbers)

    def restore_signals() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, saved.mask)

    def detach_child() -> None:
        global is_child
        is_child = True
        detach()
        _close_inherited_descriptors()
        logging.getLogger("palm.server").disabled = True  # that logger belongs to the instance
        restore_signals()

    os.register_at_fork(before=block_signals, after_in_parent=restore_signals, after_in_child=detach_child)


def register_addresses(*addresses: int | str) -> None:
    """Register listening ports and socket paths that forked children must close. A child that kept the listening
    sockets open would keep their addresses in use after this process exits."""
    _addresses.update(addresses)


def register_fd(fd: int) -> None:
    """Register a file descriptor that forked children must close. Use this function if another process detects this
    process's exit by seeing the descriptor close. If a forked child kept its copy of the descriptor open, the other
    process would not notice the exit. The same holds for a descriptor with an `flock`, which a child would inherit.
    """
    _fds.add(fd)


def close_fd(fd: int) -> None:
    """Close a registered descriptor, unless the fork that created this process has already closed it."""
    if fd in _fds:
        _fds.remove(fd)
        os.close(fd)


def exit_with_outcome(outcome: Any) -> None:
    """Exit a forked child once the user's function has returned, so that only the parent continues to serve."""
    from palm.runtime.user_code.runner import Raised, Rerun  # a server has loaded it, and a client never needs it

    if isinstance(outcome, list):  # the outcomes of a batch call
        [outcome, *_] = outcome
    if isinstance(outcome, Rerun):
        flush_and_exit(1)
    if isinstance(outcome, Raised):
        outcome = outcome.failure
    flush_and_exit(_exit_code(outcome) if isinstance(outcome, Failure) else 0)


def flush_and_exit(code: int) -> NoReturn:
    flush()
    os._exit(code)


def _exit_code(failure: Failure) -> int:
    """Return the exit code that Python would use if this exception were not caught, and print the traceback or exit
    message that Python would print.
    """
    if failure.kind != "SystemExit":
        sys.stderr.write(failure.remote_traceback)
        return 1
    if failure.exit_code is not None:
        return failure.exit_code & 0xFF
    sys.stderr.write(f"{failure.text}\n")
    return 1


@contextmanager
def no_grpc_in_children() -> Iterator[None]:
    """Disable gRPC's fork handlers. The first use of gRPC must be inside this context manager.

    With the handlers enabled, gRPC restarts its threads in each forked child. The restarted gRPC threads use the
    parent's connections and crash the child.
    """
    if _GRPC_FORK_VARIABLE in os.environ:  # respect the user's setting
        yield
        return
    os.environ[_GRPC_FORK_VARIABLE] = "0"
    try:
        yield
    finally:
        os.environ.pop(_GRPC_FORK_VARIABLE, None)


def _close_inherited_descriptors() -> None:
    while _fds:  # a grandchild must not close other files that have reused these numbers
        os.close(_fds.pop())
    for name in os.listdir("/dev/fd"):
        try:
            sock = socket.socket(fileno=int(name))
        except OSError:
            continue  # not a socket
        address = sock.getsockname()
        if (address[1] if isinstance(address, tuple) else address) in _addresses:
            sock.close()
        else:
            sock.detach()
