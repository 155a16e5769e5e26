"""Finds the branches of a library that the server's own code has switched off, so that no call can reach them.

A *setting* is a parameter to which every caller passes one constant, or an attribute that has one constant value and
is assigned only in constructors that no call runs. So are the class of such an attribute, the platform, Django's
settings, and the library's constants. A condition on anything else may depend on the call or the data.
"""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any

from palm.sim.user_code.user_files import is_library
from palm.testing.checker.reach.referents import MISSING, look_up
from palm.testing.checker.reach.source import (
    Definition,
    call_ends,
    definitions_in,
    definitions_of,
    dotted_name,
    end_of,
    nodes_in,
)
from palm.testing.checker.reach.tracing import Executed, as_constant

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
        return self._is_instance(condition, code) if value is MISSING else bool(value)

    def _is_instance(self, condition: ast.expr, code: CodeType) -> bool | None:
        """Return the outcome of `isinstance(self.attribute, Class)`, if it is always the same."""
        match condition:
            case ast.Call(ast.Name("isinstance"), [value, wanted]) if dotted_name(value) in self._attributes:
                base = look_up(dotted_name(wanted), _globals_of(code))
                classes = [kind for name, kind in self._executed[code].classes if name == dotted_name(value)]
                # A proxy can pass for another class, and so can anything for an abstract one.
                if type(base) is type and not any(hasattr(kind, "__getattr__") for kind in classes):
                    outcomes = {base in kind.__mro__ for kind in classes}
                    return outcomes.pop() if len(outcomes) == 1 else None
        return None

    def _evaluate(self, expression: ast.expr, code: CodeType) -> Any:
        """Evaluate an expression on the settings alone. They are immutable, so that has no effect."""
        settings = self._settings_of(code)
        attributes = {name.removeprefix("self."): value for name, value in settings.items() if "." in name}
        with suppress(Exception):  # it needs more than the settings
            compiled = compile(ast.Expression(expression), "<setting>", "eval")
            variables = {**_constants_for(code), **settings, "self": SimpleNamespace(**attributes)}
            value = eval(compiled, {"__builtins__": _BUILTINS}, variables)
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


def _constants_for(code: CodeType) -> dict[str, Any]:
    """Return the global names of a library's function that have the same value in every call."""
    file, constants = code.co_filename, dict[str, Any]()
    django_settings = getattr(sys.modules.get("django.conf"), "settings", MISSING)
    for name, value in _globals_of(code).items():
        if value is sys.modules["os"] or value is sys:
            constants[name] = _constant_attributes(value, ("name", "platform"))
        elif value is django_settings and value.configured:
            constants[name] = _constant_attributes(value, filter(str.isupper, code.co_names))
        elif name.isupper() and as_constant(value) is not MISSING and name not in _declared_global(file):
            constants[name] = value
    return constants


def _constant_attributes(holder: object, names: Iterable[str]) -> SimpleNamespace:
    values = {name: as_constant(getattr(holder, name, MISSING)) for name in names}
    return SimpleNamespace(**{name: value for name, value in values.items() if value is not MISSING})


def _globals_of(code: CodeType) -> dict[str, Any]:
    """Return the global variables that a function uses, if it is a library's."""
    variables = _variables_of(code.co_filename) if is_library(code.co_filename) else {}
    own = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
    return {name: variables[name] for name in code.co_names if name in variables and name not in own}


@cache
def _variables_of(file: str) -> dict[str, Any]:
    namespaces = (vars(module) for module in list(sys.modules.values()) if type(module) is ModuleType)
    return next((variables for variables in namespaces if variables.get("__file__") == file), {})


@cache
def _declared_global(file: str) -> set[str]:
    nodes = (node for definitions in definitions_in(file).values() for one in definitions for node in nodes_in(one))
    return {name for node in nodes if isinstance(node, ast.Global) for name in node.names}


def _is_direct_call(call: ast.Call, callee: CodeType) -> bool:
    """Whether a call shows all the arguments of a function, unlike `map(function, items)` or `function(*items)`."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else dotted_name(call.func)
    is_unpacked = any(isinstance(one, ast.Starred) for one in call.args) or any(not one.arg for one in call.keywords)
    return not is_unpacked and (name == callee.co_name or callee.co_qualname == f"{name}.__init__")


def _assigned_in(definition: Definition, kind: type[ast.Name | ast.Attribute]) -> set[str]:
    targets = (node for node in nodes_in(definition) if isinstance(node, kind) and not isinstance(node.ctx, ast.Load))
    return {node.id if isinstance(node, ast.Name) else node.attr for node in targets}
