"""Converts the pairs of a map-reduce between Python objects and the entries of a table.

An entry's value is the whole pair, such as `["word",12]`, because that is the result that the caller gets. A client
therefore handles the tables like those of any other reduction.

There are two ways through this module. Keys and values of *plain* types (see `PairField`) are checked, measured and
encoded a whole list at a time, in C. Any other key or value goes through its codec, one at a time.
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

_MAX_NUMBER_BYTES = {bool: 6, int: 12, float: 25}
"""The usual limit on the JSON of a number, with its comma."""

_USUAL_ITERABLES = list, GeneratorType
_PAIR_CLASSES = tuple, list
_DICT_ITEMS: Any = type({}.items())
_DICT_VIEWS: tuple[type, type] = type({}.keys()), type({}.values())
_JSON = msgspec.json.Encoder()
_RAW_PAIR = msgspec.json.Decoder(tuple[msgspec.Raw, msgspec.Raw])

MappedPairs = tuple[list[Any], list[Any], int, int]
"""The keys, the values, `size_of` the keys, and a bound on the bytes that the values add to that. It is not a named
tuple, which would take as long to create as a pair takes to read.
"""


class PairCodec:
    """The codec for one function's pairs. Raises TypeError if JSON cannot represent a hint.

    In a worker's dict, a key of a plain type stands for itself, and any other key is a `Key` of
    `palm.core.reduction.keys`. Such a key need not be hashable, and is equal to the same keys in every process.
    """

    def __init__(self, key_hint: Any, value_hint: Any, *, is_pickled: bool) -> None:
        self.key = PairField("key", key_hint, is_pickled=is_pickled)
        self.value = PairField("value", value_hint, is_pickled=is_pickled)
        self._is_pickled = is_pickled
        # Plain keys are compared by their encodings, which differ for the equal floats 0.0 and -0.0.
        self._has_plain_keys = bool(self.key.scalars) and float not in self.key.scalars
        self._has_plain_values = bool(self.value.scalars)
        self._has_plain_sides = self._has_plain_keys and self._has_plain_values
        self._number_bytes = _number_bytes(value_hint) if self._has_plain_values else 0
        """The room that each entry reserves for a numeric value, which grows as it is combined."""
        self._scalars = self.key.scalars | self.value.scalars
        # Bytes need a mark in JSON. In a text that also has strings, the two cannot be told apart.
        self.is_plain = self._has_plain_sides and not {bytes, str} <= self._scalars
        """Whether many pairs can be encoded at once, by `encode_plain`."""
        self.decode: Callable[[bytes], tuple[Any, Any]] = self._decode_any
        """Returns the key and the value of an encoded pair. The key can only be encoded again, and not compared."""
        if self.is_plain:
            self.decode = msgspec.json.Decoder(GenericAlias(tuple, (key_hint, value_hint))).decode

    # -- from `map` ---------------------------------------------------------------------------------------------------

    def read(self, pairs: Any) -> MappedPairs:
        """Check and measure the pairs that `map` has produced. Raises BadPair for an invalid pair.

        No mutable value in the result is shared with the caller or with another pair. A `map` that gets one row of a
        file usually has one pair, so the usual case makes as few calls as possible.
        """
        if type(pairs) not in _USUAL_ITERABLES:
            pairs = _as_iterable(pairs)
            if self._has_plain_sides and _are_items_of_a_dict(pairs):
                return self._convert(list(pairs.mapping.keys()), list(pairs.mapping.values()), 0, was_yielded=False)

        key_hint, value_hint = self.key.hint, self.value.hint
        has_plain_keys, has_plain_values = self._has_plain_keys, self._has_plain_values
        keys: list[Any] = []
        values: list[Any] = []
        value_bytes = 0
        are_exact_scalars = self._has_plain_sides
        for pair in pairs:
            if not isinstance(pair, _PAIR_CLASSES) or len(pair) != 2:
                raise BadPair(f"produced {type(pair).__name__} where a (key, value) pair is needed")
            key, value = pair
            if type(key) is not key_hint or type(value) is not value_hint:
                are_exact_scalars = False
            if not has_plain_values:  # copy it now, because a generator may change the value when it continues
                value, encoded = self.value.round_trip(value)
                value_bytes += len(encoded)
            keys.append(key if has_plain_keys else self._key_for(key))
            values.append(value)

        if are_exact_scalars and (value_hint is not float or all(map(isfinite, values))):
            try:  # measuring them also shows that they can be encoded
                return keys, values, self.size_of(keys), self._size_of_plain(values)
            except ValueError:  # `_convert` names the cause
                pass
        was_yielded = type(pairs) not in (list, tuple, _DICT_ITEMS)
        return self._convert(keys, values, value_bytes, was_yielded=was_yielded)

    def _convert(self, keys: list[Any], values: list[Any], value_bytes: int, *, was_yielded: bool) -> MappedPairs:
        """Give each plain side exactly the types of its hint. `read` has already copied and measured any other side."""
        if self._has_plain_keys:
            keys = self.key.to_plain(keys, was_yielded=was_yielded)
        if self._has_plain_values:
            values = self.value.to_plain(values, was_yielded=was_yielded)
            value_bytes = self._size_of_plain(values)
        return keys, values, self.size_of(keys), value_bytes

    def _key_for(self, key: Any) -> Key:
        """Return the `Key` that stands for a key whose type is not plain."""
        copy, encoded = self.key.round_trip(key)
        if type(copy) is bytes or type(copy) is str:
            return copy
        return encode_key(lambda _: encoded, copy)  # adds the identity, without encoding the key again

    # -- sizes --------------------------------------------------------------------------------------------------------

    def size_of(self, keys: list[Any]) -> int:
        """Return the size of the entries with these keys, including the room for their values if those are numbers.

        An entry holds its key twice: on its own, and in the pair.
        """
        if not self._has_plain_keys:
            key_bytes = sum(2 * len(self._encode_key(key)) + len(_forms_of(key)[1]) for key in keys)
        elif self.key.hint is bytes:
            key_bytes = len(b"".join(keys)) * 7 // 3  # once as it is, and a third longer in base64
        else:
            key_bytes = 2 * len(_JSON.encode(keys))
        return key_bytes + (ENTRY_BYTES + self._number_bytes) * len(keys)

    def _size_of_plain(self, values: list[Any]) -> int:
        """Return how many bytes these values may add to their entries."""
        size_bytes = len(_JSON.encode(values))
        if self._number_bytes:  # `size_of` covers one digit and its comma, so that small counts never fill a table
            size_bytes -= 2 * len(values)
        return size_bytes

    # -- tables -------------------------------------------------------------------------------------------------------

    def table_keys(self, keys: list[Any]) -> tuple[list[bytes], list[str]]:
        """Return the encodings and the identities of these keys."""
        if not self._has_plain_keys:
            forms = list(map(_forms_of, keys))
            return [encoded for encoded, _ in forms], [identity for _, identity in forms]
        identities = [""] * len(keys)  # plain keys need none, because they are equal if their encodings are
        if self.key.hint is bytes:
            return keys, identities
        if self.key.hint is str:
            return list(map(str.encode, keys)), identities
        return _JSON.encode_lines(keys).split(b"\n")[:-1], identities

    def has_plain(self, values: list[Any]) -> bool:
        """Whether `encode_plain` can encode the pairs with these values. A reduce function may return other types."""
        return self.is_plain and self.value.is_plain(values)

    def encode_plain(self, keys: list[Any], values: list[Any]) -> list[bytes]:
        """Encode all pairs at once. Unless `has_plain` is true for the values, they must go through `encode`."""
        lines = _JSON.encode_lines(zip(keys, values, strict=True))
        if bytes in self._scalars:
            # Every string is then base64, so a quote before a comma or a bracket ends one, and needs the mark.
            lines = lines.replace(b'",', b'"%b,' % BASE64)
            has_only_bytes_keys = self.key.hint is bytes and bytes not in self.value.scalars
            if not has_only_bytes_keys:  # a key is always followed by a comma
                lines = lines.replace(b'"]', b'"%b]' % BASE64)
        return lines.splitlines()

    def encode(self, key: Any, value: Any) -> bytes:
        """Encode one pair. Raises BadPair if that would change the value."""
        encoded_key = self._encode_key(key)
        copy, encoded_value = self.value.round_trip(value)
        if self._is_pickled:
            return pickle.dumps((pickle.loads(encoded_key), copy))
        return b"[%b,%b]" % (encoded_key, encoded_value)

    def has_other_key_type(self, pair: bytes) -> bool:
        """Whether the key hint is plain, and an encoded pair has a key of another type. Decoding alone cannot tell,
        because it converts between a string and bytes in base64.
        """
        if not self._has_plain_keys:
            return False
        try:
            encoded = pair[1 : _end_of_key(pair)]
            encoded = encoded.replace(b'""' + BASE64, b'""')  # unlike `encode_plain`, the codec leaves b"" unmarked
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
        return EncodedKey(pair[1:comma], ""), self.value.decode(pair[comma + 1 : -1])


def _as_iterable(pairs: Any) -> Any:
    if pairs is None:
        return ()
    if isinstance(pairs, Mapping):
        return pairs.items()
    if not hasattr(pairs, "__iter__"):
        raise BadPair(f"returned {type(pairs).__name__}, but must return or yield (key, value) pairs")
    return pairs


def _are_items_of_a_dict(pairs: Any) -> bool:
    """Whether `pairs.mapping` lists its keys and its values in the same order. A subclass's own methods may not."""
    if type(pairs) is not _DICT_ITEMS:
        return False
    return (type(pairs.mapping.keys()), type(pairs.mapping.values())) == _DICT_VIEWS


def _end_of_key(pair: bytes) -> int:
    """Return the index of the comma between the key and the value of an encoded pair."""
    key, _ = _RAW_PAIR.decode(pair)
    return pair.index(b",", 1 + len(key))  # the key may be followed by a mark


def _forms_of(key: Key) -> tuple[bytes, str]:
    """Return a key's encoding and its identity."""
    if type(key) is bytes:  # give it an identity too, so that either all of a worker's keys have one, or none
        key = EncodedKey(key, repr(key))
    return encoding_and_identity(key)


def _number_bytes(hint: Any) -> int:
    """Return the usual limit for the encoding of a number or a tuple of numbers, or 0 for another plain type."""
    item_sizes = [_number_bytes(item) for item in get_args(hint)]
    if not item_sizes:
        return _MAX_NUMBER_BYTES.get(hint, 0)
    return sum(item_sizes) if all(item_sizes) else 0
