"""Corrects a row that its function has rejected because it has whole numbers such as `2.0`, as pandas exports them.

pydantic's strict mode still refuses those. Valid rows never reach this module.
"""

from __future__ import annotations

import re
from contextlib import suppress
from decimal import Decimal
from functools import lru_cache
from importlib import import_module
from typing import Any, Callable, NamedTuple

import msgspec

from palm.payloads import marks
from palm.payloads.pydantic.codec import holds_model, strictness_check, wants_pydantic
from palm.payloads.values import ValueCodec

_EXACT_FLOAT_LIMIT = 2**53
"""From this magnitude on, a float may be a rounded integer."""

_STRING = re.compile(r'"(?:[^"\\]|\\.)*+"?')
_NON_FINITE = re.compile(r"(?:^|[:,\[])\s*+(NaN|-?Infinity)\s*+(?:$|[,\]}])")


class Review(NamedTuple):
    """The row with integers in place of its whole floats, or None if it has none, and any advice on invalid JSON."""

    corrected: bytes | None
    advice: str = ""


def review_row(payload: bytes, codec: ValueCodec) -> Review:
    """Examine a payload that a JSON codec has rejected."""
    walk = _Walk()
    try:
        row = walk.visit(original := marks.parse_suffixed(payload), _expected_by(codec))
    except (ValueError, RecursionError):
        return Review(None, describe_non_finite(payload.decode(errors="replace")))
    if not walk.has_corrected:
        return Review(None)
    for name, has_refused_float in _strictness_checks(codec).items():
        if name is None and has_refused_float(payload):
            return Review(None)
        if name is not None and name in row and has_refused_float(marks.write_suffixed(original[name])):
            row[name] = original[name]  # the others stay corrected, so that the error names this argument
    return Review(marks.write_suffixed(row))


def describe_non_finite(text: str) -> str:
    """Return the cause and the remedy if invalid JSON has NaN or infinity as a value, and otherwise ""."""
    found = _NON_FINITE.search(_STRING.sub('""', text))
    if found is None:
        return ""
    return (
        f"{found[1]} is not valid JSON, although Python's json module writes it: export null in its place, as "
        "df.to_json(path, orient='records', lines=True) does, or read the file with format='lines' in a new job, and "
        "call json.loads in a function that takes a str"
    )


class _Expected:
    """The values that a type hint allows at one position. JSON Schema describes both msgspec's and pydantic's types."""

    def __init__(self, schemas: list[Any], definitions: marks.Json) -> None:
        self.members: dict[str | int | None, _Expected] = {}
        self._schemas = list(marks.schema_members(schemas, definitions))
        self._definitions = definitions
        self._named: set[str | int] = set()
        kinds = set()
        for schema in self._schemas:
            self._named.update(schema.get("properties", ()), range(len(schema.get("prefixItems", ()))))
            kinds.add(str(schema.get("format") or schema.get("type")))
            if schema.get("type") == "integer" or int in map(type, schema.get("enum", ())):
                kinds.add("integer")
        self.needs_integer = "integer" in kinds and kinds.isdisjoint({"number", "decimal"})
        self._needs_visit = self.needs_integer or not kinds.isdisjoint({"object", "array"})

    def has_items_to_visit(self) -> bool:
        """Whether an array here can hold an integer. A vector of floats cannot, and may be long."""
        return bool(self._named) or self.member(0)._needs_visit

    def member(self, key: str | int) -> _Expected:
        """Return the position of an object's field or an array's item. It is built late, because types can recurse."""
        if key in self.members:
            return self.members[key]
        # All other keys of a dict share one entry, and so do the items of a list.
        if isinstance(key, int):
            index = key if key in self._named else len(self._named)
            return self.members.get(index) or self._add(index, [marks.item_schema(one, index) for one in self._schemas])
        name = key if key in self._named else None
        return self.members.get(name) or self._add(name, [marks.property_schema(one, name) for one in self._schemas])

    def _add(self, key: str | int | None, schemas: list[Any]) -> _Expected:
        self.members[key] = _Expected(schemas, self._definitions)
        return self.members[key]


@lru_cache(maxsize=256)
def _expected_by(codec: ValueCodec) -> _Expected:
    if not isinstance(codec.json_hint, dict):
        return _expected_by_hint(codec.json_hint)
    arguments = _expected_by_hint(Any)
    arguments.members = {name: _expected_by_hint(hint) for name, hint in codec.json_hint.items()}
    return arguments


def _expected_by_hint(hint: Any) -> _Expected:
    is_pydantic = wants_pydantic(hint) or holds_model(hint)
    schema: marks.Json = {}
    with suppress(Exception):  # some valid hints have no schema, and users' hooks can raise anything
        if is_pydantic:
            schema = import_module("pydantic").TypeAdapter(hint).json_schema()
        else:  # its only custom types are subclasses of times
            schema = msgspec.json.schema(hint, schema_hook=lambda _: {"type": "string"})
    return _Expected([schema], schema.get("$defs", {}))


@lru_cache(maxsize=256)
def _strictness_checks(codec: ValueCodec) -> dict[str | None, Callable[[bytes], bool]]:
    """Return the checks for the parameters of an `rpc` function by name, or that for a whole payload under None."""
    hints = codec.json_hint if isinstance(codec.json_hint, dict) else {None: codec.json_hint}
    return {name: check for name, hint in hints.items() if (check := strictness_check(hint))}


class _Walk:
    """One pass through a parsed row, whose floats are `msgspec.Raw`."""

    def __init__(self) -> None:
        self.has_corrected = False

    def visit(self, value: Any, expected: _Expected) -> Any:
        """Return the value with its corrections."""
        kind = type(value)
        if kind is dict:
            return {name: self.visit(item, expected.member(name)) for name, item in value.items()}
        if kind is list and expected.has_items_to_visit():
            if set(map(type, value)) == {int}:  # such as thousands of token ids, which need no correction
                return value
            return [self.visit(item, expected.member(index)) for index, item in enumerate(value)]
        if kind is msgspec.Raw and expected.needs_integer and (whole := _whole_number(value)) is not None:
            self.has_corrected = True
            return whole
        return value


def _whole_number(raw: msgspec.Raw) -> int | None:
    with suppress(ArithmeticError):  # the exponent is too large
        number = Decimal(bytes(raw).decode())  # a float would round 2.0000000000000001 to a whole number
        if -_EXACT_FLOAT_LIMIT < number < _EXACT_FLOAT_LIMIT and number == int(number):
            return int(number)
    return None
