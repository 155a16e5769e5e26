"""Converts the pairs of a map-reduce between Python objects and the entries of a table.

An entry's value is the whole pair, such as `["word",12]`, because that is the result that the caller gets. A client
therefore handles the tables like those of any other reduction.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from math import isfinite
from types import GeneratorType, GenericAlias
from typing import Any, get_args

import msgspec

from palm.core.reduction.keys import EncodedKey, Key, encoding_and_identity
from palm.payloads.keys import encode_key
from palm.payloads.marks import BASE64
from palm.payloads.pair_field import BadPair, PairField

ENTRY_BYTES = 24
"""The size of a table's entry without its key and value."""

_USUAL_ITERABLES = list, GeneratorType
_PAIR_CLASSES = tuple, list
_DICT_ITEMS: Any = type({}.items())
_DICT_VIEWS: Any = type({}.keys()), type({}.values())
_JSON = msgspec.json.Encoder()
_RAW_PAIR = msgspec.json.Decoder(tuple[msgspec.Raw, msgspec.Raw])


class PairCodec:
    """The codec for one function's pairs. Raises TypeError if JSON cannot represent a hint.

    In a worker's dict, a key of a plain type stands for itself, and any other key is a `Key` of
    `palm.core.reduction.keys`. Such a key need not be hashable, and is equal to the same keys in every process.
    """

    def __init__(self, key_hint: Any, value_hint: Any, *, is_pickled: bool) -> None:
        self.key = PairField("key", key_hint, is_pickled=is_pickled)
        self.value = PairField("value", value_hint, is_pickled=is_pickled)
        self._is_pickled = is_pickled
        self._has_plain_keys = bool(self.key.scalars) and float not in self.key.scalars  # 0.0 equals -0.0
        self._has_plain_values = bool(self.value.scalars)
        self._number_bytes = _number_bytes(value_hint) if self.value.scalars else 0
        self._scalars = self.key.scalars | self.value.scalars
        # In a text that has both, the strings that need a mark cannot be told from the others.
        self.is_plain = self._has_plain_keys and self._has_plain_values and not {bytes, str} <= self._scalars
        self.decode: Callable[[bytes], tuple[Any, Any]] = self._decode_any
        """Returns the key and the value of an encoded pair. The key can only be encoded again, and not compared."""
        if self.is_plain:
            self.decode = msgspec.json.Decoder(GenericAlias(tuple, (key_hint, value_hint))).decode

    # -- from `map` ---------------------------------------------------------------------------------------------------

    def read(self, pairs: Any) -> tuple[list[Any], list[Any], int, int]:
        """Return the keys and values that `map` has produced, `size_of` the keys, and a bound on what the values add to
        that. No mutable value is shared with the caller or with another pair. Raises BadPair for an invalid pair.

        A `map` that gets one row of a file usually has one pair, so the cost of each call matters here.
        """
        if type(pairs) not in _USUAL_ITERABLES:
            pairs = _as_iterable(pairs)
        keys: list[Any] = []
        values: list[Any] = []
        size_bytes, has_plain_keys, has_plain_values = 0, self._has_plain_keys, self._has_plain_values
        key_hint, value_hint, source = self.key.hint, self.value.hint, type(pairs)
        are_scalars = has_plain_keys and has_plain_values
        if source is _DICT_ITEMS and are_scalars:
            key_view, value_view = pairs.mapping.keys(), pairs.mapping.values()
            # A subclass of dict may have its own methods, which list the keys and the values in different orders.
            if (type(key_view), type(value_view)) == _DICT_VIEWS:
                keys, values, pairs, are_scalars = list(key_view), list(value_view), (), False
        for pair in pairs:
            if not isinstance(pair, _PAIR_CLASSES) or len(pair) != 2:
                raise BadPair(f"produced {type(pair).__name__} where a (key, value) pair is needed")
            key, value = pair
            if type(key) is not key_hint or type(value) is not value_hint:
                are_scalars = False
            if not has_plain_values:  # copy it now, because a generator may change the value when it continues
                value, encoded = self.value.round_trip(value)
                size_bytes += len(encoded)
            keys.append(key if has_plain_keys else self._key_for(key))
            values.append(value)
        if are_scalars and (value_hint is not float or all(map(isfinite, values))):
            try:  # measuring them also shows that they can be encoded
                return keys, values, self.size_of(keys), self._size_of_plain(values)
            except ValueError:
                pass
        was_yielded = source not in (list, tuple, _DICT_ITEMS)
        if has_plain_keys:
            keys = self.key.to_plain(keys, was_yielded=was_yielded)
        if has_plain_values:
            values = self.value.to_plain(values, was_yielded=was_yielded)
            size_bytes = self._size_of_plain(values)
        return keys, values, self.size_of(keys), size_bytes

    def _size_of_plain(self, values: list[Any]) -> int:
        # `size_of` covers a number's digit and its comma, so small counts never fill a table.
        return len(_JSON.encode(values)) - (2 * len(values) if self._number_bytes else 0)

    def _key_for(self, key: Any) -> Any:
        copy, encoded = self.key.round_trip(key)
        return copy if type(copy) in (bytes, str) else encode_key(lambda _: encoded, copy)

    def size_of(self, keys: list[Any]) -> int:
        """Return the size of the entries with these keys, each of which is stored twice. Only numeric values count."""
        if self.key.hint is bytes and self._has_plain_keys:
            key_bytes = len(b"".join(keys)) * 7 // 3  # once in base64
        elif self._has_plain_keys:
            key_bytes = 2 * len(_JSON.encode(keys))
        else:
            key_bytes = sum(2 * len(self._encode_key(key)) + len(_forms_of(key)[1]) for key in keys)
        return key_bytes + (ENTRY_BYTES + self._number_bytes) * len(keys)

    # -- tables -------------------------------------------------------------------------------------------------------

    def table_keys(self, keys: list[Any]) -> tuple[list[bytes], list[str]]:
        """Return the encodings and the identities of these keys. Plain keys are equal if their encodings are."""
        if not self._has_plain_keys:
            forms = list(map(_forms_of, keys))
            return [encoded for encoded, _ in forms], [identity for _, identity in forms]
        if self.key.hint is str:
            keys = list(map(str.encode, keys))
        elif self.key.hint is not bytes:
            keys = _JSON.encode_lines(keys).split(b"\n")[:-1]
        return keys, [""] * len(keys)

    def has_plain(self, values: list[Any]) -> bool:
        return self.is_plain and self.value.is_plain(values)

    def encode_plain(self, keys: list[Any], values: list[Any]) -> list[bytes]:
        """Encode all pairs at once. Unless `has_plain` is true for the values, they must go through `encode`."""
        lines = _JSON.encode_lines(zip(keys, values, strict=True))
        if bytes in self._scalars:
            lines = lines.replace(b'",', b'"%b,' % BASE64)
        if bytes in self._scalars and (self.key.hint is not bytes or bytes in self.value.scalars):
            lines = lines.replace(b'"]', b'"%b]' % BASE64)
        return lines.splitlines()

    def encode(self, key: Any, value: Any) -> bytes:
        """Encode one pair. Raises BadPair if that would change the value."""
        encoded_key, (copy, encoded) = self._encode_key(key), self.value.round_trip(value)
        if self._is_pickled:
            return pickle.dumps((pickle.loads(encoded_key), copy))
        return b"[%b,%b]" % (encoded_key, encoded)

    def has_other_key_type(self, pair: bytes) -> bool:
        """Whether the key hint is plain, and an encoded pair has a key of another type. Decoding alone cannot tell,
        because it converts between a string and bytes in base64.
        """
        if not self._has_plain_keys:
            return False
        try:
            encoded = pair[1 : _end_of_key(pair)].replace(b'""' + BASE64, b'""')  # the codec does not mark empty bytes
            return self.key.codec.encode(self.key.codec.decode(encoded)) != encoded
        except (ValueError, msgspec.MsgspecError):
            return True

    def _encode_key(self, key: Any) -> bytes:
        return key.encoded if type(key) is EncodedKey else self.key.codec.encode(key)

    def _decode_any(self, pair: bytes) -> tuple[EncodedKey, Any]:
        if self._is_pickled:
            key, value = self.value.codec.decode(pair)
            return EncodedKey(pickle.dumps(key), ""), value
        comma = _end_of_key(pair)
        return EncodedKey(pair[1:comma], ""), self.value.codec.decode(pair[comma + 1 : -1])


def _as_iterable(pairs: Any) -> Any:
    if isinstance(pairs, Mapping):
        return pairs.items()
    if pairs is not None and not hasattr(pairs, "__iter__"):
        raise BadPair(f"returned {type(pairs).__name__}, but must return or yield (key, value) pairs")
    return () if pairs is None else pairs


def _end_of_key(pair: bytes) -> int:
    return pair.index(b",", 1 + len(_RAW_PAIR.decode(pair)[0]))  # the key may be followed by a mark


def _forms_of(key: Key) -> tuple[bytes, str]:
    """Give even bytes an identity, so that either all of a worker's keys have one, or none."""
    return encoding_and_identity(EncodedKey(key, repr(key)) if type(key) is bytes else key)


def _number_bytes(hint: Any) -> int:
    """Return the usual limit for the encoding of a number or a tuple of numbers, or 0 for another plain type."""
    if sizes := list(map(_number_bytes, get_args(hint))):
        return sum(sizes) if all(sizes) else 0
    return {bool: 6, int: 12, float: 25}.get(hint, 0)
