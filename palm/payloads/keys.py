"""Converts the values that a reducer's `key` method returns into keys (see `palm.core.reduction.keys`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from dataclasses import fields, is_dataclass
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from enum import Enum
from typing import Any

import msgspec

from palm.core.reduction.keys import EncodedKey, Key, encoding_and_identity
from palm.payloads.json_codec import encode_json
from palm.payloads.pydantic.codec import is_model
from palm.payloads.values import time_class

_EXACT = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN)
_MAX_DIGITS = 1024
"""A stream refuses a longer key, so `Decimal("1E+999999")` need not become an integer."""
_PACKED = b"\xffpalm key\xff"
"""The prefix of a key that a Python child process returns. A worker in another language returns the bare bytes."""


def encode_key(encode: Callable[[Any], bytes], value: Any) -> Key:
    """Return the key for a value, which `encode` converts into bytes according to a type hint."""
    encoded = encode(value)
    if isinstance(value, str) and encoded == value.encode():
        return encoded.decode()
    try:
        return EncodedKey(encoded, _identity(value))
    except TypeError:
        return EncodedKey(encoded, f"{type(value).__qualname__} {encoded.hex()}")


def stream_identity(value: Any) -> bytes:
    """Return bytes that are the same for the equal keys of a stream, or b"" if equal keys have the same JSON.

    For a key that equals one with only integers as its numbers, as (1.0, "a") does, it is the JSON of that key. Any
    other identity begins with "=".
    """
    try:
        if _has_one_spelling(value):
            return b""
        if _has_one_spelling(whole := _with_integers(value)):
            return encode_json(whole)
        return b"=" + _identity(value).encode()
    except TypeError:
        return b""


def _has_one_spelling(value: Any) -> bool:
    if isinstance(value, tuple | list):
        return all(map(_has_one_spelling, value))
    kind: type = type(value)
    if (standard := time_class(kind)) is not None:
        return standard.__name__ != "datetime" or getattr(value, "tzinfo", None) is None
    return value is None or isinstance(value, str | bytes) or kind is int or kind.__module__ == "uuid"


def _with_integers(value: Any) -> Any:
    if isinstance(value, tuple | list):
        return list(map(_with_integers, value))
    if not isinstance(value, int | float | Decimal):
        return value
    number = Decimal(value)
    is_whole = number.is_finite() and number.adjusted() < _MAX_DIGITS and number == number.to_integral_value()
    return int(number) if is_whole else value


def _identity(value: Any) -> str:
    """Return a text that is the same for equal values in every process. Raises TypeError for an unknown class."""
    if isinstance(value, str):
        return str.__repr__(value)
    if isinstance(value, int | float | Decimal):
        return str(Decimal(value or 0).normalize(_EXACT))
    if isinstance(value, tuple | list):
        return f"{'tuple' if isinstance(value, tuple) else 'list'}({','.join(map(_identity, value))})"
    if isinstance(value, Set):
        return f"set({','.join(sorted(map(_identity, value)))})"
    if isinstance(value, Mapping):
        return f"dict({','.join(sorted(map(_identity, value.items())))})"
    if isinstance(value, bytes | bytearray):
        return repr(bytes(value))
    kind: Any = type(value)
    if value is None or kind.__module__ == "uuid":  # the runtime layer may not import that module
        return repr(value)
    if (standard := time_class(kind)) is not None:
        if standard.__name__ == "datetime" and value.utcoffset() is not None:
            return f"utc({value.replace(tzinfo=None) - standard.min - value.utcoffset()})"
        return f"{standard.__name__}({value})"
    return f"{kind.__qualname__}({_identity(_compared_fields(value))})"


def _compared_fields(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.name or value.value  # an empty `Flag` has no name
    if is_dataclass(value):
        return [getattr(value, field.name) for field in fields(value) if field.compare]
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if is_model(value):
        return dict(value)
    raise TypeError(f"cannot tell which values of {type(value).__name__} are equal")


def pack_key(key: Key) -> bytes:
    """Convert a key into a payload, so that a child process can return it."""
    return _PACKED + msgspec.msgpack.encode(encoding_and_identity(key))


def unpack_key(payload: bytes) -> Key:
    """Return the key in a payload that a child process has returned."""
    if not payload.startswith(_PACKED):
        return payload
    encoded, identity = msgspec.msgpack.decode(payload[len(_PACKED) :], type=tuple[bytes, str])
    return EncodedKey(encoded, identity) if identity else encoded
