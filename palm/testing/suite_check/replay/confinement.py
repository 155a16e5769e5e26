"""Keeps a forked child away from everything that belongs to the tests: their connections, files and services.

A fork inherits the test's sockets, open files and shared memory, and a replay repeats the request's side effects many
times. It could otherwise corrupt a connection that later tests use, or call a real service.
"""

from __future__ import annotations

import _posixsubprocess
import asyncio
import ctypes
import mmap
import os
import posix
import resource
import signal
import sqlite3
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from multiprocessing.connection import Connection
from types import FrameType
from typing import Any, NamedTuple, NoReturn

from greenlet import greenlet

from palm.sim.services import postgres
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.filesystem.sqlite import path_of
from palm.sim.user_code.user_files import is_palm_file, raised_at
from palm.testing.project import audit_events
from palm.testing.suite_check.results import NotChecked, Skipped

MAX_CPU_S = 600
"""The CPU time after which the kernel ends a child, in case its parent has been killed and no longer watches it."""
MAX_SHARED_BYTES = 64 << 20
"""The size limit of each piece of shared memory, which a child must copy."""
_MAP_FIXED = 0x10


class Detached(NamedTuple):
    """Tells the parent that the child has dropped the inherited descriptors. It gets no answer."""


class FileChange(NamedTuple):
    """Asks the parent to back up a file, or the source and target of a rename."""

    paths: list[str]


class NewRun(NamedTuple):
    """Asks the parent to restore the files that have been backed up."""


class Parent:
    """A child's connection to its parent. Creating it cuts the child off from all other descriptors.

    Attributes:
        forked_at_s: The time of the fork, as the test saw it.
        folder: The only folder whose files the child may change without a backup.
        refusal: The first thing that the child was not allowed to do, even if the application caught the error.
    """

    def __init__(self, incoming: Connection, outgoing: Connection) -> None:
        self._incoming, self._outgoing = incoming, outgoing
        self._lock = threading.Lock()
        self.folder = self.refusal = ""
        _drop_descriptors(keep=(incoming.fileno(), outgoing.fileno()))
        outgoing.send(Detached())
        self.forked_at_s = _time_of_test()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGALRM, signal.SIGCHLD):
            signal.signal(number, signal.SIG_DFL)
        # At once, because a library's handler for forks may have started a thread that sends its telemetry.
        audit_events.listen(self._on_event)
        _posixsubprocess.fork_exec = lambda *args: self.refuse("start a process")  # it has no audit event

    def confined(self, folder: str, work: Callable[[], object]) -> object:
        """Return the result of `work`, or else a NotChecked."""
        self.folder, self.refusal = os.path.realpath(folder), ""
        tempfile.tempdir = self.folder
        with suppress(ValueError):  # the limit is lower already
            resource.setrlimit(resource.RLIMIT_CPU, (MAX_CPU_S, MAX_CPU_S))
        sys.settrace(None)  # coverage would measure for nobody
        warnings.simplefilter("ignore")
        # An async test forks inside its event loop, and asyncio allows only one running loop in a thread.
        asyncio._set_running_loop(None)
        try:
            _unshare_memory()
            # On a stack of its own, the work sees neither the test's context variables nor its local ones.
            return greenlet(work).switch()
        except NotChecked as error:
            return error
        except BaseException as error:  # whatever the application does, only this request is not checked
            return NotChecked(f"the replay failed with {type(error).__name__}{raised_at(error)}")

    def begin_run(self) -> None:
        """Undo the changes to files since the last call."""
        self._ask(NewRun())

    def _ask(self, message: object) -> None:
        with self._lock:
            self._outgoing.send(message)
            self._incoming.recv()

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if _is_simulators_postgres(sys._getframe(1)):
            return
        if event in audit_events.NETWORK_EVENTS:
            self.refuse("use a real socket")
        elif audit_events.affects_other_process(event, arguments):
            self.refuse("start or signal a process")
        elif event == "sqlite3.connect" and self.is_outside(path_of(arguments[0], is_uri=True) or self.folder):
            self.refuse("open an SQLite file without `sqlite3.connect`")
        follows_link = audit_events.follows_links(event)
        paths = [path for path in audit_events.changed_paths(event, arguments) if not audit_events.is_harmless(path)]
        paths = [audit_events.real_path(path, follows_link=follows_link) for path in paths]
        if any(map(self.is_outside, paths)):
            if not self.folder:  # the parent is not listening yet
                self.refuse("change a file")
            self.back_up(paths, creates=event == "open")

    def back_up(self, paths: list[str], *, creates: bool) -> None:
        if creates:
            os.makedirs(os.path.dirname(paths[0]), exist_ok=True)  # the test's teardown may have removed it
        self._ask(FileChange(paths))

    def skip(self, reason: str) -> NoReturn:
        """End the child at once. The application could catch an exception, and take a path that it never would."""
        with outside_user_code():
            self._outgoing.send(Skipped(reason))
            posix._exit(0)

    def is_outside(self, path: str) -> bool:
        return not self.folder or not f"{path}/".startswith(f"{self.folder}/")

    def refuse(self, action: str) -> NoReturn:
        self.refusal = self.refusal or f"a replay may not {action}"
        raise PermissionError(f"a replay may not {action}")


