"""A pytest plugin that keeps only the tests of public behaviour, in the test suite of any release.

A test is internal if it, or anything in its file that it uses, names one of PALM's internals: an import from a module
that is not public, a private attribute, or a dotted path to patch. Internals may have moved since the release, so a
failed import of one gives a placeholder, and the public tests of the same file still run.

The plugin writes the ids of the failed tests to the file that `PALM_FAILED_TESTS` names. If `PALM_ONLY_TESTS` names
such a file, it runs only those tests.
"""

from __future__ import annotations

import ast
import builtins
import importlib
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

PUBLIC_MODULES = re.compile(r"palm(\.(errors|testing(\.strategies)?|django(\.testing)?|otel|cli\.main))?")
DJANGO_HELPERS = ("palm.django.journal", "palm.django.tasks_api")
"""The internals through which the tests of Django's contract get the journal's URL and Django's own exceptions."""
MOVED_HELPERS = {
    "EPOCH_NS": "palm.sim.user_code.system.import_time",
    "Ports": "palm.real.etcd",
    "command": "palm.process.palm_command",
    "environment": "palm.process.palm_command",
}
"""The internals with which public tests read the simulated clock and start processes, and their present modules."""
_import = builtins.__import__
_TESTS = f"{Path(__file__).with_name('tests')}/"


def pytest_load_initial_conftests() -> None:
    builtins.__import__ = _import_or_placeholder


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: release 0.1.0 lacks this mark")


@pytest.fixture(autouse=True)
def own_machine(request: pytest.FixtureRequest) -> Iterator[None]:
    """Hide the instances of concurrent tests from `palm why`, as in today's test of that command."""
    if request.path.name != "test_why.py":
        yield
        return
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", folder)
        yield


def _import_or_placeholder(name, globals=None, locals=None, fromlist=(), level=0):
    is_in_test = str((globals or {}).get("__file__")).startswith(_TESTS)
    if not (is_in_test and fromlist and _is_internal(name)):
        return _import(name, globals, locals, fromlist, level)
    module = None
    with suppress(ImportError):
        module = _import(name, globals, locals, fromlist, level)
    return SimpleNamespace(**{one: _get_or_mock(module, one) for one in fromlist})


def _get_or_mock(module: object, name: str) -> object:
    if name in MOVED_HELPERS and not hasattr(module, name):
        with suppress(ImportError):  # the judge is an earlier release
            module = importlib.import_module(MOVED_HELPERS[name])
    return getattr(module, name) if hasattr(module, name) else MagicMock(name=f"moved internal {name}")


def _is_internal(module: str) -> bool:
    return module.startswith("palm.") and not PUBLIC_MODULES.fullmatch(module) and module not in DJANGO_HELPERS


@cache
def internal_names(file: Path, root: Path) -> frozenset[str]:
    """Return the names at the top level of a test file that depend on internals, directly or through other names."""
    internal, uses = set(), {}
    for statement in ast.parse(file.read_text()).body:
        if isinstance(statement, ast.ImportFrom):
            internal |= _internal_imports(statement, root)
            continue
        nodes = list(ast.walk(statement))
        for name in _names_defined(statement):
            uses[name] = {getattr(node, "id", None) or getattr(node, "arg", None) for node in nodes}
            if any(_names_internal(node, root) for node in nodes):
                internal.add(name)
    while more := {name for name, used in uses.items() if used & internal} - internal:
        internal |= more
    return frozenset(internal)


def _internal_imports(statement: ast.ImportFrom, root: Path) -> set[str]:
    module = statement.module or ""
    file = root / f"{module.replace('.', '/')}.py"
    names = statement.names
    if module.startswith("tests.") and not module.startswith("tests.support.") and file.exists():
        names = [one for one in names if one.name in internal_names(file, root)]
    elif not _is_internal(module):
        names = []
    return {one.asname or one.name for one in names}


def _names_defined(statement: ast.stmt) -> list[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [statement.name]
    return [node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]


def _names_internal(node: ast.AST, root: Path) -> bool:
    if isinstance(node, ast.ImportFrom):
        return bool(_internal_imports(node, root))
    if isinstance(node, ast.Attribute):
        is_own = isinstance(node.value, ast.Name) and node.value.id == "self"
        return node.attr.startswith("_") and not node.attr.startswith("__") and not is_own
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return any(map(_is_internal, re.findall(r"(?:^|from |import )(palm(?:\.[a-z_]+){2,})", node.value)))
    return False


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip a file without public tests, because it may use internals as soon as it is imported."""
    if not collection_path.match("test_*.py"):
        return None
    tests = set(re.findall(r"^(?:async def|def|class) ([Tt]est\w+)", collection_path.read_text(), re.MULTILINE))
    return tests <= internal_names(collection_path, config.rootpath) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    only = os.environ.get("PALM_ONLY_TESTS")
    wanted = set(Path(only).read_text().splitlines()) if only else None
    kept = []
    for item in items:
        file, name = item.nodeid.split("::")[:2]
        internal = internal_names(item.path, config.rootpath)
        if (conftest := item.path.with_name("conftest.py")).exists() and item.path.parent.name != "tests":
            internal |= internal_names(conftest, config.rootpath)
        is_public = internal.isdisjoint({name.partition("[")[0], *item.fixturenames})
        if is_public and (wanted is None or {file, item.nodeid} & wanted):
            kept.append(item)
    items[:] = kept


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    failed = {report.nodeid for outcome in ("failed", "error") for report in terminalreporter.getreports(outcome)}
    Path(os.environ.get("PALM_FAILED_TESTS", os.devnull)).write_text("".join(f"{id}\n" for id in sorted(failed)))
