"""Turns each payload of a `Merge`'s source into a JSON object, whose only field has the source's name."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Sequence

import msgspec

from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.named_jobs.records import BYTES, encode_payloads
from palm.named_jobs.row_values import json_value
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import ColumnType, kind_of
from palm.payloads.declared import StringForm

_check_json = msgspec.json.Decoder(msgspec.Raw).decode


def wrap_payloads(values: Sequence[Any], name: str, hint: ColumnType) -> list[bytes | Unreadable]:
    """Encode each value as `{name: value}`. `hint` is the type that the route's first function gives that field."""
    payloads, type_codes, reasons = encode_payloads(values, PAYLOAD_CEILING_BYTES)
    field = msgspec.json.encode(name)
    wrapped: list[bytes | Unreadable] = []
    for index, payload in enumerate(payloads):
        if index in reasons:
            wrapped.append(Unreadable(reasons[index], payload))
            continue
        try:
            wrapped.append(b"{%b:%b}" % (field, _as_json(payload, type_codes[index], hint)))
        except ValueError:
            reason = f"the record is neither JSON nor text: give the field {field.decode()} the hint bytes"
            wrapped.append(Unreadable(reason, payload))
    return wrapped


def _as_json(payload: bytes, type_code: str, hint: ColumnType) -> bytes | msgspec.Raw:
    """Return one JSON value. Unless the hint says otherwise, bytes are JSON if they are valid, and otherwise text."""
    if type_code == BYTES and kind_of(hint) == "binary":
        return msgspec.json.encode(json_value(payload, hint))
    is_text = type_code == StringForm.TEXT or (type_code == BYTES and hint == "string")
    if not is_text:
        with suppress(ValueError, RecursionError):
            return _check_json(payload)  # unchecked, a record such as `1,"b":2` could add a field
    return msgspec.json.encode(payload.decode())