def deny_attach(action: int, name: str | None, *others: object) -> int:
    """An SQLite authorizer that refuses `ATTACH` and `VACUUM INTO`, which open files from C."""
    is_file = action == sqlite3.SQLITE_ATTACH and name not in ("", ":memory:")
    return sqlite3.SQLITE_DENY if is_file else sqlite3.SQLITE_OK


def _time_of_test() -> float:
    """Read the clock, which the test may have frozen. In the parent, that could use up the values of a mock."""
    with suppress(Exception):  # such a mock has run out
        if isinstance(now := time.time(), int | float):
            return now
    return time.clock_gettime(time.CLOCK_REALTIME)


def _is_simulators_postgres(frame: FrameType | None) -> bool:
    """Whether the caller, behind the sandbox's wrappers, is the code that manages the replay's own PostgreSQL."""
    while frame is not None and is_palm_file(frame.f_code.co_filename):
        if frame.f_globals["__name__"].startswith(f"{postgres.__name__}."):
            return True
        frame = frame.f_back
    return False


def _unshare_memory() -> None:
    """Put a copy in place of the memory that a fork shares, as of a `multiprocessing.Value` or a mapped file."""
    if sys.platform != "linux":
        return
    remap = ctypes.CDLL(None).mmap
    remap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
    remap.restype = ctypes.c_void_p
    access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
    with FileIO("/proc/self/maps") as maps:
        shared = [line.split()[0] for line in maps.readall().splitlines() if line.split()[1] == b"rw-s"]
    for addresses in shared:
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        data = b""
        # If its file has been truncated, this read fails, whereas one of the memory itself would crash.
        with suppress(OSError), FileIO("/proc/self/mem") as memory:
            data = posix.pread(memory.fileno(), min(end - start, MAX_SHARED_BYTES + 1), start)
        if len(data) > MAX_SHARED_BYTES or remap(start, end - start, access, flags, -1, 0) != start:
            raise NotChecked(f"the tests have mapped more than {MAX_SHARED_BYTES >> 20} MB of shared memory")
        ctypes.memmove(start, data, len(data))


def _drop_descriptors(keep: tuple[int, ...]) -> None:
    """Point the inherited descriptors at the null device. Closed ones would be reused, and then be written to."""
    null = posix.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, posix.listdir("/dev/fd")):
        if descriptor not in (null, *keep):
            with suppress(OSError):
                posix.fstat(descriptor)  # the listing's own descriptor is closed by now
                posix.dup2(null, descriptor)
