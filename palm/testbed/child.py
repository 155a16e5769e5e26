"""The child process that runs a server's `process=True` functions when a scenario runs on real processes. The child
process is started as `python -m palm.testbed.child FD...`."""

from __future__ import annotations

import importlib.util
import logging
import os
import signal
import sys
from pathlib import Path
from typing import Callable, NamedTuple

from palm.core.message import Header
from palm.errors import ScenarioError
from palm.net.children.child_main import ChildMain, ChildPipes
from palm.net.children.process import ChildProcess
from palm.net.children.python import PythonAdapter
from palm.net.client_world import NetWorld
from palm.net.etcd.settings import EtcdSettings
from palm.ports.child import ChildConfig, Parent
from palm.runtime.user_code.loading.packages import enter_package
from palm.runtime.user_code.process_context import ProcessContext, bind
from palm.scenario.actions.processes import MarkFault
from palm.scenario.modules import Module, add_to_path
from palm.scenario.server_files import as_script
from palm.scenario.sources import CodeRef
from palm.scenario.user_code import import_from
from palm.sim.history import Entry, EntryKind
from palm.testbed.host import CallPadding
from palm.testbed.mark_faults import MarkFaults
from palm.testbed.services.faults import count_attempts


class Settings(NamedTuple):
    """The configuration that a server instance passes to its child process."""

    code: CodeRef
    modules: list[Module]
    server: str
    journal: str
    registry: EtcdSettings
    make_padding: Callable[[], CallPadding]
    mark_faults: tuple[tuple[int, MarkFault], ...]
    """The faults to inject when user code calls `self.mark`. Each fault is paired with the file descriptor of a
    semaphore that limits how many times the fault is injected.
    """
    attempts_folder: Path | None
    """The folder in which to count connections to services, or None if the script takes no service down."""


def start_child(settings: Settings, config: ChildConfig, parent: Parent) -> ChildProcess:
    command = [sys.executable, "-m", "palm.testbed.child"]
    adapter = PythonAdapter((config, logging.WARNING, settings), [fd for fd, _ in settings.mark_faults])
    return ChildProcess(command, os.environ, adapter, parent)


def load_code(code: CodeRef) -> Callable[..., object]:
    """Load a class or function that the scenario names, without the simulator's sandbox."""
    if code.module is None:
        return class_of(str(code.file), code.class_name)
    return import_from(code.module, code.class_name)


def class_of(file: str, class_name: str) -> Callable[[], object]:
    """Load a server class from its file, in the same way that `multiprocessing` loads the main module in a spawned
    process.

    The file's `if __name__ == "__main__"` block does not run, and processes that the server spawns can unpickle the
    file's classes.
    """
    path = Path(file)
    spec = importlib.util.spec_from_file_location("__mp_main__", path)
    assert spec is not None and spec.loader is not None, "the loader has found the file"
    module = importlib.util.module_from_spec(spec)
    sys.modules["__main__"] = sys.modules["__mp_main__"] = module
    sys.path.insert(0, str(path.parent))  # as for a script, so that it can import sibling modules
    module.__spec__ = None  # identify it by its file, unless it belongs to a package
    enter_package(module, file, path.read_bytes())
    try:
        with as_script(path):
            spec.loader.exec_module(module)
    except Exception as error:  # any exception from the user's file becomes one error
        raise ScenarioError(f"{path} does not load: {type(error).__name__}: {error}") from error
    server_class: Callable[[], object] = getattr(module, class_name)
    return server_class


def _main() -> int:
    child = ChildMain(ChildPipes(*map(int, sys.argv[1:])))
    settings: Settings = child.settings
    if settings.attempts_folder is not None:
        count_attempts(settings.attempts_folder)

    mark_faults = MarkFaults(
        settings.mark_faults, submit=lambda die: die(), die=lambda: os.kill(os.getpid(), signal.SIGKILL)
    )

    def marked(name: str, header: Header | None, sequence: int) -> None:
        child.channel.send_event("marked", name, header, sequence)
        mark_faults.on_entry(Entry(0, EntryKind.MARK, server=settings.server, detail=name))

    def make() -> object:
        add_to_path(settings.modules)
        server = load_code(settings.code)()
        context = ProcessContext(
            settings.server,
            lambda name: NetWorld(settings.registry, cluster="palm", name=name, log=lambda text: None),
            marked,
            journal=settings.journal,
        )
        bind(server, context)
        return server

    return child.serve(make, after=settings.make_padding().pad)


if __name__ == "__main__":
    sys.exit(_main())
