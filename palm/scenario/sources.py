"""Parses references to code, such as the server class `examples/text/clean.py:Clean` or a function."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Mapping

from palm.core.kinds import KINDS
from palm.core.text.commands import launcher_for, parse_exec_command
from palm.errors import BadRequest, did_you_mean
from palm.scenario.files import Source, find_at, read_source
from palm.scenario.forms import Form
from palm.scenario.yaml_strict import Node, Text


@dataclass(frozen=True, slots=True)
class Run:
    """A scenario's reference to a server class or a function in a source file.

    The attribute `served` lists the method names that the source file passes to `run_server`, or is None if the file
    does not list any.
    """

    file: Path
    class_name: str
    served: tuple[str, ...] | None
    parallel: bool | None = None
    """Whether the class is a parallel server, whose leader distributes messages among workers. The value is None if
    this cannot be determined because a base class is defined in another file.
    """
    methods: tuple[str, ...] | None = None
    """The names of the server class's public methods. The value is None if they cannot be determined because a base
    class is defined in another file.
    """
    calls: bool = False
    """Whether the server's functions may call other servers."""
    marks: tuple[str, ...] | None = None
    """The names that the source file passes to `self.mark`. The value is None if the names cannot all be determined
    without running the code.
    """
    command: tuple[str, ...] = ()
    """The command that starts a server written in another language. If a command is set, `class_name` holds the program
    reference as written in the scenario file.
    """


def _named(node: Node, expected: str) -> tuple[str, str]:
    """Split `file.py:name` into the file and the name."""
    if not isinstance(node, Text):
        node.refuse(expected)
    file, colon, name = node.value.rpartition(":")
    if not colon or not file.endswith(".py") or not name.isidentifier():
        node.refuse(expected)
    return file, name


def _run(node: Node) -> Run:
    if isinstance(node, Text) and (program := _program(node)) is not None:
        return program
    file, class_name = _named(node, RUN.expected)
    assert isinstance(node, Text), "checked by _named"
    path = find_at(node, file)
    source = read_source(node, path)
    if class_name not in source.classes:
        node.refuse(f"a class of {file}", did_you_mean(class_name, source.classes))
    return Run(
        path,
        class_name,
        source.served.get(class_name),
        _is_parallel(class_name, source.bases),
        _methods(class_name, source),
        source.calls,
        source.marks,
    )


def _program(node: Text) -> Run | None:
    """Parse a reference to a server program in another language, or return None if the text is not such a reference.

    The functions of a server written in another language are not known until the server runs.
    """
    name = node.value
    if starter := launcher_for(name):
        path = find_at(node, name)
        return Run(path, name, None, calls=True, marks=(), command=(*starter, str(path)))
    try:
        command = parse_exec_command(name)
    except BadRequest as error:
        node.refuse(RUN.expected, f" ({error})")
    return Run(Path(), name, None, calls=True, marks=(), command=command) if command else None


def _methods(class_name: str, source: Source) -> tuple[str, ...] | None:
    """Return the methods of the class and its bases, or None if a base is defined neither in the file nor by PALM."""
    found: dict[str, None] = {}
    waiting, seen = [class_name], set[str]()
    while waiting:
        name = waiting.pop()
        if name in KINDS or name in seen:
            continue
        if name not in source.bases:
            return None
        seen.add(name)
        found.update(dict.fromkeys(source.methods[name]))
        waiting += source.bases[name]
    return None if "__getattr__" in found else tuple(name for name in found if not name.startswith("_"))


def _is_parallel(class_name: str, bases: Mapping[str, tuple[str, ...]]) -> bool | None:
    """Infer from the base classes named in the file whether the class is a parallel server."""
    waiting, seen = [class_name], set[str]()
    known: bool | None = None
    while waiting:
        name = waiting.pop()
        if name in KINDS:
            known = KINDS[name].parallel
            if known:
                return True
        if name not in seen:
            seen.add(name)
            waiting += bases.get(name, ())
    return known


def _function(node: Node) -> Run:
    file, name = _named(node, FUNCTION.expected)
    assert isinstance(node, Text), "checked by _named"
    path = find_at(node, file)
    functions = read_source(node, path).functions
    if name not in functions:
        node.refuse(f"a function of {file}", did_you_mean(name, functions))
    return Run(path, name, None)


_IN_A_FILE = {"type": "string", "pattern": r"\.py:\w+$"}
_PROGRAM = {"type": "string", "pattern": r"(^exec:|\.(jar|[cm]?js)$)"}
RUN = Form(
    "a server class such as examples/text/clean.py:Clean, or a program such as words.jar, words.js or 'exec: COMMAND'",
    _run,
    lambda: {"anyOf": [_IN_A_FILE, _PROGRAM]},
)
FUNCTION = Form("a function such as checks/colours.py:all_blue", _function, lambda: _IN_A_FILE)


def _app(node: Node) -> Run:
    file, name = _named(node, APP.expected)
    return Run(find_at(node, file), name, None)


APP = Form("a WSGI or ASGI application such as bank.py:app", _app, lambda: _IN_A_FILE)
