"""Decides from a function's bytecode whether it is safe to run on the event loop instead of in a thread.

Measuring a function's past run times would not be a safe way to decide. A function that was fast ten thousand times may
block on a lock or a slow server the next time, and would then stall the instance's heartbeats. Any function that is not
obviously short therefore runs in a thread, which costs a few microseconds.
"""

from __future__ import annotations

import dis
import inspect
from dataclasses import MISSING
from types import CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Annotated, Any, Callable, Union, get_origin

from palm.payloads.values import nested_hints

_KNOWN = frozenset(dir(bytes)) | {"bytes", "str", "int", "float", "bool", "len", "ord", "encode"}
_DATA_MODULES = ("builtins", "types", "typing", "datetime", "decimal", "uuid", "pydantic.main")
_SHORT_WRAPPER = "_palm_short"


def is_short(function: Callable[..., Any]) -> bool:
    """Whether the function's code has no loop, and uses only methods of bytes and a few builtins."""
    if getattr(function, _SHORT_WRAPPER, None) is function:  # `functools.wraps` copies the attribute to other wrappers
        return True
    owner = getattr(function, "__self__", None)
    code = getattr(function, "__code__", None)
    if not isinstance(code, CodeType) or code.co_freevars or code.co_argcount != (1 if owner is None else 2):
        return False  # closure variables and defaults could be anything
    names = set(code.co_names)
    own = {*getattr(function, "__globals__", ()), *dir(owner)}
    return (
        names <= _KNOWN
        and names.isdisjoint(own)  # the user may have shadowed `len` or `find`
        and not any(isinstance(constant, CodeType) for constant in code.co_consts)
        and not any("BACKWARD" in step.opname for step in dis.get_instructions(code))
    )


def keep_short(wrapper: Callable[..., Any], function: Callable[..., Any], hints: list[Any]) -> None:
    """Let the wrapper that decodes and encodes for a short function count as short, if its types are only data."""
    if is_short(function) and _is_only_data(hints):
        setattr(wrapper, _SHORT_WRAPPER, wrapper)


def _is_only_data(hints: list[Any]) -> bool:
    """Whether values of these types can be created, compared and encoded without running any code of the user."""
    seen = set()
    for hint in hints:  # the list grows
        for part in nested_hints(hint, into_records=True):
            kind = get_origin(part) or part
            if kind in (None, ..., Union) or kind in seen:
                continue
            if kind is Annotated or not isinstance(kind, type) or _has_own_code(kind):
                return False
            seen.add(kind)
            hints += [field.rebuild_annotation() for field in getattr(kind, "model_fields", {}).values()]
    return True


def _has_own_code(kind: type) -> bool:
    fields = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", {})
    if any(field.default_factory not in (None, MISSING, list, dict, set) for field in fields.values()):
        return True
    bases = [base for base in kind.__mro__ if base.__module__ not in _DATA_MODULES]
    if not bases:
        return False
    members = [member for base in bases for name, member in vars(base).items() if name != "__signature__"]
    return not fields or bool(getattr(kind, "model_config", None)) or any(map(_is_written_by_hand, members))


def _is_written_by_hand(member: Any) -> bool:
    if isinstance(member, FunctionType):  # `dataclass` compiles the methods that it adds inside this function
        return not inspect.unwrap(member).__code__.co_qualname.startswith("__create_fn__")
    return hasattr(member, "__get__") and not isinstance(member, GetSetDescriptorType | MemberDescriptorType)
