"""Keeps a replay from changing real data through libraries that do their I/O in C.

A single file is backed up, like one that Python opens. A database or a dataset cannot be, because only its library
knows which files it will change, so the request is skipped.
"""

from __future__ import annotations

import os
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, NoReturn

from palm.sim.libraries import duckdb, native
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.patching.imports import when_imported
from palm.sim.user_code.patching.references import related_modules
from palm.sim.user_code.user_files import is_user_file, is_users_class
from palm.testing.suite_check.replay.confinement import Parent


def confine_native_libraries(parent: Parent) -> None:
    """Patch the libraries for the rest of the child's life, together with the names that modules have imported."""
    replacements: dict[Any, Any] = {}

    def replace(holder: Any, name: str, replacement: object) -> None:
        original = getattr(holder, name)
        if not _is_fake(original):
            setattr(holder, name, replacement)
            if isinstance(holder, ModuleType):
                replacements[original] = replacement

    def patch(name: str, module: Any) -> None:
        if type(module) is not ModuleType or module.__name__ != name:  # the test has put a fake in its place
            return
        if name == "duckdb":
            duckdb.confine(partial(_refuse, parent), replace, module)
        elif name in native.CLIENTS:
            native.refuse_clients(partial(_refuse, parent), replace, module)
        else:
            native.watch_writers(partial(_on_write, parent), replace, module)
        if name == "pyarrow":
            native.watch_arrow_files(partial(_on_write, parent), replace, module)
        if name == "lmdb":
            # An environment inside an object is not replaced below. Its descriptors are gone, so its writes fail.
            replace(module.Error, "__init__", lambda *args: _refuse(parent, "LMDB"))

    # The sandbox already refuses the others, and the application may do without them.
    in_sandbox = {name.partition(".")[0] for name, client in native.CLIENTS.items() if client.in_sandbox}
    clients = [name for name in native.CLIENTS if name.partition(".")[0] not in in_sandbox]
    when_imported({name: partial(patch, name) for name in (*clients, *native.WRITERS, *native.WRITERS_IN_FORKS)})
    kinds = set(map(type, replacements))
    for module in related_modules(()):
        for name, value in list(vars(module).items()):
            if type(value) in kinds and value in replacements:
                setattr(module, name, replacements[value])
            elif type(value) in replacements and not issubclass(replacements[type(value)], type(value)):
                # The class is refused, and not just watched through a subclass.
                setattr(module, name, _OpenClient(parent, value))


class _OpenClient:
    """Takes the place of an instance of a refused class. It keeps the instance, whose finalizer could write."""

    def __init__(self, parent: Parent, original: object) -> None:
        self._parent, self._original = parent, original

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        _refuse(self._parent, f"{type(self._original).__name__}.{name}")


def _refuse(parent: Parent, name: str) -> NoReturn:
    if name == "pycurl.Curl":  # it has no data that the request's outcome could depend on, so the check may go on
        parent.refuse("use pycurl, whose sockets cannot be simulated")
    parent.skip(f"it calls {name}, whose changes a replay could not undo")


def _on_write(parent: Parent, path: str, is_remote: bool) -> None:
    with outside_user_code():
        if is_remote:
            parent.skip("it writes to another file system from C, which a replay could not undo")
        path = os.path.realpath(path)
        if parent.is_outside(path):
            if os.path.isdir(path):
                parent.skip("it adds files to a dataset from C, which a replay could not undo")
            parent.back_up([path], creates=True)


def _is_fake(value: Any) -> bool:
    if type(value) is FunctionType:
        return is_user_file(value.__code__.co_filename) or hasattr(value, "mock_calls")
    kind = value if isinstance(value, type) else type(value)
    return is_users_class(kind) or hasattr(kind, "mock_calls")
