"""JSON payloads for all types that msgspec supports, such as dataclasses, Structs, lists, numbers and dates.

Values are validated against their type hint when they are encoded, in the same way as when they are decoded. An invalid
value therefore causes an error in the function that produced it, and not in a later stage of the pipeline.
"""

from __future__ import annotations

import math
import os
import re
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any

import msgspec
import msgspec.inspect

from palm.wire.numpy_payloads import holds_array
from palm.wire.pydantic_payloads import encode_model, is_model
from palm.wire.values import BadPayload, ValueCodec, check_finite, nested_hints

_SCALARS = (bool, int, float, str)


def json_codec(hint: Any, name: str) -> ValueCodec:
    """Return the JSON codec for a type hint. Raises TypeError if the hint contains a type that JSON cannot
    represent.
    """
    try:
        decoder = msgspec.json.Decoder(hint, dec_hook=_read_date)
        unsupported = _unsupported_type(msgspec.inspect.type_info(hint))
    except TypeError as error:
        raise TypeError(f"msgspec cannot represent {name} in JSON: {error}") from error
    if unsupported is not None:
        raise TypeError(f"msgspec cannot represent {getattr(unsupported, '__name__', unsupported)} in JSON")
    has_defaults = any(_class_defaults(item) for item in nested_hints(hint) if isinstance(item, type))

    def decode(payload: bytes) -> Any:
        try:
            value = decoder.decode(payload)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise BadPayload(_describe_error(error)) from None
        if has_defaults:
            _set_defaults(value)
        return value

    def encode(value: Any) -> bytes:
        # Python treats True == 1 and 3.0 == 3, but JSON validation does not, so convert to the hinted type.
        if type(value) is bool and hint in (int, float):
            value = int(value)
        elif hint in (bool, int) and isinstance(value, int | float) and math.isfinite(value) and value == hint(value):
            value = hint(value)
        raw = encode_json(value)
        if hint is not Any and not (type(value) is hint and hint in _SCALARS):
            try:
                decoder.decode(raw)
            except msgspec.DecodeError as error:
                raise TypeError(_describe_error(error)) from None
        return raw

    return ValueCodec(name, decode, encode)


def encode_json(value: Any) -> bytes:
    """Encode a value as JSON. Raises TypeError for an unsupported type, and ValueError for NaN or infinity."""
    try:
        raw = _ENCODER.encode(value)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise TypeError(f"{type(value).__name__} cannot be encoded as JSON: {error}") from error
    if b"null" in raw:
        check_finite(value, _to_encodable_for_check)
    return raw


def _describe_error(error: Exception) -> str:
    """Return the text of a msgspec error without the value that it quotes for an enum, a literal or a tag."""
    return re.sub(r"(?s)^(Invalid (?:enum )?value) .*?( - at `[^`]*`(?: in `[^`]*`)?)?$", r"\1\2", str(error))


@lru_cache(maxsize=256)
def _field_names(kind: Any) -> tuple[str, ...]:
    """Return the field names of a dataclass, Struct or attrs class, and an empty tuple for any other class."""
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    return getattr(kind, "__struct_fields__", ()) or tuple(item.name for item in getattr(kind, "__attrs_attrs__", ()))


@lru_cache(maxsize=256)
def _class_defaults(kind: Any) -> dict[str, Any]:
    """Return the defaults that a dataclass keeps as class attributes."""
    declared = fields(kind) if is_dataclass(kind) else ()
    return {field.name: field.default for field in declared if getattr(kind, field.name, declared) is field.default}


def _set_defaults(value: Any) -> None:
    """Store the defaults of decoded dataclasses in the instances, as `__init__` does. msgspec leaves them on the class,
    where neither its own encoder nor `vars` finds them.
    """
    kind: Any = type(value)
    for name, default in _class_defaults(kind).items():
        vars(value).setdefault(name, default)
    if isinstance(value, list | tuple | set | frozenset | dict):
        children = value.values() if isinstance(value, dict) else value
    else:
        children = [getattr(value, name, None) for name in _field_names(kind)]
    for child in children:
        if type(child) not in _SCALARS:
            _set_defaults(child)


def _to_encodable(value: Any) -> Any:
    """Convert a value that msgspec cannot encode directly into one that it can.

    The supported values are instances of `int`, `float` and `str` subclasses, numpy scalars, arrays, tensors and
    pydantic models.
    """
    if is_model(value):
        return msgspec.Raw(encode_model(value))
    if isinstance(value, float | int):
        return float(value) if isinstance(value, float) else int(value)
    if isinstance(value, str):
        return str.__str__(value)  # `str(value)` may return the subclass again
    if (holds_array(value) or type(value).__module__.partition(".")[0] == "numpy") and hasattr(value, "tolist"):
        if getattr(getattr(value, "dtype", None), "str", "").endswith(("[ns]", "[ps]", "[fs]", "[as]")):
            raise TypeError(f"{value.dtype} would become a plain integer: convert it to microseconds")
        return value.tolist()
    if isinstance(value, os.PathLike):
        raise TypeError("a path is ambiguous, so send str(path) for its name, or path.read_bytes() for its content")
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


def _to_encodable_for_check(value: Any) -> Any:
    return None if is_model(value) else _to_encodable(value)  # a model was checked when it was encoded


_ENCODER = msgspec.json.Encoder(enc_hook=_to_encodable)


def _real_date_type(kind: Any) -> Any:
    """If `kind` is the simulator's replacement for the `date` or `datetime` class, return the real class. Return None
    for any other type.
    """
    return kind.__base__ if getattr(kind, "__module__", "") == "datetime" else None


def _read_date(kind: Any, value: Any) -> Any:
    return msgspec.convert(value, _real_date_type(kind))


def _unsupported_type(info: Any) -> Any:
    """Search the type described by `info` for a nested type that JSON cannot represent. Return that nested type, or
    None if there is none.
    """
    pending, seen = [info], set[int]()
    while pending:
        node = pending.pop()
        if isinstance(node, msgspec.inspect.CustomType):
            if _real_date_type(node.cls) is None:
                return node.cls
        elif isinstance(node, list | tuple):
            pending += node
        elif isinstance(node, msgspec.Struct) and id(node) not in seen:  # types may be recursive
            seen.add(id(node))
            pending += [getattr(node, name) for name in node.__struct_fields__]
    return None
