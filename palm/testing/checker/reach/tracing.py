"""Records the code that handles messages, at any depth, except in the frameworks through which servers do their I/O."""

from __future__ import annotations

import ast
import sys
from collections import ChainMap, defaultdict
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from inspect import getattr_static
from types import CodeType, FrameType
from typing import Any

from palm.sim.user_code.origin import current_message, is_importing
from palm.sim.user_code.patching.references import attributes_of, instances_of
from palm.sim.user_code.user_files import is_library
from palm.testing.checker.reach.referents import MISSING, Callee, Choice, callee_of, choices_in, is_traced
from palm.testing.checker.reach.source import Definition, as_call, definitions_of, dotted_name, nodes_in

_CONSTANT_TYPES = (type(None), bool, int, float, str, bytes)


@dataclass(slots=True)
class Visits:
    """The coverage of one function that has been called.

    Attributes:
        offsets: The instructions that have run.
        callees: The known targets of the dotted names that it calls.
        choices: The functions that it refers to without calling them by name, and the expressions that do so.
        callers: The code and offset of each call of it. Only libraries have this.
        values: The values of its parameters and of the attributes of `self` that its conditions use, with MISSING for
            those that are not constants. Only libraries have this.
        classes: The classes of those attributes.
    """

    offsets: set[int] = field(default_factory=set)
    callees: set[tuple[str, Callee]] = field(default_factory=set)
    choices: set[tuple[ast.expr, Choice]] = field(default_factory=set)
    callers: set[tuple[CodeType, int]] = field(default_factory=set)
    values: set[tuple[str, Any]] = field(default_factory=set)
    classes: set[tuple[str, type]] = field(default_factory=set)

    def add(self, other: Visits) -> bool:
        """Add the visits of another run, and return whether any of them is new."""
        pairs = [(getattr(self, name), getattr(other, name)) for name in self.__slots__]
        is_new = any(not theirs <= ours for ours, theirs in pairs)
        for ours, theirs in pairs:
            ours.update(theirs)
        return is_new


Executed = dict[CodeType, Visits]


@contextmanager
def tracing(executed: Executed, known: Container[CodeType] = ()) -> Iterator[None]:
    """Record the code that handles messages during the `with` block. Looking up names is slow, so that is skipped for
    the `known` functions.
    """
    looked_up: dict[CodeType, set[int]] = defaultdict(set)
    """For each function, the exits at which its names have been looked up. Each exit may have other variables."""

    def on_call(frame: FrameType, event: str, argument: object) -> Any:
        file = frame.f_globals.get("__file__") or "<none>"  # reading `f_code` calls the audit hooks
        if not _is_traced(file):
            return None
        code = frame.f_code
        if code not in executed and (current_message() is None or is_importing()):
            return None
        visits = executed.get(code) or executed.setdefault(code, Visits())
        if is_library(file) and frame.f_back is not None:
            visits.callers.add((frame.f_back.f_code, frame.f_back.f_lasti))
            _note_values(visits, code, frame.f_locals)

        def on_instruction(frame: FrameType, event: str, argument: object) -> Any:
            if event == "opcode":
                visits.offsets.add(frame.f_lasti)
            elif event == "return" and code not in known and frame.f_lasti not in looked_up[code]:
                looked_up[code].add(frame.f_lasti)
                _note_referents(visits, code, ChainMap(dict(frame.f_locals), frame.f_globals, frame.f_builtins))
            return on_instruction

        frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = on_instruction, False, True
        return on_instruction

    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if a frame has asked beforehand
    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(previous)


_is_traced = cache(is_traced)


def _note_referents(visits: Visits, code: CodeType, variables: Mapping[str, Any]) -> None:
    for definition in definitions_of(code):
        callees = ((name, callee_of(name, variables)) for name in _called_names(definition))
        visits.callees.update((name, callee) for name, callee in callees if callee)
        visits.choices.update(choices_in(definition, variables))


def _note_values(visits: Visits, code: CodeType, variables: Mapping[str, Any]) -> None:
    for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]:
        visits.values.add((name, as_constant(variables.get(name, MISSING))))
    for attribute in _tested_attributes(code) if "self" in variables else ():
        own = getattr_static(variables["self"], attribute, MISSING)
        kind: type = type(variables["self"])
        is_decisive = as_constant(own) is not MISSING or (own is not MISSING and "isinstance" in code.co_names)
        others = _attributes_of_instances(kind).get(attribute, ()) if is_decisive else ()
        for constant, value_class in ((as_constant(own), type(own)), *others):
            visits.values.add((f"self.{attribute}", constant))
            visits.classes.add((f"self.{attribute}", value_class))


def as_constant(value: Any) -> Any:
    """Return a value if it is immutable, and otherwise MISSING."""
    return value if type(value) in _CONSTANT_TYPES else MISSING


@cache
def _attributes_of_instances(kind: type) -> dict[str, set[tuple[Any, type]]]:
    """Return the attributes' constants and classes in all objects of a class, because a call may choose any of them."""
    values = defaultdict(set)
    for instance in instances_of(kind):
        for value, _, _, name in attributes_of(instance):
            attribute = getattr(name, "__name__", name)  # the key of a slot is its descriptor
            values[attribute].add((as_constant(value), type(value)))
    return values


@cache
def _called_names(definition: Definition) -> set[str]:
    return {dotted_name(call.func) for node in nodes_in(definition) if (call := as_call(node))} - {""}


@cache
def _tested_attributes(code: CodeType) -> set[str]:
    nodes = [node for definition in definitions_of(code) for node in nodes_in(definition)]
    tested = [part for node in nodes if isinstance(node, ast.If | ast.IfExp) for part in ast.walk(node.test)]
    return {one.attr for one in tested if isinstance(one, ast.Attribute) and dotted_name(one.value) == "self"}
