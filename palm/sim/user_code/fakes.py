"""Decides which code of a simulated scenario shares the modules of its fake services, and which gets its own copies.

Fakes, checks and programs share them. Servers and payload functions do not, since they could not on real processes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType

from palm.sim.libraries.sqlalchemy.engines import engine_class, with_own_pool
from palm.sim.user_code import sandbox
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches, patched
from palm.sim.user_code.shared_modules import SharedModules


@dataclass
class _State:
    shared: SharedModules | None = None
    is_exposed: bool = False
    is_loading_copies: bool = False


_state = _State()


def start_sharing() -> SharedModules:
    """Return the modules of this run's fakes. They are forgotten when the sandbox is uninstalled."""
    if _state.shared is None:
        _state.shared = SharedModules(_wants_own_copy)
        sandbox.at_end(_state.shared.close)
        sandbox.at_end(_forget)
    return _state.shared


def module_of(path: Path) -> ModuleType | None:
    """Return the fakes' module of a file, if they have loaded it."""
    return None if _state.shared is None else _state.shared.find(path)


def expose() -> None:
    """Make later imports get the fakes' modules, even if a server has imported the same files."""
    if _state.shared is not None:
        _state.shared.replace_copies()
        _state.is_exposed = True


@contextmanager
def hidden() -> Iterator[None]:
    """Let the `with` block import its own copies of the fakes' files."""
    with patched(_state, "is_loading_copies", True):
        yield
    if _state.is_exposed:  # a running program may import a fake later
        expose()


def separate_pools() -> None:
    """Keep a program's connections, which close when it exits, out of the engines in the fakes' modules."""

    def find_owner() -> object:
        process = current_process()
        return None if process is None or process.state.is_server else process

    if _state.shared is not None:
        patches = Patches()
        patches.wrap(engine_class(), "raw_connection", partial(with_own_pool, find_owner))
        sandbox.at_end(patches.restore)


def _wants_own_copy() -> bool:
    process = current_process()
    return _state.is_loading_copies or (process is not None and process.state.is_server)


def _forget() -> None:
    _state.shared, _state.is_exposed = None, False
