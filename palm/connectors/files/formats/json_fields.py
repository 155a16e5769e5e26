"""Fits the rows of a JSON Lines file to the function's fields, by the rules for the names and cells of CSV.

A row that fits already is sent unchanged. So is a value that those rules reject, because the function may accept it.
"""

from __future__ import annotations

import json
import re
from collections import deque
from contextlib import suppress
from datetime import date, datetime, time
from functools import cached_property, lru_cache
from typing import Annotated, Any, Callable, ContextManager, Iterable, Iterator, Mapping

import msgspec
from msgspec import Raw

from palm.connectors.files.formats.csv_cells import OMITTED, AmbiguousCell, CellParser, Spellings, missing_words_for
from palm.connectors.files.formats.headers import loose_name, match_names
from palm.connectors.files.read_options import ReadOptions
from palm.errors import BadRequest
from palm.payloads.column_types import ColumnType, Field, kind_of

_MAX_UNUSED_KEYS = 1000
"""The most keys without a field to remember. A file may use its data as keys."""
_DIGITS = Annotated[str, msgspec.Meta(pattern=r"^-?[0-9]+(\.[0-9]+)?$")]
_CLASSES: dict[str, Any] = {
    "bool": bool, "int64": int | float, "double": float, "decimal": float | _DIGITS, "string": str, "date32": date,
    "timestamp": datetime, "time64": time,
}  # fmt: skip
"""The values that a field of each type takes as they are. The server corrects `2.0` for an `int`."""
_STRING_OR_NAN = re.compile(rb'("(?:[^"\\]|\\.)*+")|NaN')
_ESCAPED_KEY = re.compile(r'["\\\0-\x1f]')

_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_list = msgspec.json.Decoder(list[Raw]).decode
_encode = msgspec.json.Encoder().encode


class JsonFields:
    """Fits the rows of one file. `reopen` opens it again, to see how it spells an ambiguous number or date."""

    def __init__(
        self, fields: Mapping[str, Field], options: ReadOptions, reopen: Callable[[], ContextManager[Iterator[str]]]
    ) -> None:
        self._fields = fields
        self._options = options
        self._reopen = reopen
        self._loose_names = set(map(loose_name, fields))
        self._unused: set[str] = set()
        self._match = lru_cache(256)(lambda keys: match_names(keys, fields))
        self._parser_for = lru_cache(None)(self._create_parser)
        self._decode = _decoder_for(_encode(fields), frozenset())
        self._decoder_keys = 0

    def all_fit(self, payloads: Iterable[bytes]) -> bool:
        """Whether all rows are valid JSON, and need no change."""
        if self._decoder_keys != len(self._unused):
            self._decode = _decoder_for(_encode(self._fields), frozenset(self._unused))
            self._decoder_keys = len(self._unused)
        try:
            deque(map(self._decode, payloads), maxlen=0)
        except (ValueError, RecursionError):
            return False
        return True

    def fit(self, payload: bytes) -> bytes:
        """Return a row as the function expects it. Raises ValueError if the row is invalid or ambiguous."""
        if len(self._unused) <= 2 * self._decoder_keys:  # a new decoder for each new key would take too long
            with suppress(ValueError):
                self._decode(payload)
                return payload
        elif self.all_fit([payload]):
            return payload
        valid = _with_nan_as(b"null", payload)
        if not valid.lstrip().startswith(b"{"):
            msgspec.json.decode(payload, type=Raw)
            return payload
        row = _decode_object(valid)
        quoted = row if valid == payload else _decode_object(_with_nan_as(b'"NaN"', payload))
        try:
            names = self._match(tuple(row))
        except BadRequest as error:
            raise ValueError(str(error)) from None
        fitted = {}
        for name, (key, value) in zip(names, row.items(), strict=True):
            if (field := self._fields.get(name)) is None:
                self._remember_unused(name)
            elif quoted[key] != value and kind_of(field.type) in _CLASSES and not field.is_nullable:
                if kind_of(field.type) != "decimal":
                    raise ValueError(f"NaN in column {key!r} is a missing value: make the field optional")
                value = quoted[key]
            else:
                value = self._fit_value(name, field, value)
            if value is not OMITTED:
                fitted[name] = value
        return valid if fitted == row else _encode(fitted)

    def all_keys(self) -> Iterator[str]:
        """Yield the keys of each row of the whole file."""
        with self._reopen() as lines:
            for row in objects_in(lines):
                yield from row

    def _remember_unused(self, key: str) -> None:
        # A key that resembles a field may fill it in another row.
        if (
            key not in self._unused
            and len(self._unused) < _MAX_UNUSED_KEYS
            and loose_name(key) not in self._loose_names
        ):
            self._unused.add(key)

    def _fit_value(self, name: str, field: Field, value: Raw) -> Any:
        text, kind = bytes(value), kind_of(field.type)
        if isinstance(field.type, dict) and text.startswith(b"{"):
            members = _decode_object(text).items()
            return {key: self._fit_value(f"{name}.{key}", Field(field.type.get(key)), item) for key, item in members}
        if isinstance(field.type, list) and text.startswith(b"[") and _class_for(field.type) is not Raw:
            return [self._fit_value(name, Field(field.type[0]), item) for item in _decode_list(text)]
        if kind not in _CLASSES or text == b"null" or text.startswith((b"{", b"[")):
            return value
        is_quoted = text.startswith(b'"')
        cell = msgspec.json.decode(text) if is_quoted else text.decode()
        with suppress(ValueError):
            if cell not in missing_words_for(field):
                _VALUE_DECODERS[kind](text)
                return value
        try:
            return self._parser_for(name, field).parse(cell)
        except ValueError as error:
            if is_quoted and isinstance(error, AmbiguousCell):
                raise
            return value

    def _create_parser(self, name: str, field: Field) -> CellParser:
        options, nulls = self._options, {*self._options.nulls, *missing_words_for(field)}
        return CellParser(name, field, None, options.decimal, options.date_format, nulls, lambda: self._spellings)

    @cached_property
    def _spellings(self) -> Spellings:
        spellings = Spellings()
        with self._reopen() as lines:
            for row in objects_in(lines):
                with suppress(BadRequest):
                    for name, value in zip(self._match(tuple(row)), row.values(), strict=True):
                        if isinstance(value, str) and name in self._fields:
                            spellings.add(name, kind_of(self._fields[name].type), [value])
        return spellings


