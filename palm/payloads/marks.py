"""Adds facts to a JSON payload that JSON has no syntax for, such as "this string stands for bytes".

A mark is a fixed run of tabs and spaces after a string or a key. JSON parsers skip it, so older releases and other
languages read the same value as without it. Anyone can write a mark, so a server never skips validation because of one.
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
_ANY_MARK = re.compile(rb"(?<!\s)" + _MARK)
_STRING_MARK = re.compile(b'"' + _MARK)
_SEPARATOR = "<mark 6f1c0b9e52d7a384>"
"""Separates a string from its mark while the mark is inside the quotes, which is how it passes through msgspec."""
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


def is_lossy(payload: bytes) -> bool:
    return LOSSY in _ANY_MARK.findall(payload)


def remove_marks(payload: bytes) -> bytes:
    """Return a JSON payload without its marks. Use this before hashing or comparing payloads."""
    return _ANY_MARK.sub(b"", payload) if TAB in payload else payload


def tidy(result: bytes) -> bytes:
    """Remove the marks from a result for a caller that reads it as bytes, except for the one that Java needs."""
    if TAB not in result:
        return result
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
    quoted = _STRING_MARK.sub(lambda match: f'{_SEPARATOR}{match[1].hex()}"'.encode(), payload)
    return _map_strings(_split_mark, decoder.decode(quoted))


def write_marked(data: Any) -> bytes:
    """Return the JSON for a result of `parse_marked`."""
    return _QUOTED_MARK.sub(
        lambda match: b'"' + bytes.fromhex(match[1].decode()), msgspec.json.encode(_map_strings(_join_mark, data))
    )


def _map_strings(convert: Callable[[str], str], data: Any) -> Any:
    """Return a copy of parsed JSON in which all strings and keys are converted."""
    if type(data) is dict:
        return {_map_strings(convert, key): _map_strings(convert, item) for key, item in data.items()}
    if type(data) is list and not has_only_numbers(data):
        return [_map_strings(convert, item) for item in data]
    return convert(data) if isinstance(data, str) else data


def _join_mark(text: str) -> str:
    return f"{text}{_SEPARATOR}{text.mark.hex()}" if type(text) is Marked else text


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
        members, data = list(_members(schemas, schema.get("$defs", {}))), container[key]
        yield container, key, members
        if type(data) is dict:
            pending += [(data, name, [_property(member, name) for member in members]) for name in data]
        elif type(data) is list and (not has_only_numbers(data) or "decimal" in str(members)):
            pending += [(data, index, [_item(member, index) for member in members]) for index in range(len(data))]


def _members(schemas: list[Any], definitions: Json) -> Iterator[Json]:
    for schema in schemas:
        if isinstance(schema, dict):
            yield schema
            target = definitions.get(schema.get("$ref", "").rpartition("/")[2])
            alternatives = [*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())]
            yield from _members([target, *alternatives], definitions)


def _property(schema: Json, name: str) -> Any:
    others = next(iter(schema.get("patternProperties", {}).values()), schema.get("additionalProperties"))
    return schema.get("properties", {}).get(name, others)


def _item(schema: Json, index: int) -> Any:
    fixed = schema.get("prefixItems", ())
    return fixed[index] if index < len(fixed) else schema.get("items")


_DECODER = msgspec.json.Decoder()
_EXACT_DECODER = msgspec.json.Decoder(float_hook=msgspec.Raw)
