"""A shortcut for the values that a map-reduce collects, such as `tuple[list[Customer], list[Order]]`.

Each such value is copied through JSON several times. The general codec checks every encoding by decoding it, and walks
the whole value in Python if a dataclass has a default. For the types here, one encoding and one decoding in C give the
same bytes and the same copy, if that copy equals the value. Anything else is left to the general codec.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import MISSING, fields, is_dataclass
from functools import partial
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import msgspec

from palm.payloads.flat_types import flat_type
from palm.payloads.pydantic.codec import wants_pydantic
from palm.payloads.values import ValueCodec, check_finite, nested_hints, time_class

_write = msgspec.json.Encoder().encode

_Check = Callable[[Any], bool]


class CollectedValues:
    """Copies and decodes the values of one hint, for which `is_collectable` is true. `codec` is its general codec."""

    def __init__(self, hint: Any, codec: ValueCodec) -> None:
        self._codec = codec
        self._read = msgspec.json.Decoder(hint, dec_hook=_read_simulated_time).decode
        self._is_complete = _completeness_check(hint)
        self._has_optional_floats = any(_is_optional(part) and float in get_args(part) for part in nested_hints(hint))

    def round_trip(self, value: Any) -> tuple[Any, bytes] | None:
        """Return a copy of the value and its encoding, or None if it needs the general codec."""
        try:
            encoded = _write(value)
            copy = self._read(encoded)
            if copy != value:
                return None
            if self._has_optional_floats and b"null" in encoded:  # a class need not compare a field that has NaN
                check_finite(value)
        except Exception:  # encoding or comparing an arbitrary value may raise anything; the general codec says why
            return None
        if self._is_complete is None or self._is_complete(copy):
            return copy, encoded
        return None

    def decode(self, encoded: bytes) -> Any:
        """Decode a value that a worker has encoded. During a deploy, its classes may have had other fields."""
        try:
            value = self._read(encoded)
        except msgspec.DecodeError:
            return self._codec.decode(encoded)
        if self._is_complete is None or self._is_complete(value):
            return value
        return self._codec.decode(encoded)


def is_collectable(hint: Any, outer_classes: tuple[type, ...] = ()) -> bool:
    """Whether the hint has only flat types, in lists, tuples, dicts and dataclasses that do not contain themselves."""
    if hint is NoneType or flat_type(hint) is not None:
        return True
    if _is_optional(hint) or get_origin(hint) in (list, tuple, dict):
        members = [member for member in get_args(hint) if member is not ...]
        return bool(members) and all(is_collectable(member, outer_classes) for member in members)
    if not (isinstance(hint, type) and is_dataclass(hint)) or hint in outer_classes or wants_pydantic(hint):
        return False
    field_hints = _field_hints(hint)
    if any(name.startswith("_") for name in field_hints):
        return False
    for field in fields(hint):
        # JSON rounds a UTC offset with seconds, and comparing the copy would not show that.
        if not field.compare and any(map(time_class, nested_hints(field_hints[field.name]))):
            return False
    return all(is_collectable(member, (*outer_classes, hint)) for member in field_hints.values())


def _completeness_check(hint: Any) -> _Check | None:
    """Return a test of whether each dataclass in a decoded value has all its fields, or None if that is always so.

    msgspec leaves the default of a missing field on the class, where neither its encoder nor `vars` finds it.
    """
    if is_dataclass(hint):
        return _dataclass_check(hint)
    members = get_args(hint)
    checks = [_completeness_check(member) for member in members]
    check = next(filter(None, checks), None)
    if check is None:
        return None
    if _is_optional(hint):
        return lambda value: value is None or check(value)
    if get_origin(hint) is dict:
        return lambda value: all(map(check, value.values()))
    if get_origin(hint) is list or members[-1] is ...:
        return lambda value: all(map(check, value))
    return partial(_are_items_complete, checks)


def _dataclass_check(cls: Any) -> _Check | None:
    field_hints = _field_hints(cls)
    field_checks = {}
    for name, hint in field_hints.items():
        if (check := _completeness_check(hint)) is not None:
            field_checks[name] = check
    has_class_defaults = "__slots__" not in vars(cls) and any(field.default is not MISSING for field in fields(cls))
    if not has_class_defaults and not field_checks:
        return None

    def is_complete(record: Any) -> bool:
        if has_class_defaults and not vars(record).keys() >= field_hints.keys():
            return False
        return not field_checks or all(check(getattr(record, name)) for name, check in field_checks.items())

    return is_complete


def _are_items_complete(checks: list[_Check | None], items: tuple[Any, ...]) -> bool:
    return all(check is None or check(item) for check, item in zip(checks, items, strict=True))


def _read_simulated_time(cls: type, text: Any) -> Any:
    """Decode the simulator's `date` or `datetime`, the only flat types that msgspec does not know."""
    return msgspec.convert(text, time_class(cls))


def _is_optional(hint: Any) -> bool:
    members = get_args(hint)
    return get_origin(hint) in (Union, UnionType) and len(members) == 2 and NoneType in members


def _field_hints(cls: Any) -> dict[str, Any]:
    hints = get_type_hints(cls, include_extras=True)
    return {field.name: hints[field.name] for field in fields(cls)}
