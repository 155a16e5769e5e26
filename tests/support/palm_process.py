"""The fork server of `tests.support.cluster`, which runs `palm ARGUMENTS` hundreds of times without importing PALM
again.
"""

from __future__ import annotations

import atexit
import ctypes
import json
import os
import socket
import sys
import threading
from importlib import import_module
from importlib.util import find_spec

from palm.cli.main import main
from palm.cli.subcommands import SUBCOMMANDS
from palm.net.children.fork_server import run_fork_server
from palm.net.system.forks import flush_and_exit
from palm.process.palm_command import command
from palm.process.parent import PARENT
from tests.support.unused_grpc import keep_inherited_grpc

PRELOADED_SUBCOMMANDS = ("run", "call", "job", "store", "ps", "drain", "dlq", "registry", "gateway")
assert set(PRELOADED_SUBCOMMANDS) < set(SUBCOMMANDS)
PRELOADED_MODULES = (
    "palm.dev_registry.registry",
    "palm.journal.sqlite",
    "palm.net.etcd.registry",
    "palm.net.zmq.transport",
    "rich.table",
    *(["palm.gateway.serve"] if find_spec("aiohttp") else []),
)
"""Modules that the subcommands import lazily."""

CLONE_NEWNET, CLONE_NEWUTS = 0x40000000, 0x04000000


def move_to(namespace: str, name: str) -> None:
    """Move this process to a host of `tests.hosts.network`."""
    kernel = ctypes.CDLL(None, use_errno=True)
    with open(f"/run/netns/{namespace}") as network:
        if kernel.setns(network.fileno(), CLONE_NEWNET) or kernel.unshare(CLONE_NEWUTS):
            raise OSError(ctypes.get_errno(), f"{namespace} cannot be entered")
    socket.sethostname(name)


if __name__ == "__main__":
    for name in (*(f"palm.cli.{subcommand}" for subcommand in PRELOADED_SUBCOMMANDS), *PRELOADED_MODULES):
        import_module(name)
    request_fd, *streams = run_fork_server(int(sys.argv[1]))
    keep_inherited_grpc()
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    with open(request_fd) as file:
        arguments, folder, variables, host = json.load(file)
    if host:
        move_to(*host)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    if PARENT in variables:
        os.environ[PARENT] = str(os.getppid())
    sys.argv, sys.orig_argv = ["palm", *arguments], command(*arguments)
    code = main()
    # Exit as Python does, but skip module teardown. That would copy the pages shared with the fork server, which is a
    # third of a short process's work.
    threading._shutdown()
    atexit._run_exitfuncs()
    flush_and_exit(code)
