"""The template process, which has loaded the user's program and forks a worker whenever its supervisor asks.

A worker is forked through an intermediate process that exits at once, so that the supervisor adopts it. From then on it
is like any other worker, and does not need the template.
"""

from __future__ import annotations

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
from itertools import count
from types import BuiltinFunctionType

from palm.errors import BadRequest
from palm.net.system import grpc_after_fork
from palm.net.system.parent_death import signal_on_parent_exit
from palm.process.channel import Channel, Loaded
from palm.process.options import EXIT_USAGE_ERROR, ServerOptions
from palm.process.preload.files import renew_read_positions
from palm.process.preload.hazards import Heap, count_unnamed_threads, fork_hazards, fork_warnings
from palm.process.preload.openmp import end_openmp_threads
from palm.process.preload.orphan import fork_orphan
from palm.process.preload.telemetry import reset_exporters
from palm.process.program import Program, ignoring_user_folder
from palm.process.stopping import stop_signals
from palm.process.terminal import say

NUMBER = struct.Struct("!q")
"""A request is the template's restart id, sent with the new worker's socket. The answer comes on that socket, and is
the worker's pid or a negated errno. Keep this format, because a supervisor starts templates of later releases.
"""

MAX_LISTED = 5
EXIT_TIMEOUT_S = 2.0

_WORKER_MODULES = ("palm.net.etcd.registry", "palm.net.zmq.keys", "palm.net.zmq.transport")


def run_template(channel: Channel, options: ServerOptions, processes: int) -> ServerOptions:
    """Fork workers until this process is killed. Raises BadRequest if the program cannot be forked.

    This function returns only in a worker, with that worker's options. `channel` has then become the worker's own.
    """
    program = options.program
    with ignoring_user_folder():
        for module in _WORKER_MODULES:
            import_module(module)
    _check_program(program, channel.fd)
    if count_unnamed_threads():
        end_openmp_threads()
    gc.freeze()  # otherwise a collection in a worker would copy every shared page
    supervisor = os.getppid()
    signal_on_parent_exit(supervisor, signal.SIGKILL)
    channel.send(Loaded(options.name, processes, options.has_fixed_port, signal.SIGHUP not in stop_signals()))
    restart, fd = _answer_requests(channel, program)
    _become_worker(channel, fd, supervisor)
    return replace(options, preloaded_by=restart, replaces_if_hung=True)


def _check_program(program: Program, own_fd: int) -> None:
    heap = Heap()
    if hazards := fork_hazards(heap, own_fd):
        _limit_exit()
        raise BadRequest(
            f"--preload cannot fork {program}, because loading it has left {', '.join(hazards[:MAX_LISTED])}: "
            "create threads, processes and connections in the server's __init__ or on_start, close connections after "
            "loading (as with engine.dispose()), or omit --preload"
        )
    for warning in fork_warnings(heap):
        say(
            f"palm: loading {program} has left {warning}: if that matters, open it in __init__ or on_start "
            "instead, or omit --preload",
            logging.WARNING,
        )
    if not isinstance(os.fork, BuiltinFunctionType):
        say(
            f"palm: loading {program} has replaced os.fork, but --preload does not call the replacement: if it "
            "prepares a new process, do that with os.register_at_fork instead, or omit --preload",
            logging.WARNING,
        )


def _limit_exit() -> None:
    """Keep a refused program's threads from delaying its exit forever."""
    timer = threading.Timer(EXIT_TIMEOUT_S, os._exit, [EXIT_USAGE_ERROR])
    timer.daemon = True
    timer.start()


def _answer_requests(channel: Channel, program: Program) -> tuple[int, int]:
    """Return only in a worker, with the restart id and the socket of its request."""
    forks = count(1)
    try:
        with socket.socket(fileno=os.dup(channel.fd)) as requests:
            requests.setblocking(True)
            while True:
                request, fds, _, _ = socket.recv_fds(requests, NUMBER.size, 1)
                if not fds:
                    os._exit(0)
                # The worker keeps the open files, with their positions, and the template gets new ones.
                if not (answer := fork_orphan(renew_read_positions)):
                    return NUMBER.unpack(request)[0], fds[0]
                if next(forks) == 1:  # not earlier, because OpenBLAS ends its threads at a fork
                    _warn_of_unnamed_threads(program)
                os.write(fds[0], NUMBER.pack(answer))
                os.close(fds[0])
    except BaseException:  # from a signal handler, for example
        os._exit(1)  # the program's cleanup would remove files that the workers still use


def _warn_of_unnamed_threads(program: Program) -> None:
    if threads := count_unnamed_threads():
        say(
            f"palm: loading {program} has left native threads ({threads}), which the workers of --preload do not "
            "inherit. pyarrow starts new ones, but other libraries can hang: if a worker does, load the models and "
            "open the databases in __init__ or on_start instead of on import, or omit --preload",
            logging.WARNING,
        )


def _become_worker(channel: Channel, fd: int, supervisor: int) -> None:
    reset_exporters()
    os.setsid()
    os.set_blocking(fd, False)
    os.dup2(fd, channel.fd, inheritable=False)
    os.close(fd)
    channel.role = "worker"
    if not _wait_for_adoption(channel):
        os._exit(1)
    signal_on_parent_exit(supervisor, signal.SIGTERM)
    grpc_after_fork.mark_as_unused()
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()


def _wait_for_adoption(channel: Channel) -> bool:
    try:
        return channel.wait_for_message()
    except ConnectionError:  # the supervisor has exited without reading the pid
        return False
