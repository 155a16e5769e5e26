"""The summary of each function's type hints in an instance's registry record, which clients use to encode strings.

The text `123` and the JSON number `123` are the same bytes, and the JSON string `"red"` is not the text `red`. Payloads
carry no type tag, because older releases and other languages would see it. Instead, the client looks up how a function
encodes strings in its argument and its result, and adds or removes the quotes itself.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

import msgspec


class Form(StrEnum):
    """How a type hint encodes strings."""

    OTHER = "-"
    TEXT = "t"
    """The hint is `str`, so strings are sent as plain UTF-8 without quotes."""
    UNION = "u"
    """The hint is a JSON union with `str`, such as `int | str`."""
    QUOTED = "q"
    """All values of the hint are JSON strings, as with a `StrEnum`, a UUID or a date."""


class Declared(NamedTuple):
    """How one function encodes strings in its argument (`takes`) and its result (`gives`).

    `is_optional` means that its return hint allows None.
    """

    takes: Form = Form.OTHER
    gives: Form = Form.OTHER
    is_optional: bool = False

    def __str__(self) -> str:
        return f"{self.takes}{self.gives}{'?' * self.is_optional}"


UNDECLARED = Declared()


def parse_declared(text: str) -> Declared:
    """Parse the output of `str(Declared)`. Returns `UNDECLARED` for text that this release does not understand."""
    try:
        return Declared(Form(text[:1]), Form(text[1:2]), text[2:3] == "?")
    except ValueError:
        return UNDECLARED


def convert(payload: bytes, source: Form, target: Form) -> bytes:
    """Convert a string payload from the `source` encoding to `target` by adding or removing JSON quotes.

    Other payloads are returned unchanged.
    """
    if source is target or source is Form.OTHER or target is Form.OTHER:
        return payload
    if target is Form.TEXT:
        text = _json_string(payload)
        return payload if text is None else text.encode()
    if source is Form.TEXT and (target is Form.UNION or _json_string(payload) is None):  # callers may add the quotes
        return msgspec.json.encode(payload.decode(errors="replace"))
    return payload


def _json_string(payload: bytes) -> str | None:
    try:
        return msgspec.json.decode(payload, type=str)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
