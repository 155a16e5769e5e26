"""Writes and reads the marks of a pydantic model without nested objects by editing its JSON as text.

Most models are such rows, and this is several times as fast as parsing the JSON. It is safe because a quote inside a
JSON string is always escaped, so `,"name":` can only be a key.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Any

import msgspec

from palm.payloads import marks
from palm.payloads.pydantic.fields import fields_of
from palm.payloads.values import exact_time

_UNCHANGING = {str, int, float, bool, type(None)}


def is_flat(payload: bytes) -> bool:
    return payload.rfind(b"{") == 0


class FlatModel:
    """The keys and defaults of a model that has no secrets, ambiguous unions, bytes or one-way aliases."""

    def __init__(self, kind: Any, defaults: dict[str, Any], *, has_times: bool) -> None:
        """`defaults` has the JSON values, by key, that a receiver can fill in by itself."""
        self._fields = [(field, b"," + msgspec.json.encode(field.written_as)) for field in fields_of(kind)]
        self._has_times = has_times
        items = [
            re.escape(b",%b%b:%b" % (msgspec.json.encode(key), marks.UNSET, msgspec.json.encode(value)))
            for key, value in defaults.items()
        ]
        self._default = re.compile(b"(?:%b)(?=[,}])" % b"|".join(items or [b"(?!)"]))

    def add_marks(self, model: Any, raw: bytes, *, marks_validated: bool) -> bytes | None:
        """Return the model's JSON with its marks, or None if one of its values needs a closer look."""
        given, values, text = model.__pydantic_fields_set__, model.__dict__, b"," + raw[1:]
        for field, key in self._fields:
            value = values.get(field.name)
            kind = type(value)
            if self._has_times and kind not in _UNCHANGING and _may_change_time(value, field.name):
                return None
            if field.name not in given:
                text = text.replace(key + b":", key + marks.UNSET + b":")
            elif field.validated_mark and marks_validated:
                text = text.replace(key + b":", key + field.validated_mark + b":")
        return b"{" + text[1:]

    def omit_defaults(self, payload: bytes) -> bytes:
        """Remove the unset fields that have the receiver's default."""
        return b"{" + self._default.sub(b"", b"," + payload[1:]).removeprefix(b",")


def _may_change_time(value: Any, name: str) -> bool:
    if isinstance(value, list | tuple | set | frozenset | deque):
        return not _UNCHANGING.issuperset(map(type, value))
    return exact_time(value, f" at $.{name}") is not None
