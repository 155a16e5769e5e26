"""Parses references to code, such as the server class `examples/text/clean.py:Clean` or `shop.server:Shop`."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Mapping

from palm.core.kinds import KINDS
from palm.core.text.commands import launcher_for, parse_exec_command
from palm.errors import BadRequest, did_you_mean
from palm.scenario.files import Source, find_at, read_source
from palm.scenario.modules import Module, find_module
from palm.scenario.parsers import Parser
from palm.scenario.yaml_strict import Node, Text


@dataclass(frozen=True, slots=True)
class CodeRef:
    """A scenario's reference to a server class or a function in a source file.

    The attribute `served` lists the method names that the source file passes to `run_server`, or is None if the file
    does not list any.
    """

    file: Path
    class_name: str
    served: tuple[str, ...] | None
    parallel: bool | None = None
    """Whether the class is a parallel server, whose leader distributes messages among workers. The value is None if the
    kind of server cannot be determined because a base class is defined in another file.
    """
    methods: tuple[str, ...] | None = None
    """The names of the server class's public methods. The value is None if they cannot be determined because a base
    class is defined in another file.
    """
    may_call_servers: bool = False
    """Whether the server's functions may call other servers."""
    marks: tuple[str, ...] | None = None
    """The names that the source file passes to `self.mark`. The value is None if the names cannot all be determined
    without running the code.
    """
    command: tuple[str, ...] = ()
    """The command that starts a server written in another language. For such a server, `class_name` holds the reference
    to the program, exactly as written in the scenario file.
    """
    module: Module | None = None
    """The module to import, if the scenario names one instead of a file."""


def _read_reference(node: Node, expected: str) -> tuple[str, CodeRef]:
    """Parse `file.py:name` or `module:name`. Return the text before the colon, and the reference."""
    if not isinstance(node, Text):
        node.reject(expected)
    place, _, name = node.value.rpartition(":")
    if not name.isidentifier():
        node.reject(expected)
    if place.endswith(".py"):
        return place, CodeRef(find_at(node, place), name, None)
    if not re.fullmatch(_MODULE_PATTERN, place):
        node.reject(expected)
    module = find_module(place, node.position.file)
    if module is None:
        searched = "in the scenario's directory or any above it, in their src directories, or on Python's path"
        node.reject(expected, f" (there is no such module {searched})")
    return place, CodeRef(module.file, name, None, module=module)


def _read_server(node: Node) -> CodeRef:
    if isinstance(node, Text) and (program := _read_program(node)) is not None:
        return program
    place, code = _read_reference(node, RUN.expected)
    source = read_source(node, code.file)
    may_be_exported = code.module is not None and source.may_define(code.class_name)
    if code.class_name not in source.classes and not may_be_exported:
        node.reject(f"a class of {place}", did_you_mean(code.class_name, source.classes))
    lineage = _lineage(code.class_name, source.bases)
    code = replace(
        code,
        parallel=max((KINDS[name].parallel for name in lineage if name in KINDS), default=None),
        methods=_methods(lineage, source),
        may_call_servers=source.may_call_servers,
    )
    if code.module is not None:  # its `__main__` block does not run, and the rest of its package may have marks
        return code
    return replace(code, served=source.served.get(code.class_name), marks=source.marks)


def _read_program(node: Text) -> CodeRef | None:
    """Parse a reference to a server program in another language, or return None if the text is not such a reference.

    The functions of a server written in another language are not known until the server runs.
    """
    name = node.value
    if starter := launcher_for(name):
        path = find_at(node, name)
        return CodeRef(path, name, None, may_call_servers=True, marks=(), command=(*starter, str(path)))
    try:
        command = parse_exec_command(name)
    except BadRequest as error:
        node.reject(RUN.expected, f" ({error})")
    return CodeRef(Path(), name, None, may_call_servers=True, marks=(), command=command) if command else None


def _lineage(class_name: str, bases: Mapping[str, tuple[str, ...]]) -> list[str]:
    """Return the names of a class and of its base classes, as far as its source file tells them."""
    pending, found = [class_name], list[str]()
    while pending:
        name = pending.pop()
        if name not in found:
            found.append(name)
            pending += () if name in KINDS else bases.get(name, ())
    return found


def _methods(lineage: list[str], source: Source) -> tuple[str, ...] | None:
    """Return the public methods of these classes, or None if neither the source file nor PALM defines one of them."""
    own = [name for name in lineage if name not in KINDS]
    if any(name not in source.methods for name in own):
        return None
    methods = dict.fromkeys(method for name in own for method in source.methods[name])
    return None if "__getattr__" in methods else tuple(name for name in methods if not name.startswith("_"))


def _read_function(node: Node) -> CodeRef:
    place, code = _read_reference(node, FUNCTION.expected)
    source = read_source(node, code.file)
    if code.class_name not in source.functions:
        node.reject(f"a function of {place}", did_you_mean(code.class_name, source.functions))
    return code


_MODULE_PATTERN = r"[\w-]+(\.[\w-]+)*"
_PYTHON_REFERENCE = {"type": "string", "pattern": rf"(\.py|^{_MODULE_PATTERN}):\w+$"}
_PROGRAM = {"type": "string", "pattern": r"(^exec:|\.(jar|[cm]?js)$)"}
RUN = Parser(
    "a server class such as examples/text/clean.py:Clean or shop.server:Shop, "
    "or a program such as words.jar, words.js or 'exec: COMMAND'",
    _read_server,
    lambda: {"anyOf": [_PYTHON_REFERENCE, _PROGRAM]},
)
FUNCTION = Parser("a function such as checks/colours.py:all_blue", _read_function, lambda: _PYTHON_REFERENCE)


def _callable(expected: str) -> Parser[CodeRef]:
    """Return a parser for a reference to something that its file may define, assign or import."""
    return Parser(expected, lambda node: _read_reference(node, expected)[1], lambda: _PYTHON_REFERENCE)


APP = _callable("a WSGI or ASGI application such as bank.py:app")
SETUP = _callable("a function such as schema.py:migrate")
