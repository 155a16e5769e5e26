"""The template process, which has loaded the user's program and forks a worker whenever its supervisor asks.

A worker is forked through an intermediate process that exits at once, so that the supervisor adopts it. From then on it
is like any other worker, and does not need the template.
"""

from __future__ import annotations

import errno
import gc
import logging
import os
import signal
import socket
import struct
import sys
import threading
from dataclasses import replace
from importlib import import_module
from types import BuiltinFunctionType

from msgspec import structs

from palm.errors import BadRequest
from palm.net.system import grpc_after_fork
from palm.net.system.parent_death import signal_on_parent_exit
from palm.process.channel import Channel, Loaded
from palm.process.options import EXIT_USAGE_ERROR, ServerOptions
from palm.process.preload import seeds
from palm.process.preload.callbacks import Callbacks
from palm.process.preload.duckdb_threads import DuckDbThreads
from palm.process.preload.files import renew_descriptors
from palm.process.preload.hazards import count_unnamed_threads, fork_hazards, known_files
from palm.process.preload.heap import Heap
from palm.process.preload.openmp import end_openmp_threads
from palm.process.preload.orphan import fork_orphan
from palm.process.preload.sockets import renew_udp_clients
from palm.process.preload.telemetry import Exports, reset_exporters, wait_for_idle_exports
from palm.process.preload.temporary import disown_temporary_paths
from palm.process.program import Program, ignoring_user_folder
from palm.process.stopping import stop_signals
from palm.process.terminal import say

NUMBER = struct.Struct("!q")
"""A request is the template's restart id, sent with the new worker's socket. The answer comes on that socket, and is
the worker's pid or a negated errno. Keep this format, because a supervisor starts templates of later releases.
"""

SPENT = -errno.ESTALE
"""The answer of a template that exits, because its fork hooks have left something that rules out another fork."""

MAX_LISTED = 5
EXIT_TIMEOUT_S = 2.0

_WORKER_MODULES = ("palm.net.etcd.registry", "palm.net.zmq.keys", "palm.net.zmq.transport")


class _CannotPreload(Exception):
    """The program works, but only in workers that load it themselves. The text says what loading it has done."""


def run_template(channel: Channel, options: ServerOptions, processes: int) -> ServerOptions:
    """Fork workers until this process is killed. Raises BadRequest if the program cannot be forked.

    This function returns only in a worker, with that worker's options. `channel` has then become the worker's own. If
    the workers must load the program themselves, the function tells the supervisor and exits.
    """
    loaded = Loaded(options.name, processes, options.has_fixed_port, signal.SIGHUP not in stop_signals())
    try:
        template = _Template(channel, options.program)
    except _CannotPreload as reason:
        say(f"palm: starting the workers without preloading, because {options.program} {reason}", logging.WARNING)
        channel.send(structs.replace(loaded, can_fork=False))
        _limit_exit()
        sys.exit(0)
    supervisor = os.getppid()
    signal_on_parent_exit(supervisor, signal.SIGKILL)
    channel.send(structs.replace(loaded, temporary_paths=template.temporary_paths))
    restart, fd = template.answer_requests()
    _become_worker(channel, fd, supervisor)
    template.resume_program()
    return replace(options, preloaded_by=restart, replaces_if_hung=True)


