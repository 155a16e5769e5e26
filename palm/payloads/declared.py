"""Summarizes the type hints of each server function. A server instance publishes the summary in the registry, so that
clients know how to encode strings for each function.

The bytes of a payload do not show whether the payload is plain text or JSON. For example, `123` can be a plain-text
string or a JSON number. The same string also has two encodings: `red` as plain text, and `"red"` with quotes as JSON.
Payloads carry no type tag, because workers in other languages would treat the tag as part of the
data. To resolve the ambiguity between text and JSON, the client looks up whether a function's argument and result are
plain text or JSON, and adds or removes the JSON quotes itself.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

import msgspec


class StringForm(StrEnum):
    """The way in which strings are encoded in a payload, as determined by a function's type hint."""

    OTHER = "-"
    TEXT = "t"
    """The type hint is `str`, so strings are sent as plain UTF-8 without quotes."""
    UNION = "u"
    """The type hint is a union that includes `str`, such as `int | str`, so strings are sent as JSON, with quotes."""
    QUOTED = "q"
    """Every value of the hinted type is encoded as a JSON string, as is the case for a `StrEnum`, a UUID or a date."""


class DeclaredTypes(NamedTuple):
    """Says whether one function's strings are encoded as plain text or as JSON. The field `argument` applies to the
    function's argument, and the field `result` to its result.

    `is_optional` is true if the function's return type hint allows None, and `is_none` if it allows nothing else.
    `has_marks` is true if the result is JSON that may have marks (see `palm.payloads.marks`).

    `takes_table` is `arrow` or `pandas` if the argument is a table, and `returns_table` is true for a table or an
    array.

    `returns_json` is true if the result is JSON. The string form omits it if `has_marks` implies it.

    `is_unary` is true for a Python function that is neither a generator nor hinted to return an iterator.
    """

    argument: StringForm = StringForm.OTHER
    result: StringForm = StringForm.OTHER
    is_optional: bool = False
    is_none: bool = False
    has_marks: bool = False
    takes_table: str = ""
    returns_table: bool = False
    returns_json: bool = False
    is_unary: bool = False

    def __str__(self) -> str:
        flags = f"{'?' * self.is_optional}{'!' * self.is_none}{'*' * self.has_marks}"
        tables = f"{_TABLE_LETTERS.get(self.takes_table, '')}{'R' * self.returns_table}"
        json = "J" if self.returns_json and not self.has_marks else ""
        return f"{self.argument}{self.result}{flags}{tables}{json}{'U' * self.is_unary}"


UNDECLARED = DeclaredTypes()
_TABLE_LETTERS = {"arrow": "A", "pandas": "P"}


def parse_declared(text: str) -> DeclaredTypes:
    """Parse the string form of a `DeclaredTypes` tuple. If this release does not understand the text, return
    `UNDECLARED`, as if the function had no type hints.
    """
    try:
        return DeclaredTypes(
            StringForm(text[:1]),
            StringForm(text[1:2]),
            text[2:3] == "?",
            text[3:4] == "!",
            "*" in text,
            takes_table=next((library for library, letter in _TABLE_LETTERS.items() if letter in text), ""),
            returns_table="R" in text,
            returns_json="J" in text or "*" in text,
            is_unary="U" in text,
        )
    except ValueError:
        return UNDECLARED


def convert(payload: bytes, source: StringForm, target: StringForm) -> bytes:
    """Convert a string payload from the `source` encoding to the `target` encoding by adding or removing JSON quotes.

    A payload that is not a string is returned unchanged.
    """
    if source is target or source is StringForm.OTHER or target is StringForm.OTHER:
        return payload
    if target is StringForm.TEXT:
        text = _json_string(payload)
        return payload if text is None else text.encode()
    if source is StringForm.TEXT and (
        target is StringForm.UNION or _json_string(payload) is None
    ):  # callers may add the quotes
        return msgspec.json.encode(payload.decode(errors="replace"))
    return payload


def _json_string(payload: bytes) -> str | None:
    try:
        return msgspec.json.decode(payload, type=str)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
