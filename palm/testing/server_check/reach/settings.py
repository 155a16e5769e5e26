"""Finds the branches of a library that a setting has switched off, so that no call can reach them.

A rate limiter may write under `if self.is_sliding:`. If the server never asks for a sliding window, that write is no
gap in the check. A *setting* is an immutable value that cannot depend on the message or the data:

- a global constant, or the platform;
- one of Django's settings;
- an attribute that is assigned only at the start;
- a parameter that is left out, or receives one of these.

In case of doubt, a value is not a setting, so its branches count as reachable.
"""

from __future__ import annotations

import ast
from collections import ChainMap
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache
from types import CodeType, FrameType

from palm.sim.user_code.patching.references import instances_of
from palm.testing.server_check.reach.source import Definition, definitions_of, dotted_name, name_of, setters_in
from palm.testing.server_check.reach.spans import direct_call_at
from palm.testing.server_check.reach.values import look_up

_IMMUTABLE_TYPES = (type(None), bool, int, float, str, bytes)


class Settings:
    """The settings of one running function. `executed` has the functions that calls have run so far."""

    def __init__(self, frame: FrameType, executed: Collection[CodeType]) -> None:
        self._frame = frame
        self._code = frame.f_code
        self._executed = executed
        self._variables = ChainMap(dict(frame.f_locals), frame.f_globals)

    def live_nodes(self, block: Iterable[ast.AST]) -> Iterator[ast.AST]:
        """Yield the nodes of a block that a call with these settings could reach."""
        for node in block:
            yield node
            branch = self._only_possible_branch(node)
            if branch is None:
                yield from self.live_nodes(ast.iter_child_nodes(node))
                continue
            yield from self.live_nodes(branch)
            # `if not ENABLED: return` switches off the rest of the block.
            if any(isinstance(statement, ast.Return) for statement in branch):
                return

    def _only_possible_branch(self, node: ast.AST) -> list[ast.stmt] | list[ast.expr] | None:
        """Return the branch that the settings select, or None if the node is not an `if` that they decide."""
        if not isinstance(node, ast.If | ast.IfExp):
            return None
        outcome = self._outcome_of(node.test)
        if outcome is None:
            return None
        branch = node.body if outcome else node.orelse
        if isinstance(branch, list):
            return branch
        return [branch]

    def _outcome_of(self, condition: ast.expr) -> bool | None:
        """Return the value of a condition, or None if it depends on more than settings."""
        if isinstance(condition, ast.BoolOp):
            # One true operand decides an `or`, and one false operand an `and`, whatever the others are.
            deciding_outcome = isinstance(condition.op, ast.Or)
            if any(self._outcome_of(operand) is deciding_outcome for operand in condition.values):
                return deciding_outcome
        with suppress(Exception):  # the function itself may never have evaluated the condition
            if self._is_setting(condition):
                return bool(eval(ast.unparse(condition), {}, self._variables))
        return None

    def _is_setting(self, node: ast.AST) -> bool:
        """Whether an expression consists of settings, so that evaluating it has no effect."""
        match node:
            case ast.Call(ast.Name("isinstance"), [ast.Attribute(ast.Name("self"), attribute), _]):
                return self._is_fixed_attribute(attribute)  # even a mutable object keeps its class
            case ast.Call(ast.Name("bool" | "float" | "int" | "len" | "str"), arguments):
                return all(map(self._is_setting, arguments))
            case ast.Call(ast.Attribute(owner), arguments):  # such as `sys.platform.startswith("win")`
                return all(map(self._is_setting, [owner, *arguments]))
            case ast.Call():
                return False
            case ast.Attribute(ast.Name("settings"), name) if name.isupper():
                # Django loads a setting at its first use, so `look_up` would not find it.
                return type(getattr(self._variables["settings"], name)) in _IMMUTABLE_TYPES
            case ast.Name() | ast.Attribute():
                return self._is_constant(dotted_name(node))
        return all(map(self._is_setting, ast.iter_child_nodes(node)))

    def _is_constant(self, name: str) -> bool:
        """Whether a dotted name has the same immutable value in every call."""
        if type(look_up(name, self._variables)) not in _IMMUTABLE_TYPES:
            return False
        if name.startswith("self."):
            return self._is_fixed_attribute(name.removeprefix("self."))
        if name in self._code.co_varnames:
            is_assigned_here = not self._setters_of(name).isdisjoint(definitions_of(self._code))
            return not is_assigned_here and self._receives_setting(name)
        if name in ("os.name", "sys.platform"):
            return True
        return name.isupper() and not self._setters_of(name)

    def _is_fixed_attribute(self, attribute: str) -> bool:
        """Whether only constructors assign an attribute, no call runs them, and all objects have the same value."""
        own_class: type = type(self._variables["self"])
        setters = self._setters_of(f"self.{attribute}")
        if {name_of(setter) for setter in setters} != {"__init__"}:
            return False
        # An object that a call constructs may get its attributes from the message.
        for code in self._executed:
            if code.co_name == "__init__" and not setters.isdisjoint(definitions_of(code)):
                return False
        return _is_same_in_all_objects(own_class, attribute)

    def _receives_setting(self, parameter: str) -> bool:
        """Whether the caller leaves a parameter out, or passes a setting."""
        caller = self._frame.f_back
        assert caller is not None, "PALM calls the server's functions"
        call = direct_call_at(caller.f_code, caller.f_lasti, self._code.co_name)
        if call is None:
            return False
        settings_of_caller = Settings(caller, self._executed)
        return all(map(settings_of_caller._is_setting, self._arguments_for(parameter, call)))

    def _arguments_for(self, parameter: str, call: ast.Call) -> list[ast.expr]:
        """Return the arguments in a call of this function that may end up in a parameter."""
        unpacked = [argument for argument in call.args if isinstance(argument, ast.Starred)]
        # The name of a keyword is None for `**options`.
        named = [keyword.value for keyword in call.keywords if keyword.arg in (parameter, None)]
        if named:
            return [*unpacked, *named]
        position = self._code.co_varnames.index(parameter)
        first_position = position
        if position > 0 and self._code.co_varnames[0] in ("self", "cls"):
            # The argument comes one place earlier, unless the method is called through its class.
            first_position -= 1
        return [*unpacked, *call.args[first_position : position + 1]]

    def _setters_of(self, name: str) -> set[Definition]:
        """Return the functions that assign a name, in all files whose code has run."""
        setters: set[Definition] = set()
        for file in {code.co_filename for code in self._executed}:
            setters.update(setters_in(file).get(name, ()))
        return setters


@cache
def _is_same_in_all_objects(owner: type, attribute: str) -> bool:
    """Whether all objects of a class have the same value in an attribute. Of a mutable value, only the type counts."""
    found: set[object] = set()
    for instance in instances_of(owner):
        value = look_up(f"self.{attribute}", {"self": instance})
        if type(value) in _IMMUTABLE_TYPES:
            found.add(value)
        else:
            found.add(type(value))
    return len(found) <= 1
