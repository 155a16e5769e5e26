"""Starts the child processes that run a server instance's functions, and provides the entry point of a Python child
process.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Callable

from palm.errors import PalmError
from palm.journal.subscriptions import pause_in_parent
from palm.net.children.child_main import ChildMain, ChildPipes
from palm.net.children.external import ExternalAdapter
from palm.net.children.process import ChildProcess
from palm.net.children.python import CONNECTION_REFUSED, PythonAdapter
from palm.net.client_world import NetWorld
from palm.net.system.machine import thread_limit_env
from palm.ports.child import Child, ChildConfig, MarkCallback, Parent
from palm.process.crash_tracebacks import enable_crash_tracebacks
from palm.process.options import ServerOptions
from palm.process.palm_command import environment
from palm.process.parent import PARENT
from palm.process.program import Program
from palm.process.stopping import SIGNALS, watch_own_stop_signals
from palm.process.user_errors import make_server
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.process_context import ProcessContext, bind
from palm.server.answers import execute_request

log = logging.getLogger("palm.server")

own_signal_listeners: list[Callable[[str], None]] = []
"""Called with the name of a stop signal just before a child process sends it to itself."""


def set_db_attribute(server: object, db: str) -> None:
    """Set the server object's `db` attribute to its data directory. The attribute is left alone if the server's
    `__init__` already uses it for something else, such as a database connection.
    """
    if db and isinstance(getattr(server, "db", None), str | None):
        object.__setattr__(server, "db", db)


def process_context(
    options: ServerOptions, on_mark: MarkCallback = lambda name, header, sequence: None
) -> ProcessContext:
    settings = options.etcd_settings()
    return ProcessContext(
        options.name,
        lambda name: NetWorld(
            settings,
            cluster=options.namespace,
            name=f"{options.name}-{name}",
            log=log.info,
            on_behalf=options.name,
            needs_role=options.inherits_roles,
        ),
        on_mark,
        options.namespace,
        options.journal,
    )


def max_children(function: Callable[..., object]) -> int:
    """Return the maximum number of child processes for the function."""
    options = options_of(function)
    return options.concurrency or 1 if options.process and not options.shares_process else 1


def start_child(
    options: ServerOptions, server: object, max_children_count: int, config: ChildConfig, parent: Parent
) -> Child:
    """Start a child process. `max_children_count` is the maximum number of child processes. The CPU cores are divided
    among that many processes.
    """
    # PARENT is cleared, because the child detects that its parent has exited through a pipe.
    variables = {**environment(), **thread_limit_env(max_children_count), PARENT: ""}
    if options.program.command:
        started_worker = options.program.started_workers.pop() if options.program.started_workers else None
        adapter = ExternalAdapter(config, partial(execute_request, server), options.db, started_worker)
        return ChildProcess(options.program.command, variables, adapter, parent)
    init = (
        config,
        logging.getLogger().getEffectiveLevel(),
        replace(options, program=options.program.pinned_to_release()),
    )
    return ChildProcess([sys.executable, "-P", "-m", "palm.cli.child"], variables, PythonAdapter(init), parent)


def run_as_child(run: Callable[[Program, Callable[[Callable[[], object]], int]], int]) -> int:
    """The entry point of a Python child process. The `run` callback executes the user's program again in the child
    process, and runs the functions of the server class that the program defines.
    """
    enable_crash_tracebacks()
    for number in SIGNALS:
        signal.signal(number, _ignore_stop_signals)
    watch_own_stop_signals(SIGNALS, _on_own_signal)  # before the program can run `from os import kill`
    child = ChildMain(ChildPipes(*map(int, sys.argv[1:])))
    options: ServerOptions = child.settings
    pause_in_parent[os.getpid()] = partial(child.channel.send_event, CONNECTION_REFUSED)

    def make(server_class: Callable[[], object]) -> object:
        server = make_server(server_class)
        set_db_attribute(server, options.db)
        bind(server, process_context(options, partial(child.channel.send_event, "marked")))
        return server

    try:
        return run(options.program, lambda server_class: child.serve(lambda: make(server_class)))
    except PalmError as error:
        return child.fail(error)


def _on_own_signal(name: str) -> None:
    for listener in own_signal_listeners:
        listener(name)


def _ignore_stop_signals(number: int, frame: FrameType | None) -> None:
    """Ignore a stop signal in a child process. Service managers send stop signals to every process of a service, but a
    child must keep working until its parent shuts it down.
    """
