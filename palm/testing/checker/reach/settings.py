"""Finds the branches of a library that the server's own code has switched off, so that no call can reach them.

A *setting* is a parameter to which every caller passes one constant, or an attribute that has one constant value and
is assigned only in constructors that no call runs. A condition on anything else may depend on the call or the data.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from contextlib import suppress
from types import CodeType, SimpleNamespace
from typing import Any

from palm.testing.checker.reach.referents import MISSING
from palm.testing.checker.reach.source import (
    Definition,
    call_ends,
    definitions_in,
    definitions_of,
    dotted_name,
    end_of,
    nodes_in,
)
from palm.testing.checker.reach.tracing import Executed

_BUILTINS = {one.__name__: one for one in (bool, bytes, float, int, isinstance, len, str)}


class Settings:
    """The settings of the functions that have run."""

    def __init__(self, executed: Executed) -> None:
        self._executed = executed
        self._known: dict[CodeType, dict[str, Any]] = {}
        entered = {definition for code in executed for definition in definitions_of(code)}
        constructed, assigned = set[str](), set[str]()
        for file in {code.co_filename for code in executed}:
            for name, definitions in definitions_in(file).items():
                for definition in definitions:
                    runs_at_start = name == "__init__" and definition not in entered
                    (constructed if runs_at_start else assigned).update(_assigned_in(definition, ast.Attribute))
        self._attributes = {f"self.{attribute}" for attribute in constructed - assigned}

    def outcome_of(self, condition: ast.expr, code: CodeType) -> bool | None:
        """Return the value that a condition has in all calls of a function, or None if it may vary."""
        if isinstance(condition, ast.BoolOp):
            deciding = isinstance(condition.op, ast.Or)
            outcomes = {self.outcome_of(operand, code) for operand in condition.values}
            if deciding in outcomes:
                return deciding
            return None if None in outcomes else not deciding
        if isinstance(condition, ast.UnaryOp) and isinstance(condition.op, ast.Not):
            outcome = self.outcome_of(condition.operand, code)
            return None if outcome is None else not outcome
        value = self._evaluate(condition, code)
        return None if value is MISSING else bool(value)

    def _evaluate(self, expression: ast.expr, code: CodeType) -> Any:
        """Evaluate an expression on the settings alone. They are immutable, so that has no effect."""
        settings = self._settings_of(code)
        attributes = {name.removeprefix("self."): value for name, value in settings.items() if "." in name}
        with suppress(Exception):  # it needs more than the settings
            compiled = compile(ast.Expression(expression), "<setting>", "eval")
            value = eval(compiled, {"__builtins__": _BUILTINS}, {**settings, "self": SimpleNamespace(**attributes)})
            return MISSING if isinstance(value, SimpleNamespace) else value
        return MISSING

    def _settings_of(self, code: CodeType) -> dict[str, Any]:
        if code in self._known or code not in self._executed:
            return self._known.get(code, {})
        self._known[code] = {}  # for a recursive function
        visits, values = self._executed[code], defaultdict(list)
        for name, value in visits.values:
            values[name].append(value)
        reassigned = {name for definition in definitions_of(code) for name in _assigned_in(definition, ast.Name)}

        def is_setting(name: str) -> bool:
            if "." in name:
                return name in self._attributes
            return name not in reassigned and all(self._passes_constant(*call, code, name) for call in visits.callers)

        constants = {name: seen[0] for name, seen in values.items() if len(seen) == 1 and seen[0] is not MISSING}
        self._known[code] = {name: value for name, value in constants.items() if is_setting(name)}
        return self._known[code]

    def _passes_constant(self, caller: CodeType, offset: int, callee: CodeType, parameter: str) -> bool:
        end = call_ends(caller).get(offset)
        nodes = (node for definition in definitions_of(caller) for node in nodes_in(definition))
        call = next((node for node in nodes if isinstance(node, ast.Call) and end_of(node) == end), None)
        if call is None or not _is_direct_call(call, callee):
            return False
        # A method may also be called through its class, with `self` as an argument.
        position = callee.co_varnames.index(parameter)
        first = position - (callee.co_varnames[0] in ("self", "cls"))
        named = [keyword.value for keyword in call.keywords if keyword.arg == parameter]
        arguments = named or call.args[max(first, 0) : position + 1]
        return all(self._evaluate(argument, caller) is not MISSING for argument in arguments)


def _is_direct_call(call: ast.Call, callee: CodeType) -> bool:
    """Whether a call shows all the arguments of a function, unlike `map(function, items)` or `function(*items)`."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else dotted_name(call.func)
    is_unpacked = any(isinstance(one, ast.Starred) for one in call.args) or any(not one.arg for one in call.keywords)
    return not is_unpacked and (name == callee.co_name or callee.co_qualname == f"{name}.__init__")


def _assigned_in(definition: Definition, kind: type[ast.Name | ast.Attribute]) -> set[str]:
    targets = (node for node in nodes_in(definition) if isinstance(node, kind) and not isinstance(node.ctx, ast.Load))
    return {node.id if isinstance(node, ast.Name) else node.attr for node in targets}
