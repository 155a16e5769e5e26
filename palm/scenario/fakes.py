"""Decides which code of a simulated scenario shares the modules of its fake services, and which gets its own copies.

Fakes, checks and programs share them. Servers and payload functions do not, since they could not on real processes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import ModuleType

from palm.scenario.fake_compatibility import Global, Location, ReaderCopies, analyze_fakes
from palm.scenario.model import Scenario
from palm.scenario.sources import CodeRef
from palm.sim.host import Host
from palm.sim.libraries.sqlalchemy.engines import engine_class, with_own_pool
from palm.sim.user_code import sandbox
from palm.sim.user_code.cached_connections import CachedConnections
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches, patched
from palm.sim.user_code.shared_modules import SharedModules


@dataclass
class _State:
    shared: SharedModules | None = None
    copies: ReaderCopies | None = None
    cached: CachedConnections | None = None
    is_exposed: bool = False
    is_loading_copies: bool = False
    from_files: list[ModuleType] = field(default_factory=list)
    """The modules of the fakes that the scenario names as files. No server uses these."""
    late_imports: set[Path] = field(default_factory=set)
    """The files that the fakes' functions may import while they run."""


_state = _State()


def start_sharing() -> SharedModules:
    """Return the modules of this run's fakes. They are forgotten when the sandbox is uninstalled."""
    if _state.shared is None:
        _state.shared = SharedModules(_wants_own_copy)
        sandbox.at_end(_state.shared.close)
        sandbox.at_end(_forget)
    return _state.shared


def add_file(module: ModuleType) -> None:
    """Share a fake's file, or a neighbour that it has imported."""
    start_sharing().add(module)
    _state.from_files.append(module)


def module_of(path: Path) -> ModuleType | None:
    """Return the fakes' module of a file, if they have loaded it."""
    return None if _state.shared is None else _state.shared.find(path)


def on_executed(module: ModuleType) -> None:
    if _state.shared is not None:
        _state.shared.on_executed(module)


def prepare_for(reader: CodeRef, own_variables: Collection[Global]) -> None:
    """Let the check or program that is loaded next see the fakes' records."""
    if _state.copies is not None:
        _state.copies.prepare_for(reader, own_variables)
    _expose()


def has_closed_connection() -> bool:
    """Whether a connection that the fakes' modules opened on import has been closed."""
    return _state.copies is not None and _state.copies.has_closed_connection()


def is_pool_contested(scenario: Scenario) -> bool:
    return _state.copies is not None and analyze_fakes(scenario).is_pool_contested(_state.copies)


def find_connections() -> set[Location]:
    """Return where the fakes' modules have kept connections. Call it only after the run."""
    if _state.copies is None or _state.cached is None:
        return set()
    _state.cached.put_all_back()
    return _state.copies.find_connections()


def warning() -> str:
    return "" if _state.copies is None else _state.copies.warning


def _expose() -> None:
    """Make later imports get the fakes' modules, even if a server has imported the same files."""
    if _state.shared is not None:
        _share_late_imports()
        _state.shared.replace_copies(_state.shared.modules)
        _state.shared.forget_suspended()
        _state.is_exposed = True


@contextmanager
def hidden() -> Iterator[None]:
    """Let the `with` block import its own copies of the fakes' files."""
    with patched(_state, "is_loading_copies", True):
        yield
    _share_late_imports()
    if _state.is_exposed:  # a running program may import a fake later
        _expose()


def finish_loading(scenario: Scenario, connections: Collection[Location]) -> None:
    """Prepare the fakes' modules for the run, once the fakes and the servers have been loaded.

    Checks and programs get copies of the fakes' files if an earlier attempt at the run has found `connections`.
    """
    if _state.shared is None:
        return
    analysis = analyze_fakes(scenario)
    _state.late_imports = analysis.late_imports(_state.shared)
    _share_late_imports()
    _state.cached = CachedConnections(_state.from_files)
    _state.copies = analysis.reader_copies(_state.shared, connections)
    sandbox.at_end(sandbox.add_application(_Switch(_state.shared, _state.cached, _state.copies)))


def separate_pools() -> None:
    """Keep a program's connections, which close when it exits, out of the engines in the fakes' modules."""
    if _state.shared is not None:
        patches = Patches()
        patches.wrap(engine_class(), "raw_connection", partial(with_own_pool, _fake_or_program))
        sandbox.at_end(patches.restore)


@dataclass(eq=False)
class _Switch:
    """Gives the code that runs next its own view of the fakes' modules. Implements `sandbox.SwitchedState`."""

    shared: SharedModules
    connections: CachedConnections
    copies: ReaderCopies

    def fork(self, process: object) -> None:
        """Do nothing, because servers have their own copies of the modules."""

    def switch_to(self, process: object) -> None:
        if process is None:
            return
        wants_own = _state.is_loading_copies or (isinstance(process, Host) and process.state.is_server)
        self.shared.switch_copies(wants_own=wants_own)
        if not wants_own:
            self.copies.watch_pools()
            self.connections.switch_to(process)
            self.shared.update_links()


def _share_late_imports() -> None:
    """An import in a request handler gets whichever copy is cached, so share the first one and keep it cached."""
    if _state.shared is not None and _state.late_imports:
        _state.shared.add_loaded(_state.late_imports)
        _state.shared.replace_copies(_state.late_imports)


def _fake_or_program() -> object:
    process = current_process()
    return None if process is None or process.state.is_server else process


def _wants_own_copy() -> bool:
    process = current_process()
    return _state.is_loading_copies or (process is not None and process.state.is_server)


def _forget() -> None:
    _state.shared, _state.is_exposed = None, False
    _state.copies = _state.cached = None
    _state.from_files, _state.late_imports = [], set()
