"""Detects I/O of server code that bypasses the sandbox, because it happens in C or on a connection opened earlier.

The sandbox cannot intercept such I/O, so it watches the real process's file descriptors instead, which works on Linux.
Whatever happens to a descriptor while a server's code is running is attributed to that code. A file that C code
closes again at once is noticed by its size and modification time, and a socket of the `_socket` module by its audit
events. Linux keeps no per-thread record of other closed sockets: the counters in /proc omit `send` and `recv`.

Real threads, such as a debugger's, use descriptors at the same time. So a socket is left out if this process has
accepted it, or if data has only arrived on it. Once Python code uses a socket, its calls tell who is responsible.
Logs are not effects, wherever their handlers send them.
"""

from __future__ import annotations

import logging
import os
import posix  # the sandbox patches `os`
import re
import select
import socket
import sqlite3
import ssl
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from types import FrameType
from typing import Any, NamedTuple

from palm.sim.user_code import direct_writes
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import Environment, outside_user_code
from palm.sim.user_code.filesystem.file_versions import FileVersions
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.patching.references import instances_of
from palm.sim.user_code.unsupported import real_sockets
from palm.sim.user_code.unsupported.refusals import KAFKA_CLIENT
from palm.sim.user_code.user_files import is_palm_file, is_user_file

MAX_PROFILE_EVENTS = 50_000
"""How many calls and returns in servers are followed at a time. After that, descriptors are checked only when user code
blocks or ends, which misses a connection that was closed in between and cannot name the library.
"""
EVENTS_PER_SWITCH = 400
"""The share of that limit which each entry into a server's code uses up, so that a long run is not followed forever."""
_DATABASE_SUFFIXES = (".db", ".sqlite", ".sqlite3", ".duckdb", ".ddb", ".mdb", ".wal", "-wal", "/LOCK")
_IGNORED = re.compile(r"\.log$|/palm-postgres-")
"""The paths of log files, and of the files and sockets of the server that `sim.postgres` has started."""
_ADVICE = (
    "connect in the server's constructor or `on_start`, to a service from `sim.postgres`, `sim.redis` or `sim.http` or "
    "with the `sqlite3` module; or put the calls in a function that your test patches"
)
_OPENING_EVENTS = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg", "sqlite3.connect"})
_followed: set[object] = set()


class UnseenEffect(NamedTuple):
    """I/O that bypassed the sandbox. `is_external` tells whether it reached a real service or database."""

    text: str
    is_external: bool


