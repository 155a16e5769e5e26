"""Copies, checks and encodes the keys or the values of a map-reduce (see `palm.payloads.pairs`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from math import isfinite
from typing import Any, get_args, get_origin

import msgspec

from palm.payloads import marks
from palm.payloads.codecs import PICKLE, json_codec_of
from palm.payloads.collected_values import CollectedValues, is_collectable
from palm.payloads.fixed_offsets import with_fixed_offsets
from palm.payloads.json_codec import encode_marked
from palm.payloads.values import ValueCodec

_SCALARS = (bytes, str, int, float, bool)


class BadPair(ValueError):
    """A key or value cannot be stored in a table. The text starts with a verb, to follow the function's name."""


class PairField:
    """One side of a map-reduce's pairs. `name` is "key" or "value", and a missing hint is `Any`.

    A *plain* type is a scalar or a tuple of plain types. Its values are immutable, and their encoding is exact, so a
    whole column of them can be checked and encoded in C.
    """

    def __init__(self, name: str, hint: Any, *, is_pickled: bool) -> None:
        self.hint = hint
        self.scalars = set() if is_pickled else _scalars_of(hint)
        """The types of which a plain type consists. The set is empty for any other type."""
        self.codec = PICKLE if is_pickled else _json_codec(hint)
        self.decode = self.codec.decode
        self._name = name
        self._shortcut = None
        if name == "value" and not is_pickled and not self.scalars and is_collectable(hint):
            self._shortcut = CollectedValues(hint, self.codec)
            self.decode = self._shortcut.decode

    def is_plain(self, column: Sequence[Any]) -> bool:
        """Whether the hint is plain, and all values have exactly its types and can be encoded."""
        return bool(self.scalars) and _has_type(column, self.hint)

    def round_trip(self, value: Any) -> tuple[Any, bytes]:
        """Return a copy of the value as another worker would decode it, and its encoding. Raises BadPair unless the
        copy equals the value.
        """
        if self._shortcut is not None and (copy_and_encoding := self._shortcut.round_trip(value)):
            return copy_and_encoding
        try:
            encoded = self.codec.encode(value)
            copy = self.codec.decode(encoded)
            is_unchanged = self.codec is PICKLE or _are_equal(copy, value)
            if not is_unchanged:  # it may have a time in the hour that repeats when daylight saving ends
                is_unchanged = _are_equal(copy, with_fixed_offsets(value))
        except Exception as error:  # encoding or comparing an arbitrary value may raise anything
            raise BadPair(f"returned a {self._name} that is not {self.codec.kind}: {error}") from error
        if not is_unchanged:
            raise BadPair(
                f"returned a {self._name} of type {type(value).__name__} that encoding as {self.codec.kind} would "
                "change: give the exact types in the hint, or use codec='pickle'"
            )
        return copy, encoded

    def copy(self, value: Any) -> Any:
        """Return only the copy that `round_trip` makes."""
        return self.round_trip(value)[0]

    def to_plain(self, column: list[Any], *, was_yielded: bool) -> list[Any]:
        """Return the values with exactly the types of a plain hint. Raises BadPair for a value that would change, and
        for a yielded buffer, which the generator may have overwritten since.
        """
        if self.is_plain(column):
            return column
        copies = list(map(self.copy, column))
        if was_yielded:
            self._check_immutable(column)
        return copies

    def _check_immutable(self, column: list[Any]) -> None:
        try:
            hash(tuple(column))  # looks inside nested tuples
        except (TypeError, ValueError) as error:  # a bytearray, or a memoryview of one
            raise BadPair(f"yielded a mutable buffer in a {self._name}: convert it with bytes()") from error


def _json_codec(hint: Any) -> ValueCodec:
    return _UNTYPED if hint is Any else json_codec_of(hint, "state")


def _scalars_of(hint: Any) -> set[type]:
    """Return the scalar types in a plain hint, and an empty set for any other hint."""
    if get_origin(hint) is not tuple:
        return {hint} if hint in _SCALARS else set()
    scalars_by_item = [_scalars_of(item) for item in get_args(hint)]
    if not all(scalars_by_item):  # one item that is not plain decides for the tuple
        return set()
    return set().union(*scalars_by_item)


def _has_type(column: Sequence[Any], hint: Any) -> bool:
    """Whether all values have exactly the types of a plain hint, and can be encoded. A subclass does not count."""
    item_hints = getattr(hint, "__args__", ())  # `get_args` takes longer than checking a short column
    expected_type = tuple if item_hints else hint
    if not set(map(type, column)) <= {expected_type}:
        return False
    if item_hints and column:
        if set(map(len, column)) != {len(item_hints)}:
            return False
        item_columns = zip(*column, strict=True)
        return all(map(_has_type, item_columns, item_hints))
    if hint is bytes:
        return True
    if hint is float:  # JSON has no NaN or infinity
        return all(map(isfinite, column))
    try:
        msgspec.json.encode(column)
    except ValueError:  # a string with a lone surrogate, or an integer with thousands of digits
        return False
    return True


def _are_equal(copy: Any, value: Any) -> bool:
    """Compare like `==`, except that dataclasses without equality are compared by their fields."""
    if copy == value:
        return True
    if type(copy) is not type(value):
        return False
    if isinstance(value, list | tuple):
        return len(copy) == len(value) and all(map(_are_equal, copy, value))
    if isinstance(value, dict):
        return copy.keys() == value.keys() and all(_are_equal(copy[key], item) for key, item in value.items())
    if not is_dataclass(value):
        return False
    return all(_are_equal(getattr(copy, field.name), getattr(value, field.name)) for field in fields(value))


def _encode_untyped(value: Any) -> bytes:
    if type(value) is bytes:  # without a hint, only the mark tells the decoder that this is not a string
        return msgspec.json.encode(value) + marks.BASE64
    return encode_marked(value, "state")


def _decode_untyped(encoded: bytes) -> Any:
    return msgspec.json.decode(encoded, type=bytes if encoded.endswith(marks.BASE64) else Any)


_UNTYPED = ValueCodec("bytes or JSON without a type hint", _decode_untyped, _encode_untyped)
