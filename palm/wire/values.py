"""The interface of payload codecs, and a check for floats that JSON cannot represent."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, is_dataclass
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
