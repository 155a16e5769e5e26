"""Builds small values that satisfy the formats, patterns and ranges of a type, from its JSON schema."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from operator import ge, gt, le, lt
from random import Random
from statistics import fmean
from typing import Any, NamedTuple

import msgspec

from palm.testing.findings.facts import REFERENCE, Path

MAX_DEPTH = 3
"""How deep in a payload optional fields are filled in. A type can contain itself."""

_FORMATS = {
    "date": "2030-01-01",
    "date-time": "2030-01-01T00:00:00Z",
    "duration": "PT1S",
    "email": "a@example.com",
    "name-email": "a <a@example.com>",
    "time": "00:00:01",
    "uri": "https://example.com/1",
    **dict.fromkeys(("ipv4", "ipvanyaddress"), "192.0.2.1"),
    "ipv6": "2001:db8::1",
    "uuid": "00000000-0000-4000-8000-000000000001",
    **{f"uuid{version}": f"00000000-0000-{version}000-8000-000000000001" for version in range(1, 9)},
}
_BOUNDS = {"minimum": ge, "exclusiveMinimum": gt, "maximum": le, "exclusiveMaximum": lt}

Schema = Mapping[str, Any]


class DictArgument(NamedTuple):
    """A dict in a payload whose keys are data, unlike a record's. `allowed_keys` are those of a `Literal` or enum."""

    path: Path
    items: dict[str, Any]
    allowed_keys: list[Any]

    @property
    def first_key(self) -> str:
        return next(iter(self.items))


def alternatives(hint: Any, value: Any = None) -> list[Any]:
    """Return the JSON values that differ from `value` in one choice that its type offers. Without a value, the first is
    the simplest. Each library that can describe the type adds its own, and a validator may still reject them.
    """
    values: list[Any] = []
    for describe in _describers():
        with suppress(Exception):  # each library has its own errors for unknown types, and a type can be recursive
            schema = describe(hint)
            values += _alternatives(schema, schema.get("$defs", {}), value, MAX_DEPTH)
    return values


def dicts_in(hint: Any, value: Any, path: Path) -> list[DictArgument]:
    """Return the non-empty dicts in a JSON value of a type, outermost first. `path` leads to the value."""
    found: dict[Path, DictArgument] = {}
    for describe in _describers():
        with suppress(Exception):  # each library has its own errors for unknown types
            schema = describe(hint)
            for argument in _dicts_in(schema, schema.get("$defs", {}), value, path):
                found.setdefault(argument.path, argument)
    return list(found.values())


def _describers() -> list[Callable[[Any], Schema]]:
    describers: list[Callable[[Any], Schema]] = [msgspec.json.schema]
    if pydantic := sys.modules.get("pydantic"):
        describers.insert(0, lambda hint: pydantic.TypeAdapter(hint).json_schema())
    return describers


def _resolved(schema: Schema, definitions: Schema) -> Schema:
    if "$ref" not in schema:
        return schema
    definition: Schema = definitions[schema["$ref"].rpartition("/")[2]]
    return definition


def _dicts_in(schema: Schema, definitions: Schema, value: Any, path: Path) -> Iterator[DictArgument]:
    schema = _resolved(schema, definitions)
    for choice in schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf") or ():
        yield from _dicts_in(choice, definitions, value, path)
    if isinstance(value, list) and value and schema.get("items"):
        yield from _dicts_in(schema["items"], definitions, value[0], (*path, 0))
    if not isinstance(value, dict) or not value or REFERENCE in value or schema.get("type") != "object":
        return
    if "properties" not in schema:
        key_schema = _resolved(schema.get("propertyNames", {}), definitions)
        yield DictArgument(path, value, key_schema.get("enum", []))
    for key, item in value.items():
        item_schema = schema.get("properties", {}).get(key, schema.get("additionalProperties"))
        if isinstance(item_schema, dict):
            yield from _dicts_in(item_schema, definitions, item, (*path, key))


