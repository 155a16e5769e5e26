"""The fork server of `tests.support.forked`. Each child does what the interpreter does for its command line."""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import io
import json
import os
import runpy
import signal
import socket
import sys
import threading
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec
from types import ModuleType

SUBCOMMANDS = ("main", "run", "call", "job", "store", "ps", "drain", "dlq", "registry", "gateway", "tasks")
PRELOADED = {
    "cluster": (
        *(f"palm.cli.{name}" for name in SUBCOMMANDS),
        "palm.public",
        "palm.dev_registry.registry",
        "palm.journal.sqlite",
        "palm.net.etcd.registry",
        "palm.net.zmq.transport",
        "rich.console",
        "rich.table",
        "encodings.idna",
        *(["palm.gateway.serve"] if find_spec("aiohttp") else []),
    ),
    "simulator": (
        "pytest",
        "palm.cli.main",
        "palm.cli.simulate.command",
        "palm.public",
        "palm.testbed.process",
        "palm.testing.simulate",
    ),
}

CLONE_NEWNET, CLONE_NEWUTS = 0x40000000, 0x04000000


def move_to(namespace: str, name: str) -> None:
    """Move this process to a host of `tests.hosts.network`."""
    kernel = ctypes.CDLL(None, use_errno=True)
    with open(f"/run/netns/{namespace}") as network:
        if kernel.setns(network.fileno(), CLONE_NEWNET) or kernel.unshare(CLONE_NEWUTS):
            raise OSError(ctypes.get_errno(), f"{namespace} cannot be entered")
    socket.sethostname(name)


def renumber(fds: list[int], numbers: list[int]) -> None:
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in fds]
    for fd in fds:
        os.close(fd)
    for fd, number in zip(copies, numbers, strict=True):
        os.dup2(fd, number)
        os.close(fd)


def reopen_streams() -> None:
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        unbuffered = fd > 0 and bool(os.environ.get("PYTHONUNBUFFERED"))
        binary = open(fd, "wb" if fd else "rb", 0 if unbuffered else -1, closefd=False)  # noqa: SIM115  # open until exit
        errors = getattr(sys, name).errors
        stream = io.TextIOWrapper(binary, "utf-8", errors, None, fd == 2 or os.isatty(fd), unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run_program(words: list[str]) -> None:
    sys.orig_argv = words
    has_safe_path = words[1] == "-P"
    program, *arguments = words[1 + has_safe_path :]
    folder = {"-c": "", "-m": os.getcwd()}.get(program, os.path.dirname(os.path.realpath(program)))
    paths = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    sys.path[:] = dict.fromkeys([*([] if has_safe_path else [folder]), *paths, *sys.path])
    assert PathFinder.find_spec("palm").origin == sys.modules["palm"].__file__, "this program needs another PALM"
    main = sys.modules["__main__"] = ModuleType("__main__")
    sys.argv = [program, *arguments[program in ("-c", "-m") :]]
    if program == "-m":
        runpy._run_module_as_main(arguments[0])
    elif program == "-c":
        exec(compile(arguments[0], "<string>", "exec", dont_inherit=True), vars(main))
    else:
        main.__file__ = os.path.abspath(program)
        with open(program, "rb") as file:
            code = compile(file.read(), main.__file__, "exec", dont_inherit=True)
        exec(code, vars(main))


def exit_code_of(words: list[str]) -> int:
    """Run the program. A negative result is the signal with which the interpreter would end."""
    try:
        run_program(words)
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            return (error.code or 0) % 256
        print(error.code, file=sys.stderr)
        return 1
    except BaseException as error:
        frames = error.__traceback__.tb_next.tb_next  # leave out the two frames of this module
        sys.last_type, sys.last_value, sys.last_traceback = type(error), error.with_traceback(frames), frames
        sys.excepthook(sys.last_type, error, frames)
        return -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def serve(kind: str, requests: int) -> None:
    gc.disable()
    for name in PRELOADED[kind]:
        import_module(name)
    if sandbox := sys.modules.get("palm.sim.user_code.sandbox"):
        with sandbox.installed():  # or each child would search the libraries and the heap, and undo the freeze
            pass
    gc.enable()
    from palm.net.children.fork_server import run_fork_server
    from palm.net.system.forks import flush, flush_and_exit
    from palm.process.parent import PARENT
    from tests.support.unused_grpc import keep_inherited_grpc

    request_fd, *fds = run_fork_server(requests)
    keep_inherited_grpc()
    with open(request_fd) as file:
        words, numbers, folder, variables, host, tests_pid = json.load(file)
    renumber(fds, numbers)
    if host:
        move_to(*host)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    if variables.get(PARENT) == str(tests_pid):
        os.environ[PARENT] = str(os.getppid())
    reopen_streams()
    code = exit_code_of(words)
    # Exit as Python does, but skip module teardown. That would copy the pages shared with the fork server, which is a
    # third of a short process's work.
    threading._shutdown()
    atexit._run_exitfuncs()
    if code < 0:
        flush()
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    flush_and_exit(code)


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