class RealIO:
    """The watcher of one simulation. Only the most recently started watcher is active."""

    active: RealIO | None = None

    def __init__(self) -> None:
        self.found: dict[str, UnseenEffect] = {}
        self.simulated_paths: set[str] = set()
        self.versions = FileVersions()
        self._compares_versions = False
        self._events_left = 0
        # Python 3.11 may call a profiler that was unset during a garbage collection, and crashes if it has been freed.
        self._profiler = self._on_profile_event
        self._is_in_server = False
        self._newly_followed: set[object] = set()
        self._poller: Any = None
        self._lowest_free = -1
        self._inodes: dict[int, int] = {}
        self._peers: dict[int, tuple[str, int | None]] = {}
        """The peer of each connection, and the number of segments that were sent to it."""
        self._unconnected: set[int] = set()
        """The sockets that a server has created, and may connect later."""
        self._listening_ports: set[int | None] = set()
        self._python_sockets: set[int] = set()
        """The inodes of the sockets that Python code has used."""
        self._files: dict[int, tuple[str, tuple[int, int]]] = {}
        """The path of each file that is open for writing, and its size and time of modification."""

    def __enter__(self) -> None:
        RealIO.active = self
        _install_audit_hook()
        self._poller = select.epoll() if hasattr(select, "epoll") else None

    def __exit__(self, *raised: object) -> None:
        if RealIO.active is self:
            RealIO.active = None
        self.stop_following_calls()
        if self.found:  # the next test of the same code must get the same verdict
            _followed.difference_update(self._newly_followed)
        if self._poller is not None:
            self._poller.close()

    def follow_calls_once(self, code: object) -> None:
        """Call `follow_calls`, unless an earlier simulation has followed this function or class and found nothing."""
        key = getattr(code, "__code__", None) or (getattr(code, "__module__", ""), getattr(code, "__qualname__", ""))
        if key not in _followed:
            _followed.add(key)
            self._newly_followed.add(key)
            self.follow_calls()

    def follow_calls(self, *, compares_files: bool = True) -> None:
        """Also check the descriptors after each call that user code makes, and compare the versions of files, which
        slows Python code down.
        """
        if compares_files and not self._compares_versions:
            self._compares_versions = True
            self.versions.find_changed()
        self._events_left = MAX_PROFILE_EVENTS
        self._update_profiler()

    def stop_following_calls(self) -> None:
        self._events_left = 0
        self._update_profiler()

    def stop_comparing_files(self) -> None:
        self._compares_versions = False

    def on_switch(self, environment: Environment | None) -> None:
        """Check the descriptors when the simulator enters or leaves a server's code."""
        process: Any = environment and environment.process
        is_in_server = process is not None and process.state.is_server
        was_in_server, self._is_in_server = self._is_in_server, False
        if process is not None and not was_in_server:  # a client and its workers must see the same times
            self.versions.set_simulated_times()
        if not (is_in_server or was_in_server):
            return
        if was_in_server and self._events_left > 0:
            self._update_profiler()  # or it would follow the checks too
        if self._poller is not None:
            self._check(sys._getframe() if was_in_server else None)
        for path in self.versions.find_changed() if self._compares_versions else ():
            if was_in_server and not is_ignored(path):
                self.found.setdefault(path, UnseenEffect(f"a library wrote to {path} from C", is_external=False))
        self._is_in_server = is_in_server
        if is_in_server and self._events_left > 0:
            self._events_left -= EVENTS_PER_SWITCH
            self._update_profiler()

    def record(self, frame: FrameType, action: str, library: str = "", *, is_external: bool = True) -> None:
        """Record an effect of the code in `frame`, naming the library that the user's code has called."""
        caller: FrameType | None = frame
        while caller is not None and not is_user_file(file := caller.f_code.co_filename):
            if not is_palm_file(file):
                library = str(caller.f_globals.get("__name__")).partition(".")[0]
            caller = caller.f_back
        location = "" if caller is None else f"{caller.f_code.co_filename}:{caller.f_lineno}: "
        text = f"{location}{library or 'a library'} {action}"
        self.found.setdefault(action, UnseenEffect(text, is_external))

    def on_socket_call(self, connection: Any, frame: FrameType) -> None:
        """Note that Python code in any thread is about to use a real socket."""
        with suppress(OSError):  # it is closed, or not connected
            self._python_sockets.add(posix.fstat(connection.fileno()).st_ino)
            if _is_server_running() and not _is_logging(frame) and (peer := _peer_of(connection.fileno())):
                self.record(frame, _used_earlier(peer), "socket")

    def _update_profiler(self) -> None:
        """Profile only the servers' code, and leave another profiler alone."""
        if sys.getprofile() in (None, self._profiler):
            is_wanted = self._is_in_server and self._events_left > 0 and self._poller is not None
            sys.setprofile(self._profiler if is_wanted else None)

    def _on_profile_event(self, frame: FrameType, event: str, function: Any) -> None:
        self._events_left -= 1
        if self._events_left <= 0:
            self.stop_following_calls()
        if event == "return":
            caller = frame.f_back
            if caller is None or is_palm_file(caller.f_globals.get("__file__") or ""):
                return  # without reading `f_code`, which calls the audit hook
            if is_user_file(caller.f_code.co_filename):
                self._check(frame)
        elif event == "c_return":
            package = (function.__module__ or type(function.__self__).__module__).partition(".")[0]
            if package in sys.stdlib_module_names or is_palm_file(frame.f_code.co_filename):
                return
            if package == "cimpl":  # confluent-kafka, whose own threads use the sockets
                self.record(frame, f"used a real client. {KAFKA_CLIENT}", "confluent_kafka")
            else:
                self._check(frame, package)

    def _check(self, frame: FrameType | None, library: str = "") -> None:
        """Attribute what has happened since the last check to the code in `frame`, or to nobody if it is None."""
        changes = [
            (_used_earlier(self._peers[descriptor][0]), True)
            for descriptor, _ in (self._poller.poll(0) if self._peers else ())
            if descriptor in self._peers and self._may_have_sent_from_c(descriptor)
        ]
        posix.close(lowest_free := posix.dup(self._poller.fileno()))
        for descriptor in list(self._unconnected):
            with suppress(OSError):
                _peer_of(descriptor)
                self._lowest_free = self._inodes[descriptor] = -1  # so that it is scanned as new
        if lowest_free != self._lowest_free:
            self._lowest_free = lowest_free
            changes += self._scan(is_in_server=frame is not None)
        for descriptor, (path, version) in list(self._files.items()):
            with suppress(OSError):
                status = posix.fstat(descriptor)
                self._files[descriptor] = path, (status.st_size, status.st_mtime_ns)
                is_changed = self._files[descriptor][1] != version and status.st_ino == self._inodes[descriptor]
                if is_changed and path not in self.simulated_paths and not is_ignored(path):
                    is_database = path.endswith(_DATABASE_SUFFIXES)
                    changes.append((f"wrote to {path}{f': {_ADVICE}' * is_database}", is_database))
        if changes and frame is not None and not is_importing() and "importlib" not in frame.f_code.co_filename:
            for action, is_external in changes:
                self.record(frame, action, library, is_external=is_external)

    def _may_have_sent_from_c(self, descriptor: int) -> bool:
        peer, earlier = self._peers[descriptor]
        sent = real_sockets.count_sent_segments(descriptor)
        self._peers[descriptor] = peer, sent
        return (sent is None or sent != earlier) and self._inodes.get(descriptor) not in self._python_sockets

    def _scan(self, *, is_in_server: bool) -> list[tuple[str, bool]]:
        """Start watching the descriptors that are new, and describe the connections among them."""
        sockets = []
        known, self._inodes = self._inodes, {}
        for descriptor in map(int, posix.listdir("/proc/self/fd")):
            with suppress(OSError):
                status = posix.fstat(descriptor)
                self._inodes[descriptor] = status.st_ino
                if descriptor <= 2 or known.get(descriptor) == status.st_ino:
                    continue
                self._peers.pop(descriptor, None)
                self._files.pop(descriptor, None)
                self._unconnected.discard(descriptor)
                if stat.S_ISSOCK(status.st_mode) and real_sockets.is_listening(descriptor):
                    self._listening_ports.add(real_sockets.local_port_of(descriptor))
                elif stat.S_ISSOCK(status.st_mode):
                    sockets.append(descriptor)
                elif stat.S_ISREG(status.st_mode) and status.st_nlink:
                    link = f"/proc/self/fd/{descriptor}"
                    if posix.lstat(link).st_mode & stat.S_IWUSR and not is_ignored(path := posix.readlink(link)):
                        self._files[descriptor] = path, (-1, -1)
        self._unconnected &= self._inodes.keys()
        self._unconnected.update(sockets if is_in_server else ())
        peers = list(filter(None, map(self._watch_connection, sockets)))
        self._poller.poll(0)
        return [(f"opened a real connection to {peer}, from C: {_ADVICE}", True) for peer in peers]

    def _watch_connection(self, descriptor: int) -> str:
        """Return the peer of a new socket, or "" if it cannot be the connection of a driver in C."""
        with suppress(OSError):  # it is not connected
            port, peer = real_sockets.local_port_of(descriptor), _peer_of(descriptor)
            self._unconnected.discard(descriptor)
            is_accepted = port is not None and port in self._listening_ports
            is_same = posix.fstat(descriptor).st_ino == self._inodes[descriptor]  # a thread may have reused the number
            if peer and is_same and not is_accepted and self._inodes[descriptor] not in self._python_sockets:
                self._peers[descriptor] = peer, real_sockets.count_sent_segments(descriptor)
                # An edge-triggered poll reports that data has arrived, even if it has been read since.
                if sys.platform == "linux":
                    self._poller.register(descriptor, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)
                return peer
        return ""


