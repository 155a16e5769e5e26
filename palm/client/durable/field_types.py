"""Finds the types of the fields in a function's payload, so that a CSV source can convert each cell to the type of the
matching field.
"""

from __future__ import annotations

import json
from typing import Any

from palm.client.client_core import ClientCore
from palm.client.jobs.results import run_steps
from palm.client.options import CallSpec
from palm.core.route import Stage
from palm.errors import MessageFailed, NoSuchFunction
from palm.runtime.user_code.builtins import SCHEMAS_REQUEST

Schema = dict[str, Any]

_JSON_TYPES = {"number": float, "integer": int, "boolean": bool}


def fetch_field_types(core: ClientCore, stage: Stage) -> dict[str, Any] | None:
    """Ask a server for the types of the fields in a function's payload. CSV cells are read as text, so the result
    includes only the fields that must be converted from text to another type.

    Returns None if the server provides no description of the function, for example because the server runs an older
    PALM release or is not written in Python.
    """
    signal = core.world.create_signal()
    try:
        answer = run_steps(core.call(signal.set, f"{stage.server}._stats", SCHEMAS_REQUEST, CallSpec()), signal)
    except (MessageFailed, NoSuchFunction):
        return None
    function = json.loads(answer).get("schemas", {}).get(stage.function)
    if function is None:
        return None
    components = function["schemas"]
    payload = function["payload"].get("application/json", {}).get("schema", {})
    return {
        name: field_type
        for record in _alternatives(payload, components)
        for name, field in record.get("properties", {}).items()
        # Only pydantic gives its fields titles. It parses strings itself, possibly with the model's own validators.
        if "title" not in field and (field_type := _cell_type(_alternatives(field, components))) is not str
    }


def _alternatives(schema: Schema, components: dict[str, Schema]) -> list[Schema]:
    """Return the member schemas if the JSON schema is a union, and otherwise the schema itself. `$ref` references are
    resolved.
    """
    members = schema.get("anyOf", [schema])
    return [components[member["$ref"].rpartition("/")[2]] if "$ref" in member else member for member in members]


def _cell_type(alternatives: list[Schema]) -> Any:
    """Return the type to convert a cell to. If the returned type is `Any`, the cell's text is left unconverted, except
    that an empty cell becomes None.
    """
    if any(schema.get("type") == "string" and "format" not in schema for schema in alternatives):
        return str
    names = {schema.get("type") for schema in alternatives}
    names |= {"integer" for schema in alternatives if set(map(type, schema.get("enum", ()))) == {int}}
    return next((_JSON_TYPES[name] for name in _JSON_TYPES if name in names), Any if "null" in names else str)
