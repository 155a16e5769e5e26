"""Makes sure that a forked child of a server's process does not act for the server.

User code forks by `os.fork` or `multiprocessing`. The child has copies of the signal handlers, descriptors and sockets,
and one thread, which runs a user's function. It must not handle the server's signals, hold its ports open, or go on
after that function.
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
from palm.runtime.user_code.runner import Raised

_GRPC = "GRPC_ENABLE_FORK_SUPPORT"

is_child = False
"""This process is a forked child of one that has called `guard`."""

_addresses: set[int | str] = set()
_fds: set[int] = set()


def guard(let_go: Callable[[], None], numbers: Iterable[int] = ()) -> None:
    """Separate forked children from this process from now on. A child first calls `let_go`, and gets none of those
    signals before that."""
    before = threading.local()  # two threads may fork at one time

    def hold() -> None:
        before.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def go_on() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, before.mask)

    def part() -> None:
        global is_child
        is_child = True
        let_go()
        _close()
        logging.getLogger("palm.server").disabled = True  # it speaks for the instance
        go_on()

    os.register_at_fork(before=hold, after_in_parent=go_on, after_in_child=part)


def part_with(*addresses: int | str) -> None:
    """Ports and paths where this process listens. Else a child would keep them taken after this process has ended."""
    _addresses.update(addresses)


def keep_fd(fd: int) -> None:
    """Keep this descriptor from children until `close`, as its other end waits for this process to end."""
    _fds.add(fd)


def close(fd: int) -> None:
    _fds.remove(fd)
    os.close(fd)


def end(outcome: Any) -> None:
    """End this child after its function, as all that follows belongs to its parent."""
    if isinstance(outcome, list):  # of one call, for several messages
        [outcome, *_] = outcome
    if isinstance(outcome, Raised):
        outcome = outcome.failure
    leave(_exit_code(outcome) if isinstance(outcome, Failure) else 0)


def leave(code: int) -> NoReturn:
    flush()
    os._exit(code)


def _exit_code(failure: Failure) -> int:
    """The exit code of a program that ends with this exception. Prints what such a program would print."""
    if failure.kind != "SystemExit":
        sys.stderr.write(failure.remote_traceback)
        return 1
    if failure.text.removeprefix("-").isdecimal():
        return int(failure.text) & 0xFF
    if failure.text in ("", "None"):
        return 0
    sys.stderr.write(f"{failure.text}\n")
    return 1


@contextmanager
def no_grpc_in_children() -> Iterator[None]:
    """Use this around the first use of gRPC, so that it does nothing at a fork. Else it starts its threads again in
    each child, on the parent's connections, and they abort the child."""
    if _GRPC in os.environ:  # the user's own decision
        yield
        return
    os.environ[_GRPC] = "0"
    try:
        yield
    finally:
        os.environ.pop(_GRPC, None)


def _close() -> None:
    for fd in _fds:
        os.close(fd)
    for name in os.listdir("/dev/fd"):
        try:
            one = socket.socket(fileno=int(name))
        except OSError:
            continue  # no socket
        address = one.getsockname()
        if (address[1] if isinstance(address, tuple) else address) in _addresses:
            one.close()
        else:
            one.detach()