def install(patches: Patches) -> None:
    """Report the calls with which Python code uses a real socket."""
    for name in ("send", "sendall", "recv", "recv_into"):
        patches.wrap(socket.socket, name, _reported)
    for name in ("send", "write", "read"):
        patches.wrap(ssl.SSLSocket, name, _reported)


def _reported(real: Callable[..., Any]) -> Callable[..., Any]:
    def call(connection: socket.socket, *args: Any, **named: Any) -> Any:
        if (watcher := RealIO.active) is not None:
            watcher.on_socket_call(connection, sys._getframe(1))
        return real(connection, *args, **named)

    return call


def _used_earlier(peer: str) -> str:
    return f"used a real connection to {peer}, which was opened earlier: {_ADVICE}"


def _is_server_running() -> bool:
    process = current_process()
    return process is not None and process.state.is_server and not is_importing()


def _is_logging(frame: FrameType | None) -> bool:
    """Whether the server's code has reached this frame through the `logging` module."""
    while frame is not None and not is_palm_file(frame.f_code.co_filename):
        if frame.f_globals is vars(logging):
            return True
        frame = frame.f_back
    return False


def is_ignored(path: str) -> bool:
    """Whether a file matches `_IGNORED`, or holds a log or pytest's output. The plugin is loaded only under pytest."""
    if _IGNORED.search(path) or path in getattr(sys.modules.get("palm.pytest_plugin"), "OUTPUT_PATHS", ()):
        return True
    with outside_user_code():
        # No public list has the handlers of a `QueueListener`.
        return any(_logs_to(reference(), os.path.realpath(path)) for reference in list(vars(logging)["_handlerList"]))


