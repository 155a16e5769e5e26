"""Adds facts to a JSON payload that JSON has no syntax for, such as "this string stands for bytes".

A mark is a fixed run of tabs and spaces after a string or a key. JSON parsers skip it, so other languages read the
same value as without it. Anyone can write a mark, so a server never skips validation because of one.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

BASE64 = b"\t \t   "
"""Follows a string that holds bytes in base64, as msgspec and Java write them."""
UTF8 = b"\t \t  \t"
"""Follows a string that holds bytes as UTF-8 text, as pydantic writes them."""
UNSET = b"\t \t \t "
"""Follows the key of a pydantic field that was not set."""
VALIDATED = b"\t \t \t\t"
"""Follows the key of a field that has already been through its validators, with a checksum of their names."""
LOSSY = b"\t \t\t  "
"""Follows a result from which its pydantic type cannot be restored, such as one with a masked secret. With a checksum,
it follows the opening bracket of a value whose own type cannot read one of its keys.
"""

TAB = ord("\t")
"""The byte that every mark has. Searching bytes for an integer is ten times as fast as searching for other bytes."""

Json = dict[str, Any]

_MARK = rb"(\t \t[ \t]{3}(?:[ \t]{16})?)(?![ \t])"
_ANY_MARK = re.compile(rb"(\t(?<!\s\t) \t[ \t]{3}(?:[ \t]{16})?)(?![ \t])")  # begins with a literal, to search quickly
_STRING_MARK = re.compile(b'"' + _MARK)
_SEPARATOR = "<6f1c0b9e52d7a384>"
"""Separates a string from its mark while the mark is inside the quotes, which is how it passes through msgspec."""
UNSET_SUFFIX = _SEPARATOR + UNSET.hex()
_UNSET_KEY, _QUOTED_UNSET_KEY = b'"%b:' % UNSET, b'%b":' % UNSET_SUFFIX.encode()
_QUOTED_MARK = re.compile(_SEPARATOR.encode() + rb'([0-9a-f]+)"')
_NUMBERS = {int, float, bool, type(None), msgspec.Raw}


class Marked(str):
    """A string or key of a parsed payload, with its mark."""

    mark: bytes


def marked(text: str, mark: bytes) -> Marked:
    result = Marked(text)
    result.mark = mark
    return result


def with_checksum(mark: bytes, names: list[str]) -> bytes:
    """Return a mark that concerns only a receiver whose type has the same names."""
    bits = f"{zlib.crc32(repr(sorted(names)).encode()) & 0xFFFF:016b}"
    return mark + bits.replace("0", " ").replace("1", "\t").encode()


def mark_of(item: object) -> bytes:
    return item.mark if type(item) is Marked else b""


def has_bytes(payload: bytes) -> bool:
    """Whether the payload may have a `BASE64` or `UTF8` mark. They differ only in their last byte."""
    return payload.find(b'"' + BASE64[:-1]) >= 0


def is_lossy(payload: bytes) -> bool:
    return LOSSY in _ANY_MARK.findall(payload)


def remove_marks(payload: bytes) -> bytes:
    """Return a JSON payload without its marks. Use this before hashing or comparing payloads."""
    if TAB in payload:
        payload = payload.replace(_UNSET_KEY, b'":')  # the most frequent mark, and faster than the pattern
    return _ANY_MARK.sub(b"", payload) if TAB in payload else payload


def tidy(result: bytes) -> bytes:
    """Remove the marks from a result for a caller that reads it as bytes, except for the one that Java needs."""
    if TAB not in result:
        return result
    if result.find(UTF8) < 0:
        return remove_marks(result)
    return _ANY_MARK.sub(lambda match: UTF8 if match[1] == UTF8 else b"", result)


def tidy_if_json(result: bytes) -> bytes:
    """Like `tidy`, for a stored result whose type is not known."""
    tidied = tidy(result)
    if tidied != result:
        try:
            msgspec.json.decode(result, type=msgspec.Raw)
        except (msgspec.DecodeError, RecursionError):
            return result
    return tidied


def parse_marked(payload: bytes, *, keep_digits: bool = True) -> Any:
    """Parse JSON, giving each marked string the type `Marked`. With `keep_digits`, floats are left as `msgspec.Raw`."""
    decoder = _EXACT_DECODER if keep_digits else _DECODER
    if TAB not in payload:
        return decoder.decode(payload)
    return _map_strings(_split_mark, decoder.decode(_quote_marks(payload)))


def write_marked(data: Any) -> bytes:
    """Return the JSON for a result of `parse_marked`."""
    return write_suffixed(_map_strings(_join_mark, data))


def with_suffix(text: str, mark: bytes) -> str:
    """Return a marked string in the form that `parse_suffixed` and `write_suffixed` use."""
    return f"{text}{_SEPARATOR}{mark.hex()}"


def without_suffix(text: str) -> str:
    return text.partition(_SEPARATOR)[0]


def parse_suffixed(payload: bytes) -> Any:
    """Parse JSON, leaving each mark as a suffix of its string. This is much faster than `parse_marked`."""
    return _EXACT_DECODER.decode(_quote_marks(payload) if TAB in payload else payload)


def parse_unset(payload: bytes) -> Any:
    """Like `parse_suffixed`, but drop all marks except `UNSET`."""
    return _EXACT_DECODER.decode(payload.replace(_UNSET_KEY, _QUOTED_UNSET_KEY))


def write_suffixed(data: Any) -> bytes:
    """Return the JSON for a result of `parse_suffixed`."""
    text = msgspec.json.encode(data).replace(_QUOTED_UNSET_KEY, _UNSET_KEY)
    return _QUOTED_MARK.sub(lambda match: b'"' + bytes.fromhex(match[1].decode()), text)


def _quote_marks(payload: bytes) -> bytes:
    text = payload.replace(_UNSET_KEY, _QUOTED_UNSET_KEY)
    return _STRING_MARK.sub(lambda match: f'{_SEPARATOR}{match[1].hex()}"'.encode(), text) if TAB in text else text


def _map_strings(convert: Callable[[str], str], data: Any) -> Any:
    """Return a copy of parsed JSON in which all strings and keys are converted."""
    if type(data) is dict:
        return {_map_strings(convert, key): _map_strings(convert, item) for key, item in data.items()}
    if type(data) is list and not has_only_numbers(data):
        return [_map_strings(convert, item) for item in data]
    return convert(data) if isinstance(data, str) else data


def _join_mark(text: str) -> str:
    return with_suffix(text, text.mark) if type(text) is Marked else text


def _split_mark(text: str) -> str:
    content, separator, mark = text.rpartition(_SEPARATOR)
    return marked(content, bytes.fromhex(mark)) if separator else text


def has_only_numbers(items: list[Any]) -> bool:
    """Whether a parsed array can be skipped by code that looks for marks, which keeps long vectors fast."""
    return _NUMBERS.issuperset(map(type, items))


def typed_positions(root: list[Any], schema: Json) -> Iterator[tuple[Any, Any, list[Json]]]:
    """Yield `(container, key, schemas)` for each value in the parsed payload `root[0]`. `schemas` lists the parts of
    the JSON schema that may apply to the value. The caller may replace or delete the value.
    """
    pending: list[tuple[Any, Any, list[Json]]] = [(root, 0, [schema])]
    while pending:
        container, key, schemas = pending.pop()
        members, data = list(schema_members(schemas, schema.get("$defs", {}))), container[key]
        yield container, key, members
        if type(data) is dict:
            pending += [(data, name, [property_schema(member, name) for member in members]) for name in data]
        elif type(data) is list and (not has_only_numbers(data) or "decimal" in str(members)):
            pending += [(data, index, [item_schema(member, index) for member in members]) for index in range(len(data))]


def schema_members(schemas: list[Any], definitions: Json) -> Iterator[Json]:
    """Yield the schemas, the definitions that they refer to, and the members of their unions."""
    for schema in schemas:
        if isinstance(schema, dict):
            yield schema
            target = definitions.get(schema.get("$ref", "").rpartition("/")[2])
            alternatives = [*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())]
            yield from schema_members([target, *alternatives], definitions)


def property_schema(schema: Json, name: str | None) -> Any:
    others = next(iter(schema.get("patternProperties", {}).values()), schema.get("additionalProperties"))
    return schema.get("properties", {}).get(name, others)


def item_schema(schema: Json, index: int) -> Any:
    fixed = schema.get("prefixItems", ())
    return fixed[index] if index < len(fixed) else schema.get("items")


_DECODER = msgspec.json.Decoder()
_EXACT_DECODER = msgspec.json.Decoder(float_hook=msgspec.Raw)
