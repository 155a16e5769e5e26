"""Lets a supervisor drop its copy of the program, if loading it has locked a file that the worker needs.

A writable DuckDB database is the usual case. Releasing only the lock would leave the supervisor's outdated connection,
which overwrites the worker's data when it closes. So the supervisor replaces itself with `exec`.
"""

from __future__ import annotations

import atexit
import os
import pickle
import signal
import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from palm.net.children.fork_server import environment_with_palm
from palm.net.threads import green_threads
from palm.net.threads.main_thread import flush
from palm.process.channel import supervisor_channel
from palm.process.dev_registry import DevRegistry
from palm.process.launch import Launch
from palm.process.options import ServerOptions
from palm.process.preload.files import exclusively_locked_fds
from palm.process.supervisor import SupervisorSettings, supervise
from palm.process.terminal import identify, print_json


class _State(NamedTuple):
    launches: Mapping[str, Launch]
    settings: SupervisorSettings
    server: str
    etcd: tuple[str, ...]
    json_logs: bool
    handles_sighup: bool


def supervise_unlocked(
    launches: Mapping[str, Launch], settings: SupervisorSettings, options: ServerOptions, dev_registry: DevRegistry
) -> int:
    """Like `supervise`, for a process that has loaded the program."""
    if sys.platform != "linux" or green_threads.server_refusal() or not exclusively_locked_fds():
        return supervise(launches, settings, dev_registry)
    settings = replace(settings, import_takes_lock=True)
    if settings.watched is not None:  # with --reload, the new worker needs the old one's lock
        settings = replace(settings, can_overlap=False)
    handles_sighup = callable(signal.getsignal(signal.SIGHUP))
    state = _State(launches, settings, options.name, options.etcd, options.json_logs, handles_sighup)
    with open(os.memfd_create("palm-supervisor", 0), "wb") as file:
        pickle.dump(tuple(state), file)
        file.seek(0)
        environment = {**next(iter(launches.values())).environment, "PYTHONPATH": environment_with_palm()["PYTHONPATH"]}
        if (parent := supervisor_channel()) is not None:
            environment |= parent.keep_across_exec()
        atexit._run_exitfuncs()
        flush()
        for fd in exclusively_locked_fds():
            os.set_inheritable(fd, False)
        os.execve(sys.executable, [sys.executable, "-P", "-m", __name__, options.name, str(file.fileno())], environment)


def _supervise_without_program() -> int:
    with open(int(sys.argv[-1]), "rb") as file:
        state = _State(*pickle.load(file))
    if state.json_logs:
        print_json()
        identify(state.server)
    if state.handles_sighup:
        signal.signal(signal.SIGHUP, lambda *_: None)  # so that it is passed on to the worker
    with DevRegistry(state.etcd) as dev_registry:
        return supervise(state.launches, state.settings, dev_registry)


if __name__ == "__main__":
    sys.exit(_supervise_without_program())