def _alternatives(schema: Schema, definitions: Schema, value: Any, depth: int) -> Iterator[Any]:
    schema = _resolved(schema, definitions)
    if value is None:
        yield (value := _value_of(schema, definitions))
    choices = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf") or ()
    for choice in choices:
        is_only_type = all(other in (choice, {"type": "null"}) for other in choices)
        yield from _alternatives(choice, definitions, value if is_only_type else None, depth)
    yield from (True, False) if schema.get("type") == "boolean" else schema.get("enum", ())
    if depth and isinstance(value, dict) and REFERENCE not in value:
        for name, field in schema.get("properties", {}).items():
            for alternative in _alternatives(field, definitions, value.get(name), depth - 1):
                yield {**value, name: alternative}
    if depth and isinstance(value, list) and value and schema.get("items"):
        for alternative in _alternatives(schema["items"], definitions, value[0], depth - 1):
            yield [alternative, *value[1:]]


def find_simplest(strategy: Any, is_wanted: Callable[[Any], bool]) -> Any:
    """Return the simplest wanted value of a Hypothesis strategy."""
    from hypothesis import HealthCheck, Phase, find, settings  # slow, and rarely needed

    # Hypothesis would parse every module of the project for constants, which takes seconds and makes nothing simpler.
    if providers := sys.modules.get("hypothesis.internal.conjecture.providers"):
        vars(providers)["is_local_module_file"] = lambda path: False
    options = settings(database=None, suppress_health_check=list(HealthCheck), phases=[Phase.generate, Phase.shrink])
    return find(strategy, is_wanted, settings=options, random=Random(0))


def _value_of(schema: Schema, definitions: Schema) -> Any:
    schema = _resolved(schema, definitions)
    if given := [schema["const"]] if "const" in schema else schema.get("enum") or schema.get("examples"):
        return given[0]
    if choices := schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf"):
        return _value_of(min(choices, key=lambda choice: choice.get("type") == "null"), definitions)
    match schema.get("type"):
        case "object" if "properties" in schema:
            fields = schema["properties"]
            names = [name for name, field in fields.items() if name in schema.get("required", ()) or "const" in field]
            return {name: _value_of(fields[name], definitions) for name in names}
        case "object":
            values = schema.get("additionalProperties")
            return {"a": _value_of(values if isinstance(values, dict) else {}, definitions)}
        case "array":
            items = schema.get("prefixItems") or [schema.get("items", {})] * max(1, schema.get("minItems", 1))
            return [_value_of(item, definitions) for item in items]
        case "integer" | "number":
            return _number(schema)
        case "boolean":
            return True
        case "null":
            return None
    return _text(schema)


def _number(schema: Schema) -> float:
    """Return the allowed multiple that is nearest to 1, or else the middle of a narrow range."""
    bounds, step = {name: schema[name] for name in _BOUNDS if name in schema}, schema.get("multipleOf", 1)
    near = [step * (start // step + distance) for start in (step, *bounds.values()) for distance in (0, 1, -1)]
    allowed = [number for number in near if all(_BOUNDS[name](number, bound) for name, bound in bounds.items())]
    if not allowed:
        return fmean(bounds.values())
    value = min(allowed, key=lambda number: abs(number - step))
    return int(value) if schema["type"] == "integer" else float(value)


def _text(schema: Schema) -> str:
    shortest, longest = max(1, schema.get("minLength", 1)), schema.get("maxLength", math.inf)
    if schema.get("format") in _FORMATS:
        return _FORMATS[schema["format"]]
    if "pattern" not in schema:
        return "a" * int(shortest)
    from hypothesis import strategies  # slow, and rarely needed

    printable = strategies.characters(min_codepoint=32, max_codepoint=126)
    texts = strategies.from_regex(schema["pattern"], alphabet=printable)
    return str(find_simplest(texts, lambda text: shortest <= len(text) <= longest and text == text.strip()))
