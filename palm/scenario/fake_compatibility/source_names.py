"""Reads from the user's source files, without executing them, which files they may import.

The answers may include too much. They miss only what is computed, such as `import_module(name)`.
"""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple

from palm.sim.user_code.user_files import is_user_file

_IMPORTERS = ("import_module", "__import__")


class Source(NamedTuple):
    """The imports of one file. The name of a relative import begins with its dots."""

    imports: frozenset[str] = frozenset()
    imports_in_functions: frozenset[str] = frozenset()
    has_computed_import: bool = False
    has_computed_import_in_function: bool = False


def read_source(file: Path) -> Source:
    with suppress(OSError, SyntaxError, ValueError):  # loading the file reports these
        return _parse(file.read_bytes())
    return Source()


def imported_files(files: Collection[Path], near: Collection[Path] = (), *, only_late: bool = False) -> set[Path]:
    """Return the user's files that `files` import, directly or not, looking also in the folders of `near`.

    With `only_late`, begin with only the imports inside their functions.
    """
    folders = {folder for file in (*files, *near) for folder in file.parents}
    roots = folders | {folder / "src" for folder in folders} | set(map(Path, sys.path))

    @cache
    def roots_with(package: str) -> list[Path]:
        return [root for root in roots if os.path.isdir(root / package) or os.path.isfile(root / f"{package}.py")]

    def resolve(importer: Path, name: str) -> Iterator[Path]:
        parts, level = name.lstrip(".").split("."), len(name) - len(name.lstrip("."))
        for path in importer.parents[level - 1 : level] if level else roots_with(parts[0]):
            for part in parts:
                path /= part
                for file in (f"{path}.py", f"{path}/__init__.py"):
                    if os.path.isfile(file) and is_user_file(file):
                        yield Path(file).resolve()

    found: set[Path] = set()
    sources = {file: read_source(file) for file in files}
    pending = [(file, source.imports_in_functions if only_late else source.imports) for file, source in sources.items()]
    for importer, names in pending:
        new = {file for name in names for file in resolve(importer, name)} - found
        found |= new
        pending += [(file, read_source(file).imports) for file in new]
    return found


@lru_cache(maxsize=4096)
def _parse(text: bytes) -> Source:
    tree = ast.parse(text)
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    late = frozenset(name for function in functions for name in _imports_in(function))
    return Source(frozenset(_imports_in(tree)), late, _computes_import(tree), any(map(_computes_import, functions)))


def _computes_import(tree: ast.AST) -> bool:
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Name(function) | ast.Attribute(attr=function), [name, *_]):
                if function in _IMPORTERS and not isinstance(name, ast.Constant):
                    return True
    return False


def _imports_in(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Import(aliases):
                yield from (alias.name for alias in aliases)
            case ast.ImportFrom(module, aliases, level):
                package = "." * level + (f"{module}." if module else "")
                yield from (package + alias.name for alias in aliases)
            case ast.Call(ast.Name(function) | ast.Attribute(attr=function), [ast.Constant(str(name)), *_]):
                if function in _IMPORTERS:
                    yield name
