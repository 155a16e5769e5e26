"""Finds the branches of a library that a setting has switched off, so that no call can reach them.

A *setting* is an immutable value that cannot depend on the message or the data: a global constant, the platform, one of
Django's settings, an attribute that is assigned only at the start, or a parameter that receives one of these.
"""

from __future__ import annotations

import ast
from collections import ChainMap
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache
from types import CodeType, FrameType

from palm.sim.user_code.patching.references import instances_of
from palm.testing.checker.reach import source
from palm.testing.checker.reach.referents import look_up
from palm.testing.checker.reach.source import Definition, definitions_of, dotted_name

_CONSTANT_TYPES = (type(None), bool, int, float, str, bytes)


class Settings:
    """The settings of one running function. `executed` has the functions that calls have run so far."""

    def __init__(self, frame: FrameType, executed: Collection[CodeType]) -> None:
        self._frame, self._code, self._executed = frame, frame.f_code, executed
        self._variables = ChainMap(dict(frame.f_locals), frame.f_globals)

    def live_nodes(self, block: Iterable[ast.AST]) -> Iterator[ast.AST]:
        """Yield the nodes of a block that a call with these settings could reach."""
        for node in block:
            yield node
            if isinstance(node, ast.If | ast.IfExp) and (outcome := self._outcome_of(node.test)) is not None:
                taken = node.body if outcome else node.orelse
                yield from self.live_nodes(branch := taken if isinstance(taken, list) else [taken])
                if any(isinstance(statement, ast.Return) for statement in branch):
                    return
            else:
                yield from self.live_nodes(ast.iter_child_nodes(node))

    def _outcome_of(self, test: ast.expr) -> bool | None:
        """Return the value of a condition, or None if it depends on more than settings."""
        if isinstance(test, ast.BoolOp) and (isinstance(test.op, ast.Or) in map(self._outcome_of, test.values)):
            return isinstance(test.op, ast.Or)
        with suppress(Exception):  # the call itself may never have evaluated it
            if self._is_setting(test):
                return bool(eval(ast.unparse(test), {}, self._variables))
        return None

    def _is_setting(self, node: ast.AST) -> bool:
        """Whether an expression consists of settings, so that evaluating it has no effect."""
        match node:
            case ast.Call(ast.Name("isinstance"), [ast.Attribute(ast.Name("self"), attribute), _]):
                return self._is_fixed(attribute)
            case ast.Call(ast.Name("bool" | "float" | "int" | "len" | "str"), arguments):
                return all(map(self._is_setting, arguments))
            case ast.Call(ast.Attribute(owner), arguments):
                return all(map(self._is_setting, [owner, *arguments]))
            case ast.Attribute(ast.Name("settings"), name) if name.isupper():  # Django loads each at its first use
                return type(getattr(self._variables["settings"], name)) in _CONSTANT_TYPES
            case ast.Name() | ast.Attribute() if type(look_up(dotted_name(node), self._variables)) in _CONSTANT_TYPES:
                return self._is_constant(dotted_name(node))
            case ast.Name() | ast.Attribute() | ast.Call():
                return False
        return all(map(self._is_setting, ast.iter_child_nodes(node)))

    def _is_constant(self, name: str) -> bool:
        if name.startswith("self."):
            return self._is_fixed(name.removeprefix("self."))
        if name in self._code.co_varnames:
            return self._setters_of(name).isdisjoint(definitions_of(self._code)) and self._is_given_setting(name)
        return name in ("os.name", "sys.platform") or (name.isupper() and not self._setters_of(name))

    def _is_fixed(self, attribute: str) -> bool:
        """Whether only constructors assign an attribute, no call runs them, and all objects have the same value."""
        setters = self._setters_of(f"self.{attribute}")
        entered = (one for code in self._executed if code.co_name == "__init__" for one in definitions_of(code))
        is_set_once = {getattr(one, "name", "") for one in setters} == {"__init__"} and setters.isdisjoint(entered)
        kind: type = type(self._variables["self"])
        return is_set_once and _is_same_in_all(kind, attribute)

    def _is_given_setting(self, parameter: str) -> bool:
        """Whether the caller leaves a parameter out, or passes a setting."""
        caller = self._frame.f_back
        assert caller is not None, "PALM calls the server's functions"
        for call in source.calls_at(caller.f_code, caller.f_lasti, self._code.co_name):
            # A method may also be called through its class, with `self` as an argument.
            position = self._code.co_varnames.index(parameter)
            first = max(0, position - (self._code.co_varnames[0] in ("self", "cls")))
            named = [one.value for one in call.keywords if one.arg in (parameter, None)]
            unpacked = [one for one in call.args if isinstance(one, ast.Starred)]
            arguments = [*unpacked, *(named or call.args[first : position + 1])]
            return all(map(Settings(caller, self._executed)._is_setting, arguments))
        return False

    def _setters_of(self, name: str) -> set[Definition]:
        files = {code.co_filename for code in self._executed}
        return {function for file in files for function in source.setters_in(file).get(name, ())}


@cache
def _is_same_in_all(kind: type, attribute: str) -> bool:
    values = (look_up(f"self.{attribute}", {"self": one}) for one in instances_of(kind))
    return len({value if type(value) in _CONSTANT_TYPES else type(value) for value in values}) <= 1
