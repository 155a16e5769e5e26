"""Makes the registry client usable in a forked process.

gRPC's native library has threads and locks that do not survive a fork, and the library cannot be reinitialized. A gRPC
call in the forked child therefore hangs or crashes. If the parent had already loaded gRPC, the forked child avoids the
problem by loading a second copy of the library from another file. The user's own `grpc` module in the child is left
unchanged.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import threading
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Sequence

from palm.errors import RegistryRefused

if TYPE_CHECKING:
    from palm.net.etcd.registry import EtcdRegistry

LIBRARY = "grpc._cython.cygrpc"


class _ProcessState:
    lock = threading.Lock()
    adapter: type[EtcdRegistry] | None = None
    needs_copy = False
    pid = os.getpid()


def registry_adapter() -> type[EtcdRegistry]:
    """Return an `EtcdRegistry` class that works in this process, importing it on first use."""
    if _ProcessState.pid != os.getpid():  # uWSGI forks without running Python's hooks
        _reset_after_fork()
    with _ProcessState.lock:
        if _ProcessState.adapter is None:
            _ProcessState.adapter = _import_adapter_with_copy() if _ProcessState.needs_copy else _import_adapter()
        return _ProcessState.adapter


def mark_as_unused() -> None:
    """Skip the copy in this forked process, whose parent is known to have only imported gRPC."""
    _ProcessState.needs_copy = False


def _import_adapter() -> type[EtcdRegistry]:
    from palm.net.etcd.registry import EtcdRegistry

    return EtcdRegistry


def _import_adapter_with_copy() -> type[EtcdRegistry]:
    parent_modules = {name: module for name, module in sys.modules.items() if _depends_on_grpc(name)}
    with tempfile.TemporaryDirectory(prefix="palm-grpc-") as folder:
        finder = _CopyFinder(parent_modules[LIBRARY], Path(folder))
        sys.meta_path.insert(0, finder)
        for name in parent_modules:
            del sys.modules[name]
        try:
            return _import_adapter()
        except (ImportError, OSError) as error:
            raise RegistryRefused(
                f"grpc does not survive a fork, and a copy of it cannot be loaded from {tempfile.gettempdir()}: "
                f"{error}; start this process with the `spawn` method, or set TMPDIR to another directory"
            ) from error
        finally:
            sys.meta_path.remove(finder)
            sys.modules.update(parent_modules)


def _depends_on_grpc(name: str) -> bool:
    return name.partition(".")[0] == "grpc" or name.startswith("palm.net.etcd")


class _CopyFinder:
    """An import finder that loads gRPC's native library from a copy of its file. A copy is needed because the dynamic
    loader does not load the same file twice.
    """

    def __init__(self, library: ModuleType, folder: Path) -> None:
        self._file = Path(str(library.__file__))
        self._folder = folder

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != LIBRARY:
            return None
        return spec_from_file_location(name, shutil.copy(self._file, self._folder))


def _reset_after_fork() -> None:
    _ProcessState.lock = threading.Lock()
    _ProcessState.adapter = None
    _ProcessState.needs_copy = LIBRARY in sys.modules
    _ProcessState.pid = os.getpid()


os.register_at_fork(after_in_child=_reset_after_fork)
