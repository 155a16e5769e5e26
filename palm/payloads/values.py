"""Defines the interface of payload codecs. Also provides checks that detect values that would not survive a round trip
through JSON.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, is_dataclass
from functools import lru_cache
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

Role = Literal["value", "argument", "result", "key", "state"]
"""The purpose of a codec. An argument is validated by the server that receives it. A result may be read by callers
that do not have its type, and a client trusts its validation. Equal keys must have equal bytes. A state is read
back by the function that returned it.
"""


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
    decoder_for: Callable[[Sequence[bytes]], Callable[[bytes], Any]] | None = None
    """Returns a faster equivalent of `decode` for these payloads. That function may raise any exception."""
    json_hint: Any = field(default=None, compare=False)
    """The type hint of a JSON codec, or a dict with the hints of an `rpc` method's arguments."""


def nested_hints(hint: Any, *, into_classes: bool = True, into_records: bool = False) -> Iterator[Any]:
    """Yield all types and annotations that are nested in a type hint.

    `into_classes` includes the fields of dataclasses and Structs. `into_records` also includes those of TypedDicts,
    named tuples and attrs classes, and the types behind aliases.
    """
    pending, seen = [hint], dict[int, Any]()  # the values keep the ids in use
    while pending:
        item = pending.pop()
        if id(item) in seen:
            continue
        seen[id(item)] = item
        yield item
        pending += [*get_args(item), *getattr(item, "__metadata__", ())]
        kind = get_origin(item) or item
        if isinstance(item, type) and into_classes and (is_dataclass(item) or hasattr(item, "__struct_fields__")):
            pending += get_type_hints(item, include_extras=True).values()
        elif into_records and (is_typed_dict(kind) or hasattr(kind, "_fields") or hasattr(kind, "__attrs_attrs__")):
            pending += get_type_hints(kind, include_extras=True).values()
        elif into_records:
            pending += [getattr(item, name) for name in ("__supertype__", "__value__") if hasattr(item, name)]
            pending += [kind] if is_dataclass(kind) or hasattr(kind, "__struct_fields__") else []


def is_typed_dict(kind: Any) -> bool:
    """Whether this is a TypedDict from `typing` or from `typing_extensions`."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


@lru_cache(maxsize=256)
def time_class(kind: Any) -> Any:
    """Return the standard class, such as `datetime` or `timedelta`, that this class is or derives from, or None.

    Classes are recognized by their module, because the simulator replaces some of them with subclasses.
    """
    standard = [base for base in getattr(kind, "__mro__", ()) if base.__module__ == "datetime"]
    return next((base for base in reversed(standard) if base.__qualname__ == standard[0].__qualname__), None)


def exact_time(value: Any, where: str = "") -> str | None:
    """Return other text for a time or duration that its usual text would misrepresent, and None for any other value.

    RFC 3339 has no seconds in a UTC offset, and pydantic writes a duration in years, which only pydantic reads. Raises
    ValueError for a pandas value that JSON cannot hold.
    """
    kind = time_class(value.__class__)
    if kind is None:
        return None
    if value != value:
        raise ValueError(f"JSON has no NaT{where}: replace it with None")
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise ValueError(f'the {type(value).__name__}{where} would lose its nanoseconds: send its .floor("us")')
    if kind.__name__ == "timedelta" and abs(value.days) >= 365:
        return str(msgspec.to_builtins(kind(value.days, value.seconds, value.microseconds)))
    if kind.__name__ == "datetime" and (offset := value.utcoffset()) and offset.total_seconds() % 60:
        return f"{(value.replace(tzinfo=None) - offset).isoformat()}Z"
    return None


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
