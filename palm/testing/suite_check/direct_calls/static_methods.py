"""Finds the servers' static and class methods that are running, so that the report lists them as not checked.

A test usually looks such a method up on the class. To record the call, a hook would have to change the class, which the
simulator may serve too. So they are only found on the stack of a write.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import Iterator, Sequence
from functools import cache
from types import CodeType

from palm.runtime.user_code.declarations.functions import default_function_names
from palm.runtime.user_code.declarations.options import DEFAULT_OPTIONS, options_of
from palm.runtime.user_code.declarations.signatures import default_name
from palm.runtime.user_code.envelope import CURRENT
from palm.sim.libraries.wrappers import loaded_class
from palm.testing.suite_check.direct_calls.delivery import Delivery
from palm.testing.suite_check.recording.requests import Request

_PROBLEM = "it is a static or class method, so call it through the fixture `sim`"


def running_calls(recorded: Sequence[Delivery]) -> Iterator[Request]:
    """Yield the calls on this thread's stack, except for the helpers of a `recorded` call, whose check covers them."""
    base = loaded_class("palm.server.servers", "RegisteredServer")
    if base is None or CURRENT.get() is not None:
        return
    methods: dict[CodeType, tuple[type, Delivery]] = {}
    for kind in _subclasses(base):
        for code, delivery in _methods_of(kind).items():
            methods.setdefault(code, (kind, delivery))
    callers = [type(delivery.server) for delivery in recorded]
    codes = [frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())] if methods else []
    for kind, delivery in filter(None, map(methods.get, reversed(codes))):
        if not delivery.may_be_helper or not any(issubclass(caller, kind) for caller in callers):
            yield Request("POST", delivery.name, None, {}, False, delivery=delivery, problem=_PROBLEM)
        callers.append(kind)


def _subclasses(base: type) -> Iterator[type]:
    kind: type
    for kind in type.__subclasses__(base):
        yield kind
        yield from _subclasses(kind)


@cache
def _methods_of(kind: type) -> dict[CodeType, Delivery]:
    methods = {}
    for name in dir(kind):
        member = inspect.getattr_static(kind, name, None)
        if not isinstance(member, staticmethod | classmethod):
            continue
        function = member.__func__
        code = getattr(inspect.unwrap(function), "__code__", None)
        may_be_helper = options_of(function) is DEFAULT_OPTIONS
        if code is not None and (not may_be_helper or name in default_function_names(kind)):
            route = f"{default_name(kind.__name__)}.{name}"
            methods[code] = Delivery(route, function, (), {}, is_redelivered=True, may_be_helper=may_be_helper)
    return methods