class _Template:
    """A loaded program that has been checked and suspended, so that only its fork hooks run in this process."""

    def __init__(self, channel: Channel, program: Program) -> None:
        self._channel = channel
        self._program = program
        self._forks = 0
        if not isinstance(os.fork, BuiltinFunctionType):
            raise _CannotPreload("has replaced os.fork, as gevent does (os.register_at_fork works with --preload)")
        self._callbacks = Callbacks()
        self._exports = Exports()
        with ignoring_user_folder():
            for module in _WORKER_MODULES:
                import_module(module)
        if not wait_for_idle_exports():
            raise _CannotPreload("has an OpenTelemetry callback or exporter that has not returned")
        gc.unfreeze()  # the program may have frozen its objects, which hides them
        heap = Heap()
        self._files = known_files(heap)
        if hazards := self._hazards(heap):
            _limit_exit()
            raise BadRequest(
                f"--preload cannot fork {program}, because loading it has left {hazards}: create threads, processes, "
                "locks and connections in the server's __init__ or on_start, close connections after loading (as with "
                "engine.dispose()), or omit --preload"
            )
        if not seeds.prepare_reseeding(heap):
            raise _CannotPreload("has a random generator whose seed cannot be traced (create it in __init__)")
        self._duckdb = DuckDbThreads(heap)
        if not self._duckdb.end():
            raise _CannotPreload("has a DuckDB connection whose threads cannot be ended (open it in __init__)")
        if count_unnamed_threads():
            end_openmp_threads()
        self.temporary_paths = disown_temporary_paths(heap)
        self._renew()  # the first worker must inherit the shared locks too
        gc.freeze()  # otherwise a collection in a worker would copy every shared page

    def answer_requests(self) -> tuple[int, int]:
        """Return only in a worker, with the restart id and the socket of its request."""
        try:
            with socket.socket(fileno=os.dup(self._channel.fd)) as requests:
                requests.setblocking(True)
                while True:
                    request, fds, _, _ = socket.recv_fds(requests, NUMBER.size, 1)
                    if not fds:
                        os._exit(0)
                    if not (answer := self._fork(fds[0])):
                        return NUMBER.unpack(request)[0], fds[0]
                    os.write(fds[0], NUMBER.pack(answer))
                    os.close(fds[0])
                    if answer == SPENT:
                        os._exit(0)
        except BaseException:  # KeyboardInterrupt, for example
            os._exit(1)  # the program's cleanup would remove files that the workers still use

    def resume_program(self) -> None:
        """Undo the suspension, in a worker."""
        reset_exporters()
        if not self._forks:
            self._exports.send_unsent()
        self._duckdb.restart()
        self._callbacks.restore()

    def _fork(self, request_fd: int) -> int:
        """Return 0 in a new worker. In the template, return the answer for the supervisor."""
        if self._forks and (hazards := self._later_hazards(request_fd)):
            say(
                f"palm: a fork hook of {self._program} has left {hazards} in the template, so a new template loads the "
                "code on disk",
                logging.WARNING,
            )
            return SPENT
        # The worker keeps the open files and sockets, and the template gets new ones.
        if (answer := fork_orphan(self._renew)) > 0:
            self._forks += 1
            if self._forks == 1:  # not earlier, because OpenBLAS ends its threads at a fork
                _warn_of_unnamed_threads(self._program)
        return answer

    def _later_hazards(self, request_fd: int) -> str:
        if not wait_for_idle_exports():
            return "a busy OpenTelemetry exporter"
        return self._hazards(Heap(), request_fd)  # quick, because it has only the objects that are not frozen

    def _hazards(self, heap: Heap, *own_fds: int) -> str:
        return ", ".join(fork_hazards(heap, self._files, (self._channel.fd, *own_fds))[:MAX_LISTED])

    def _renew(self) -> None:
        renew_descriptors(self._files)
        renew_udp_clients()


def _limit_exit() -> None:
    """Keep the program's threads from delaying this process's exit forever."""
    timer = threading.Timer(EXIT_TIMEOUT_S, os._exit, [EXIT_USAGE_ERROR])
    timer.daemon = True
    timer.start()


def _warn_of_unnamed_threads(program: Program) -> None:
    if threads := count_unnamed_threads():
        say(
            f"palm: loading {program} has left native threads ({threads}), which the workers of --preload do not "
            "inherit. pyarrow starts new ones, but other libraries can hang: if a worker does, load the models and "
            "open the databases in __init__ or on_start instead of on import, or omit --preload",
            logging.WARNING,
        )


def _become_worker(channel: Channel, fd: int, supervisor: int) -> None:
    os.setsid()
    os.set_blocking(fd, False)
    os.dup2(fd, channel.fd, inheritable=False)
    os.close(fd)
    channel.role = "worker"
    if not _wait_for_adoption(channel):
        os._exit(1)
    signal_on_parent_exit(supervisor, signal.SIGTERM)
    grpc_after_fork.mark_as_unused()


def _wait_for_adoption(channel: Channel) -> bool:
    try:
        return channel.wait_for_message()
    except ConnectionError:  # the supervisor has exited without reading the pid
        return False
