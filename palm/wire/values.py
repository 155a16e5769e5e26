"""The interface of payload codecs, and checks for values that JSON would change."""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, is_dataclass
from functools import lru_cache
from typing import Any, get_args, get_type_hints

import msgspec


class BadPayload(ValueError):
    """A payload cannot be decoded as the expected type. The exception's message says where in the payload decoding
    failed.
    """


@dataclass(frozen=True, slots=True)
class ValueCodec:
    """A pair of functions that convert between Python values and payload bytes.

    `kind` is the name of the format, for use in error messages. `encode` raises TypeError or ValueError for an invalid
    value.
    """

    kind: str
    decode: Callable[[bytes], Any]
    encode: Callable[[Any], bytes]


def mentioned(hint: Any) -> Iterator[Any]:
    """Yield all types and annotations that are nested in a type hint, including the hints of dataclass and Struct
    fields.
    """
    waiting, seen = [hint], set[int]()
    while waiting:
        one = waiting.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        yield one
        waiting += [*get_args(one), *getattr(one, "__metadata__", ())]
        if isinstance(one, type) and (is_dataclass(one) or hasattr(one, "__struct_fields__")):
            waiting += get_type_hints(one, include_extras=True).values()


def check_subclasses(sent: Any, got: Any, path: str = "$") -> None:
    """Raise TypeError if an instance of a subclass, anywhere in `sent`, has lost fields in the decoded copy `got`."""
    kind: Any = type(sent)
    base: Any = type(got)
    if isinstance(sent, list | tuple | deque) and isinstance(got, list | tuple | deque):
        for index, (one, other) in enumerate(zip(sent, got, strict=False)):
            check_subclasses(one, other, f"{path}[{index}]")
    elif isinstance(sent, dict) and isinstance(got, dict):
        for key, one in sent.items():
            check_subclasses(one, got.get(key), f"{path}.{key}")
    elif isinstance(sent, set | frozenset) and isinstance(got, set | frozenset):
        for one in sent - got:
            check_subclasses(one, next(iter(got - sent), None), f"{path}[*]")
    elif issubclass(kind, base) and (names := _field_names(kind)):
        kept = {*_field_names(base), *(getattr(got, "__pydantic_extra__", None) or ())}
        if lost := [name for name in names if name not in kept]:
            raise TypeError(
                f"the {kind.__name__} at {path} would arrive as its base class {base.__name__}, without "
                f"{', '.join(map(repr, lost))}: name {kind.__name__} in the type hint, or convert the value to "
                f"{base.__name__}"
            )
        for name in names:
            check_subclasses(getattr(sent, name, None), getattr(got, name, None), f"{path}.{name}")


@lru_cache(maxsize=256)
def _field_names(kind: Any) -> list[str]:
    """Return the field names of a dataclass, Struct or pydantic model, or an empty list for any other class.

    Fields that a model excludes, or deliberately writes in full with `SerializeAsAny`, are left out.
    """
    if declared := getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None):
        return [
            name
            for name, field in declared.items()
            if not field.exclude
            and all(type(one).__name__ != "SerializeAsAny" for one in (*field.metadata, *mentioned(field.annotation)))
        ]
    return [one.name for one in fields(kind)] if is_dataclass(kind) else list(getattr(kind, "__struct_fields__", ()))


def check_finite(value: Any, plain: Callable[[Any], Any] | None = None) -> None:
    """Raise ValueError if the value contains NaN or infinity, which JSON encoders would silently write as null.

    `plain` is a callback that converts objects that msgspec does not support into ones that it does.
    """
    try:
        # Fast path: MessagePack preserves these floats, and encoding it is ten times as fast as a walk in Python.
        if not _NON_FINITE_FLOAT.search(msgspec.msgpack.encode(value, enc_hook=plain)):
            return
    except (TypeError, ValueError, OverflowError):
        pass  # integers over 64 bits, which JSON allows
    where = _first_non_finite(msgspec.to_builtins(value, str_keys=True, enc_hook=plain))
    if where:
        raise ValueError(f"JSON cannot represent {where}")


_NON_FINITE_FLOAT = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""Matches the bytes with which MessagePack begins the encoding of NaN or infinity. The byte pattern can also occur
inside other data, so a match does not prove that the value contains NaN or infinity.
"""


def _first_non_finite(value: Any) -> str:
    waiting = [("$", value)]
    while waiting:
        path, one = waiting.pop()
        if isinstance(one, float) and not math.isfinite(one):
            return f"{one}" if path == "$" else f"{one}, which is at {path}"
        if isinstance(one, dict):
            waiting += [(f"{path}.{key}", each) for key, each in reversed(one.items())]
        elif isinstance(one, list | tuple):
            waiting += [(f"{path}[{place}]", each) for place, each in reversed(list(enumerate(one)))]
    return ""
