"""Reads the source of the user's loaded modules: what each imports, and which names its statements define and use.

A grown application has hundreds of modules, and every test asks about the same ones. So each answer is computed once
for each file, and a syntax tree is kept only if its statements are needed.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Hashable, Iterator
from contextlib import suppress
from functools import cache
from importlib.util import resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from palm.sim.user_code.user_files import is_user_file

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_TEST_MODULE = re.compile(r"tests?|test_.*|.*_test|conftest|__main__")
_TAKE_NAMES = frozenset({"getattr", "setattr", "delattr", "patch", "object", "dict", "import_module", "spy"})
"""The functions whose string arguments name variables, as in `monkeypatch.setattr("shop.sent", [])`."""


class Import(NamedTuple):
    """`from source import original as alias`. For `import source`, `original` is empty."""

    alias: str
    source: str
    original: str


class Uses(NamedTuple):
    """The names and the attributes that some code uses, each with the number of the first line that does.

    Attributes:
        own_attributes: Each `self.NAME` in a class without base classes, as the names of the class and the attribute.
    """

    names: dict[str, int]
    attributes: dict[str, int]
    own_attributes: dict[tuple[str, str], int]


def is_test_module(module: ModuleType) -> bool:
    is_plugin = any(name.startswith("pytest_") for name in vars(module))
    return is_plugin or any(map(_TEST_MODULE.fullmatch, module.__name__.split(".")))


def source_of(module: str) -> str:
    """Return the file of a loaded module if the user wrote it, and otherwise an empty string."""
    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__") or "<none>"
    return file if is_user_file(file) else ""


def statements(module: str) -> list[ast.stmt]:
    return statements_in(source_of(module))


@cache
def statements_in(file: str) -> list[ast.stmt]:
    return _parse(file).body


def imports(module: str) -> list[Import]:
    """Return the imports of a module, including those in its functions."""
    file = source_of(module)
    return _imports_in(file, vars(sys.modules[module]).get("__package__")) if file else []


def used_by_tests(module: str) -> Uses:
    """Return what a module's tests and fixtures use, and the statements that it runs on import to prepare them."""
    return _used_by_tests_in(source_of(module))


def used_by_definition(module: str, name: str) -> Uses:
    """Return what the statements that define one of a module's names use."""
    return _used_by_definition_in(source_of(module), name)


@cache
def _used_by_tests_in(file: str) -> Uses:
    return _used_by(list(filter(_is_test_code, statements_in(file))))


@cache
def _used_by_definition_in(file: str, name: str) -> Uses:
    return _used_by(_definitions_in(file).get(name, []))


def _used_by(code: list[ast.stmt]) -> Uses:
    uses = Uses({}, {}, {})

    def add(lines: dict[Any, int], name: Hashable, line: int) -> None:
        lines[name] = min(line, lines.get(name, line))

    for node, class_of_self in _with_class_of_self(code):
        match node:
            case ast.Name(id=name):
                add(uses.names, name, node.lineno)
            case ast.Attribute(value=ast.Name(id="self"), attr=name) if class_of_self:
                add(uses.own_attributes, (class_of_self, name), node.lineno)
            # `sim.redis` is the simulation's method, and must not share a variable of the same name.
            case ast.Attribute(value=owner, attr=name) if getattr(owner, "id", "") != "sim":
                add(uses.attributes, name, node.lineno)
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=args) if name in _TAKE_NAMES:
                strings = [str(arg.value) for arg in args if isinstance(arg, ast.Constant)]
                for part in ".".join(strings).split(".") if strings else ():
                    add(uses.attributes, part, node.lineno)
    return uses


def _with_class_of_self(code: list[ast.stmt]) -> Iterator[tuple[ast.AST, str]]:
    """Yield each node, and the class that `self` is an instance of there, if it is known and has no base classes."""
    pending: list[tuple[ast.AST, str, str]] = [(statement, "", "") for statement in code]
    for node, class_of_self, enclosing_class in pending:
        if _takes_self(node):
            class_of_self = enclosing_class  # a replacement for another class's method has none
        yield node, class_of_self
        own_name = node.name if isinstance(node, ast.ClassDef) and not node.bases else ""
        pending += [(child, class_of_self, own_name) for child in ast.iter_child_nodes(node)]


def _takes_self(node: ast.AST) -> bool:
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
        return False
    return any(parameter.arg == "self" for parameter in (*node.args.posonlyargs, *node.args.args))


def _is_test_code(node: ast.stmt) -> bool:
    if isinstance(node, _DEFINITIONS):
        return node.name.lower().startswith("test") or any("fixture" in ast.dump(item) for item in node.decorator_list)
    return isinstance(node, ast.If | ast.With | ast.For | ast.Try | ast.Expr)


@cache
def _definitions_in(file: str) -> dict[str, list[ast.stmt]]:
    definitions: dict[str, list[ast.stmt]] = {}
    for statement in statements_in(file):
        for name in _defined_by(statement):
            definitions.setdefault(name, []).append(statement)
    return definitions


def _defined_by(node: ast.stmt) -> set[str]:
    """Return the names that a statement defines. A function with `@app.route(...)` counts as part of `app`."""
    if isinstance(node, _DEFINITIONS):
        decorators = [item.func if isinstance(item, ast.Call) else item for item in node.decorator_list]
        return {node.name, *(ast.unparse(item.value) for item in decorators if isinstance(item, ast.Attribute))}
    targets = getattr(node, "targets", [getattr(node, "target", None)])
    return {target.id for target in targets if isinstance(target, ast.Name)}


@cache
def _imports_in(file: str, package: str | None) -> list[Import]:
    found = []
    for node in _nested_statements(_parse(file)):
        if isinstance(node, ast.Import):
            found += [Import(alias.asname or alias.name, alias.name, "") for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                source = resolve_name("." * node.level + (node.module or ""), package)
                found += [Import(alias.asname or alias.name, source, alias.name) for alias in node.names]
    return found


def _nested_statements(tree: ast.Module) -> Iterator[ast.AST]:
    """Do as `ast.walk` does, but skip expressions, which are nine nodes in ten."""
    nodes: list[ast.AST] = [tree]
    for node in nodes:
        yield node
        for block in ("body", "handlers", "orelse", "finalbody", "cases"):
            nodes += getattr(node, block, ())


def _parse(file: str) -> ast.Module:
    try:
        return ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError):
        return ast.parse("")
