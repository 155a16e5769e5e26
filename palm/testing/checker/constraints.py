"""Builds small values that satisfy the formats, patterns and ranges of a type, from its JSON schema."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Any

import msgspec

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
_BOUNDS = "minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum"

Schema = Mapping[str, Any]


def values_from_schema(hint: Any) -> list[Any]:
    """Return a JSON value for each library that can describe the type. A validator may still reject it."""
    describers: list[Callable[[Any], Schema]] = [msgspec.json.schema]
    if pydantic := sys.modules.get("pydantic"):
        describers.insert(0, lambda hint: pydantic.TypeAdapter(hint).json_schema())
    values = []
    for describe in describers:
        with suppress(Exception):  # each library has its own errors for unknown types, and a type can be recursive
            schema = describe(hint)
            values.append(_value_of(schema, schema.get("$defs", {})))
    return values


def find_simplest(strategy: Any, is_wanted: Callable[[Any], bool]) -> Any:
    """Return the simplest wanted value of a Hypothesis strategy."""
    from hypothesis import HealthCheck, Phase, find, settings  # slow, and rarely needed

    # Hypothesis would parse every module of the project for constants, which takes seconds and makes nothing simpler.
    if providers := sys.modules.get("hypothesis.internal.conjecture.providers"):
        vars(providers)["is_local_module_file"] = lambda path: False
    options = settings(database=None, suppress_health_check=list(HealthCheck), phases=[Phase.generate, Phase.shrink])
    return find(strategy, is_wanted, settings=options, random=Random(0))


def _value_of(schema: Schema, definitions: Schema) -> Any:
    if "$ref" in schema:
        return _value_of(definitions[schema["$ref"].rpartition("/")[2]], definitions)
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
    low, above, high, below = (schema.get(name) for name in _BOUNDS)
    step = schema.get("multipleOf", 1)
    first = max(-math.inf if low is None else math.ceil(low / step), -math.inf if above is None else above // step + 1)
    last = min(math.inf if high is None else high // step, math.inf if below is None else math.ceil(below / step) - 1)
    if first > last:
        bounds: list[float] = [schema[name] for name in _BOUNDS if name in schema]
        return sum(bounds) / len(bounds)
    value = min(max(1, first), last) * step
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
