"""Keeps the global variables of a server's module from leaking between simulated processes and between test runs.

In production each process has its own globals and loses them in a crash. Tests, however, often use a global list to see
what the servers did, or a global dict in place of a database. To support such tests, a global variable is shared by all
simulated processes if the test's code refers to it by name. Each simulated process gets its own copy of every other
global, and that copy is reset for each test run.
"""

from __future__ import annotations

import ast
import copy
import sys
from collections.abc import Callable, Iterator, MutableMapping, MutableSequence, MutableSet
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

from palm.sim.user_code import sandbox
from palm.sim.user_code.user_files import is_user_file

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_CONTAINERS = (MutableMapping, MutableSequence, MutableSet)


class ModuleState:
    """Isolates and resets the global variables of the modules that define one test's servers."""

    def __init__(self, test_module: ModuleType | None) -> None:
        conftests = [module for name, module in sys.modules.items() if name.rpartition(".")[2] == "conftest"]
        self._test_modules = [module for module in (test_module, *conftests) if module is not None]
        self._per_process: dict[ModuleType, set[str]] = {}
        self._resets: list[Callable[[], object]] = []
        self._watched_in_run: set[ModuleType] = set()

    def watch(self, module: ModuleType) -> None:
        """Give each simulated process its own copy of the module's global variables, except for the variables that the
        test's own code refers to.
        """
        if module not in self._per_process:
            self._per_process[module] = self._find_per_process_names(module)
        if module not in self._watched_in_run and self._per_process[module]:
            self._watched_in_run.add(module)
            sandbox.isolate_globals(module, self._per_process[module])

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Return a context manager that, on exit, resets the global variables that only the servers use."""
        try:
            yield
        finally:
            self._watched_in_run.clear()
            for reset in self._resets:
                reset()

    def _find_per_process_names(self, module: ModuleType) -> set[str]:
        tree = _parse(module)
        servers = [item for item in vars(module).values() if _is_server(item) and item.__module__ == module.__name__]
        server_names = {server.__name__ for server in servers}
        others = [_parse(item) for item in self._test_modules if item is not module]
        shared = _reachable(tree, {name for other in others for name in _mentioned_names(other)}, server_names)
        # An object such as a decorator's cache is referred to from elsewhere, so it cannot be swapped for a copy.
        aliased, rebound = _used_at_import(tree), _rebound(tree)
        defined = {name for node in _definitions(tree) for name in _defined_by(node)}
        per_process = set()
        for owner in (module, *servers):
            for name, value in vars(owner).items():
                if name in shared or name not in defined | rebound or name.startswith("__"):
                    continue
                is_container = isinstance(value, _CONTAINERS)
                if (is_container or name in rebound) and name not in aliased and _can_copy(value):
                    per_process.add(name)
                    self._resets.append(_resetter(owner, name, copy.deepcopy(value)))
                elif is_container and not value:
                    self._resets.append(value.clear)
                elif callable(value) and hasattr(value, "cache_clear"):
                    self._resets.append(value.cache_clear)
        return per_process


def _resetter(owner: object, name: str, value: object) -> Callable[[], None]:
    return lambda: setattr(owner, name, copy.deepcopy(value))


def _can_copy(value: object) -> bool:
    try:
        return bool(copy.deepcopy(value) == value)
    except Exception:  # connections, locks and the like stay shared
        return False


def _is_server(value: object) -> bool:
    return isinstance(value, type) and any(base.__name__ == "RegisteredServer" for base in value.__mro__)


def _parse(module: ModuleType) -> ast.Module:
    file = getattr(module, "__file__", None) or "<none>"
    try:
        return ast.parse(Path(file).read_bytes() if is_user_file(file) else "")
    except (OSError, SyntaxError, ValueError):
        return ast.parse("")


def _mentioned_names(node: ast.AST) -> set[str]:
    """Return the identifiers and string literals in the code. String literals are included because
    `monkeypatch.setattr` takes names as strings.
    """
    names = set()
    for child in ast.walk(node):
        match child:
            case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(value=str(name)):
                names.add(name.rpartition(".")[2])
    return names


def _reachable(tree: ast.Module, names: set[str], servers: set[str]) -> set[str]:
    """Return the names in a module's syntax tree that test code may use, directly or indirectly.

    The search starts from the argument `names` and from the module's own tests, fixtures and top-level statements. For
    each name found, the search continues with the names used in that name's definition. The search does not look inside
    the server classes listed in `servers`.
    """
    for node in tree.body:
        is_named_test = isinstance(node, (*_FUNCTIONS, ast.ClassDef)) and node.name.lower().startswith("test")
        is_registered = isinstance(node, _FUNCTIONS) and node.decorator_list  # a fixture, or a route of a fake service
        if is_named_test or is_registered or isinstance(node, ast.If | ast.With | ast.For | ast.Try | ast.Expr):
            names = names | _mentioned_names(node)
    while True:
        reached = [node for node in tree.body if (_defined_by(node) - servers) & names]
        new_names = {name for node in reached for name in _mentioned_names(node)} - names
        if not new_names:
            return names
        names = names | new_names


def _definitions(tree: ast.Module) -> list[ast.stmt]:
    return [*tree.body, *(node for child in tree.body if isinstance(child, ast.ClassDef) for node in child.body)]


def _defined_by(node: ast.stmt) -> set[str]:
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return {name}
        case ast.Assign(targets=targets):
            return {target.id for target in targets if isinstance(target, ast.Name)}
        case ast.AnnAssign(target=ast.Name(id=name)):
            return {name}
    return set()


def _used_at_import(tree: ast.Module) -> set[str]:
    parts: list[ast.AST] = []
    for node in _definitions(tree):
        if isinstance(node, _FUNCTIONS):
            parts += [*node.decorator_list, node.args]
        elif not isinstance(node, ast.ClassDef):
            parts.append(node)
    loads = (node for part in parts for node in ast.walk(part) if isinstance(node, ast.Name))
    return {node.id for node in loads if isinstance(node.ctx, ast.Load)}


def _rebound(tree: ast.Module) -> set[str]:
    return {name for node in ast.walk(tree) if isinstance(node, ast.Global) for name in node.names}