def objects_in(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    """Yield the lines that are JSON objects, even if they have NaN."""
    for line in lines:
        try:
            row = json.loads(line.lstrip("\ufeff"))
        except (ValueError, RecursionError):
            continue
        if isinstance(row, dict):
            yield row


_VALUE_DECODERS = {kind: msgspec.json.Decoder(cls).decode for kind, cls in _CLASSES.items()}


def _with_nan_as(replacement: bytes, payload: bytes) -> bytes:
    return _STRING_OR_NAN.sub(lambda match: match[1] or replacement, payload) if b"NaN" in payload else payload


@lru_cache(64)  # the files of a job usually share one
def _decoder_for(encoded_fields: bytes, unused: frozenset[str]) -> Callable[[bytes], Any]:
    """Return a decoder that accepts only rows with fitting values, and with no keys but the fields and `unused`."""
    fields = msgspec.json.decode(encoded_fields, type=dict[str, Field])
    types = dict.fromkeys(unused) | {name: field.type for name, field in fields.items()}
    return msgspec.json.Decoder(_struct_for(types, forbid_unknown_fields=True)).decode


def _struct_for(types: Mapping[str, ColumnType], *, forbid_unknown_fields: bool = False) -> Any:
    keys = {f"cell_{index}": key for index, key in enumerate(types) if not _ESCAPED_KEY.search(key)}
    members = [(name, _class_for(types[key]), None) for name, key in keys.items()]
    return msgspec.defstruct("Row", members, rename=keys, forbid_unknown_fields=forbid_unknown_fields, gc=False)


def _class_for(column_type: ColumnType) -> Any:
    """Return a class for the values that need no change. `Raw` accepts all, and is the fastest."""
    if isinstance(column_type, dict):
        return Raw if "0" in column_type else _struct_for(column_type) | None  # a tuple is an array in JSON
    if isinstance(column_type, list):
        # No tool quotes the floats of a vector, and checking them would double the time to read it.
        item: Any = Raw if column_type[0] == "double" else _class_for(column_type[0])
        return Raw if item is Raw else list[item] | None
    return _CLASSES[kind_of(column_type)] | None if kind_of(column_type) in _CLASSES else Raw
