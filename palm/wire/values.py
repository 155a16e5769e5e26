"""Defines the interface of payload codecs. Also provides checks that detect values that would not survive a round trip
through JSON.
"""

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


def nested_hints(hint: Any) -> Iterator[Any]:
    """Yield all types and annotations that are nested in a type hint, including the hints of dataclass and Struct
    fields.
    """
    pending, seen = [hint], set[int]()
    while pending:
        item = pending.pop()
        if id(item) in seen:
            continue
        seen.add(id(item))
        yield item
        pending += [*get_args(item), *getattr(item, "__metadata__", ())]
        if isinstance(item, type) and (is_dataclass(item) or hasattr(item, "__struct_fields__")):
            pending += get_type_hints(item, include_extras=True).values()


def check_finite(value: Any, to_encodable: Callable[[Any], Any] | None = None) -> None:
    """Raise ValueError if the value contains NaN or infinity, which JSON encoders would silently write as null.

    `to_encodable` is a callback that converts an object that msgspec cannot encode into an object that msgspec can
    encode.
    """
    try:
        # Fast path: MessagePack preserves these floats, and encoding it is ten times as fast as a walk in Python.
        if not _NON_FINITE_FLOAT.search(msgspec.msgpack.encode(value, enc_hook=to_encodable)):
            return
    except (TypeError, ValueError, OverflowError):
        pass  # integers over 64 bits, which JSON allows
    description = _first_non_finite(msgspec.to_builtins(value, str_keys=True, enc_hook=to_encodable))
    if description:
        raise ValueError(f"JSON cannot represent {description}")


_NON_FINITE_FLOAT = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""Matches the bytes with which MessagePack begins the encoding of NaN or infinity. The byte pattern can also occur
inside other data, so a match does not prove that the value contains NaN or infinity.
"""


def _first_non_finite(value: Any) -> str:
    pending = [("$", value)]
    while pending:
        path, item = pending.pop()
        if isinstance(item, float) and not math.isfinite(item):
            return f"{item}" if path == "$" else f"{item}, which is at {path}"
        if isinstance(item, dict):
            pending += [(f"{path}.{key}", child) for key, child in reversed(item.items())]
        elif isinstance(item, list | tuple):
            pending += [(f"{path}[{index}]", child) for index, child in reversed(list(enumerate(item)))]
    return ""