def _logs_to(handler: logging.Handler | None, path: str) -> bool:
    name = getattr(handler, "baseFilename", None) or getattr(getattr(handler, "stream", None), "name", None)
    if not isinstance(name, str):
        return False
    name = os.path.realpath(name)
    return path == name or (hasattr(handler, "rotate") and path.startswith(f"{name}."))


@cache
def _install_audit_hook() -> None:
    """Install the hook once, because Python cannot remove it."""
    sys.addaudithook(_on_audit_event)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Record that a server addresses a real socket or opens SQLite by itself, even if it closes them at once."""
    if event not in _OPENING_EVENTS or (watcher := RealIO.active) is None:
        return
    frame, address = sys._getframe(1), arguments[-1]
    if event != "sqlite3.connect" and current_process() is None:
        watcher.on_socket_call(arguments[0], frame)
    if not _is_server_running() or address is None or _is_logging(frame):
        return
    if event == "sqlite3.connect":
        if not is_palm_file(frame.f_code.co_filename) and address != ":memory:":
            action = "opened a database in a way that the simulator cannot see: call `sqlite3.connect`"
            watcher.record(frame, action, "sqlite3", is_external=False)
        return
    peer = ":".join(map(str, address[:2])) if isinstance(address, tuple) else str(address)
    if not _IGNORED.search(peer):
        watcher.record(frame, f"opened a real connection to {peer}, from C: {_ADVICE}", "_socket")


def _peer_of(descriptor: int) -> str:
    """Return the address at the other end of a socket, or "" if that is not a real service."""
    peer = real_sockets.peer_of(descriptor)
    return "" if _IGNORED.search(peer) else peer


def watch_open_sqlite() -> None:
    """Call `watch_sqlite` for each unsimulated connection that is open now."""
    for connection in instances_of(sqlite3.Connection):
        if not hasattr(connection, "_palm"):
            watch_sqlite(connection)


def watch_sqlite(connection: sqlite3.Connection) -> None:
    """Record the statements that servers run on a connection which was opened outside the simulation."""
    with suppress(sqlite3.Error), outside_user_code():  # it is closed, or belongs to another thread
        cursor = sqlite3.Cursor(connection)
        connection.set_trace_callback(partial(_on_statement, cursor.execute("PRAGMA database_list").fetchall()[0][2]))


def _on_statement(path: str, sql: str) -> None:
    process, frame = current_process(), sys._getframe(1)
    if process is None or not process.state.is_server:
        direct_writes.note_sql(sql)
    if RealIO.active and process is not None and process.state.is_server and not is_palm_file(frame.f_code.co_filename):
        action = f"used a connection to {path or 'an in-memory database'} that was opened outside the server: {_ADVICE}"
        RealIO.active.record(frame, action, "sqlite3", is_external=bool(path))
