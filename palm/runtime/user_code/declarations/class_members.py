"""Copies a method that already belongs to a class, so that a subclass can decorate it without changing that class."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import update_wrapper
from inspect import CO_OPTIMIZED
from itertools import takewhile
from traceback import walk_stack
from types import FunctionType
from typing import Any, TypeVar, cast
from weakref import WeakSet

F = TypeVar("F", bound=Callable[..., Any])

_MEMBERS: WeakSet[FunctionType] = WeakSet()
"""The methods of server classes and their mixins, including those that were defined outside a class's body."""


def record_members(server_class: type) -> None:
    """Remember that the methods of this class and of its bases belong to a class."""
    for base in server_class.__mro__:
        for member in vars(base).values():
            function = member.__func__ if type(member) in (staticmethod, classmethod) else member
            if type(function) is FunctionType:
                _MEMBERS.add(function)


def copy_if_member(method: F) -> F:
    """Return a copy of a finished class's method if another class is being defined, and otherwise `method` itself.

    Outside a class's body, the caller may discard the result and expect the method to have the options.
    """
    if isinstance(method, staticmethod | classmethod):
        inner = copy_if_member(method.__func__)
        return method if inner is method.__func__ else cast(F, type(method)(inner))
    if isinstance(method, FunctionType) and (unfinished := _classes_being_defined()):
        scope = method.__qualname__.rpartition(".")[0]
        is_from_finished_class = scope and not scope.endswith("<locals>") and scope not in unfinished
        if method in _MEMBERS or is_from_finished_class:  # `_MEMBERS` lacks the methods of a plain mixin
            return cast(F, _copy(method))
    return method


def _classes_being_defined() -> set[str]:
    """Return the qualified names of the classes whose bodies are running, up to the nearest import."""
    stack = (frame.f_code for frame, _ in walk_stack(sys._getframe()))
    codes = takewhile(lambda code: code.co_name != "<module>", stack)
    return {code.co_qualname for code in codes if not code.co_flags & CO_OPTIMIZED}  # only functions are optimized


def _copy(function: FunctionType) -> FunctionType:
    copy = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    update_wrapper(copy, function)
    copy.__dict__ = dict(vars(function))  # without a `__wrapped__` that leads to the original
    return copy
