"""Finds the files that a scenario names, and inspects Python source files without running them."""

from __future__ import annotations

import ast
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Iterator, Mapping

from palm.core.text.lines import lines
from palm.core.text.source import readable
from palm.errors import BadRequest, did_you_mean
from palm.scenario.yaml_strict import Node, Text

MAX_FILE_BYTES = 256 << 20

_DYNAMIC_DEFINITIONS = ("*", "__getattr__", "exec", "globals", "locals", "setattr", "vars")
"""With any of these, a module can have attributes that its source does not name."""

_PARSE_LOCK = threading.Lock()
"""A lock that allows only one thread at a time to call `ast.parse`. In Python 3.11, `ast.parse` raises SystemError if a
garbage collection during parsing lets another thread start parsing too.
"""


def find(name: str, scenario: str) -> Path:
    """Find the file `name`, looking first in the scenario's directory and then in each parent directory, nearest first.

    The result does not depend on the working directory. Raises ValueError if there is no such file.
    """
    if Path(name).is_absolute():
        raise ValueError("write a path relative to the scenario's directory or to one of its parent directories")
    scenario_directory = Path(scenario).absolute().parent
    for directory in (scenario_directory, *scenario_directory.parents):
        if (directory / name).is_file():
            return directory / name
    known = [
        str(path.relative_to(scenario_directory.parents[0]))
        for path in scenario_directory.parents[0].glob(f"{Path(name).parent}/*")
    ]
    raise ValueError(f"no such file in the scenario's directory or any above it{did_you_mean(name, known)}")


def find_at(node: Node, name: str) -> Path:
    """Find a file that a scenario refers to. If the file is missing or too large, raise a ScenarioError that gives the
    position of the YAML node `node`.
    """
    try:
        path = find(name, node.position.file)
        size = path.stat().st_size
    except (ValueError, OSError) as error:
        node.reject("a file", f" ({error})")
    if size > MAX_FILE_BYTES:
        node.reject(f"a file of at most {MAX_FILE_BYTES} bytes", f" ({size} bytes)")
    return path


def lines_of(path: Path) -> list[bytes]:
    """Split a file into lines in the same way as the `palm job` command. Raises BadRequest if a UTF-16 file cannot be
    decoded.
    """
    return list(lines([path.read_bytes()]))


def lines_at(node: Node) -> list[bytes]:
    """Return the lines of the file that the YAML node names. Raises ScenarioError if the file cannot be read."""
    path = find_at(node, node.value if isinstance(node, Text) else "")
    try:
        return lines_of(path)
    except (BadRequest, OSError) as error:
        node.reject("a file of lines", f" ({error})")


@dataclass(frozen=True, slots=True)
class Source:
    """Facts found by parsing a Python source file, such as the classes and functions that it defines and the methods
    that it passes to `run_server`.
    """

    classes: tuple[str, ...]
    functions: tuple[str, ...]
    served: Mapping[str, tuple[str, ...]]
    bases: Mapping[str, tuple[str, ...]]
    """The names of the base classes of each class. A dotted name is shortened to its last part, and any other kind of
    expression is recorded as an empty string.
    """
    methods: Mapping[str, tuple[str, ...]]
    """The methods that each class defines, excluding inherited ones."""
    may_call_servers: bool
    """Whether a function in the file may call another server."""
    marks: tuple[str, ...] | None
    """The string literals that the file passes to `self.mark`. The value is None if the list may be incomplete, because
    an argument is not a literal or the file imports a local module.
    """
    identifiers: frozenset[str]
    """The names that the file defines, imports or uses, in any scope."""

    def may_define(self, name: str) -> bool:
        """Return False if the module cannot have an attribute of this name."""
        return not self.identifiers.isdisjoint({name, *_DYNAMIC_DEFINITIONS})


def read_source(node: Node, path: Path) -> Source:
    """Parse a Python file without running it, so that a scenario can be validated even if its servers' dependencies are
    not installed.

    Raises ScenarioError if the file is not valid Python.
    """
    try:
        source = readable(path.read_bytes(), path.name)
        with _PARSE_LOCK:
            tree = ast.parse(source, filename=path.name)
    except (SyntaxError, ValueError, OSError, RecursionError) as error:
        node.reject("a Python file", f" ({error})")
    nodes = list(ast.walk(tree))
    served: dict[str, tuple[str, ...]] = {}
    for call in nodes:
        match call:
            case ast.Call(
                func=ast.Name(id="run_server") | ast.Attribute(attr="run_server"),
                args=[ast.Name(id=name), _, ast.List(elts=functions) | ast.Tuple(elts=functions), *_],
            ):
                texts = [
                    item.value for item in functions if isinstance(item, ast.Constant) and isinstance(item.value, str)
                ]
                if len(texts) == len(functions):
                    served[name] = tuple(texts)
    bases = {item.name: tuple(map(_base_name, item.bases)) for item in nodes if isinstance(item, ast.ClassDef)}
    imported = [
        (alias.asname or alias.name) for item in nodes if isinstance(item, ast.ImportFrom) for alias in item.names
    ]
    defined = [item.name for item in tree.body if isinstance(item, ast.FunctionDef)]
    methods = {item.name: tuple(_member_names(item.body)) for item in nodes if isinstance(item, ast.ClassDef)}
    calls = any(isinstance(item, ast.Attribute) and item.attr in ("call", "acall") for item in nodes)
    marks = None if _imports_local_modules(nodes, path.parent) else _mark_names(nodes)
    return Source((*bases, *imported), tuple(defined), served, bases, methods, calls, marks, _identifiers(nodes))


def _identifiers(nodes: list[ast.AST]) -> frozenset[str]:
    return frozenset(getattr(node, field, None) or "" for node in nodes for field in ("id", "name", "asname"))


def _imports_local_modules(nodes: list[ast.AST], folder: Path) -> bool:
    modules = [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    packages = {module.partition(".")[0] for module in modules}
    return any(
        not package or (folder / package).is_dir() or (folder / f"{package}.py").is_file() for package in packages
    )


def _mark_names(nodes: list[ast.AST]) -> tuple[str, ...] | None:
    names: list[str] = []
    for call in nodes:
        match call:
            case ast.Call(func=ast.Attribute(attr="mark"), args=[ast.Constant(value=str(name)), *_]):
                names.append(name)
            case ast.Call(func=ast.Attribute(attr="mark")):
                return None
    return tuple(dict.fromkeys(names))


def _member_names(body: list[ast.stmt]) -> Iterator[str]:
    """Yield the names that a class body defines as methods, or as attributes that may hold a function."""
    for statement in body:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            yield statement.name
        elif isinstance(statement, ast.Assign):
            yield from (target.id for target in statement.targets if isinstance(target, ast.Name))


def _base_name(base: ast.expr) -> str:
    """Return the last part of a dotted name, such as `ButterflyServer` for `palm.ButterflyServer`."""
    return base.id if isinstance(base, ast.Name) else getattr(base, "attr", "")
