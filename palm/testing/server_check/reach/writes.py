"""Decides whether a call that has never run could change shared data.

The first of these rules that applies decides:

1. If a run has shown that the call refers to a traced function, it may write if that function's source may.
2. A call whose source looks harmless, such as logging or a SELECT, does not write.
3. If a run has shown that the call refers to a driver or a framework, it may write unless it is a known read.
4. If the traced files define a function of that name, it may write if that function's source may.
5. Otherwise the name decides. In the user's code, the call may write unless it is known not to. In a library, it needs
   a name such as `execute` or `save`.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from types import CodeType
from typing import NamedTuple

from palm.sim.user_code.user_files import is_user_file
from palm.testing.server_check.reach import write_names
from palm.testing.server_check.reach.source import Definition, callee_of, definitions_in, nodes_in
from palm.testing.server_check.reach.tracing import Executed

REJECTIONS = (ast.Raise, ast.Assert)
"""The statements whose calls never count as writes, because they only build an error or test a condition."""

_BRACKETS = re.compile(r"\(.*\)|\[.*\]")

_Visited = set[CodeType | Definition]
"""The functions that one search has entered already, so that it ends even if they are recursive."""


class Writes:
    """Tells whether a call or a function may write, with what the runs in `executed` have shown."""

    def __init__(self, executed: Executed) -> None:
        self._files = {code.co_filename for code in executed}
        self._functions: dict[ast.AST, list[CodeType]] = defaultdict(list)
        """The traced functions that each call refers to."""
        self._modules: dict[ast.AST, list[str]] = defaultdict(list)
        """The modules of the untraced functions that each call refers to."""
        for visits in executed.values():
            for node, target, _ in visits.referents:
                if isinstance(target, CodeType):
                    self._functions[node].append(target)
                elif not write_names.is_generic_module(target):
                    self._modules[node].append(target)

    def call_may_write(self, node: ast.AST, file: str) -> bool:
        """Whether a node of a file is a call that may write."""
        return self._call_may_write(node, file, set())

    def function_may_write(self, function: CodeType) -> bool:
        """Whether any call in a function may write."""
        return self._function_may_write(function, function.co_filename, set())

    def _function_may_write(self, function: CodeType | Definition, file: str, visited: _Visited) -> bool:
        if function in visited:
            return False
        visited.add(function)
        return any(self._call_may_write(node, file, visited) for node in nodes_in(function, REJECTIONS))

    def _call_may_write(self, node: ast.AST, file: str, visited: _Visited) -> bool:
        """Apply the five rules of the module's docstring."""
        expression = callee_of(node)
        if expression is None:
            return False

        if functions := self._functions[node]:
            return any(self._function_may_write(code, code.co_filename, visited) for code in functions)

        callee = _Callee.of(expression)
        if write_names.is_harmless_call(_source_of_call(node, callee)):
            return False

        if modules := self._modules[node]:
            if all(map(write_names.is_passive_module, modules)):
                return False
            return write_names.is_write(callee.name) or not write_names.is_read(callee.name)

        namesakes = self._definitions_named(callee.name, file)
        if namesakes and _can_be_namesake(callee, file):
            return any(self._function_may_write(definition, home, visited) for definition, home in namesakes)

        return _name_may_write(callee, file)

    def _definitions_named(self, name: str, file: str) -> list[tuple[Definition, str]]:
        """Return the functions of a name, each with its file, in `file` and in all files whose code has run."""
        found = []
        for home in sorted({file, *self._files}):
            for definition in definitions_in(home).get(name, ()):
                found.append((definition, home))
        return found


class _Callee(NamedTuple):
    """The names in what a call calls. `self.db.cursor().execute` has the `owners` self, db and cursor."""

    owners: list[str]
    name: str

    @classmethod
    def of(cls, expression: ast.expr) -> _Callee:
        *owners, name = _BRACKETS.sub("", ast.unparse(expression)).split(".")
        return cls(owners, name)

    @property
    def is_on_handle(self) -> bool:
        """Whether it is a method of an object that probably reaches shared data."""
        return any(map(write_names.is_handle, self.owners))

    @property
    def has_name_of_write(self) -> bool:
        if self.name == "open":  # opening a file for reading is a harmless call, and so never gets here
            return True
        return bool(self.owners) and write_names.is_write(self.name)


def _source_of_call(node: ast.AST, callee: _Callee) -> str:
    arguments = []
    if isinstance(node, ast.Call):
        arguments = [ast.unparse(argument) for argument in (*node.args, *node.keywords)]
    name = ".".join([*callee.owners, callee.name])
    return f"{name}({', '.join(arguments)})"


def _can_be_namesake(callee: _Callee, file: str) -> bool:
    """Whether to assume that a call runs the traced function that has the same name."""
    if callee.owners in ([], ["self"], ["cls"]):
        return True
    # `items.append` is probably the method of a list, and `db.save` that of a driver, whatever else has these names.
    if write_names.is_builtin(callee.name):
        return False
    is_probably_driver = callee.has_name_of_write and (callee.is_on_handle or is_user_file(file))
    return not is_probably_driver


def _name_may_write(callee: _Callee, file: str) -> bool:
    if callee.has_name_of_write:
        return True
    if not is_user_file(file):
        return False
    if callee.is_on_handle and write_names.is_container_write(callee.name):
        return True  # `session.add` writes, unlike `seen.add`
    is_constructor = callee.name[:1].isupper()
    is_in_passive_module = bool(callee.owners) and write_names.is_passive_module(callee.owners[0])
    return not (write_names.is_builtin(callee.name) or is_constructor or is_in_passive_module)
