"""Describes the payload and the result of each function in JSON Schema for OpenAPI, and as column types."""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

from palm.core.kinds import Traits
from palm.core.text.printable import encodable
from palm.payloads.codecs import form_of, is_json, remove_from_union, unwrap_hint
from palm.payloads.column_types import (
    common_type,
    field_of_hint,
    fields_of_hint,
    kind_of,
    parses_raw_rows,
    type_of_hint,
)
from palm.payloads.declared import StringForm
from palm.payloads.numpy_codec import is_array
from palm.payloads.pydantic.codec import wants_pydantic
from palm.payloads.table_codec import is_table, library_of
from palm.runtime.user_code.declarations.options import options_of
from palm.runtime.user_code.declarations.signatures import Hint, Signature
from palm.runtime.user_code.declarations.type_hints import hints_of, parameters_of
from palm.runtime.user_code.streams import state_and_result_hints

Json = dict[str, Any]

_BINARY = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_KEY_TYPES = ("binary", "decimal", "date32", "time64", "timestamp", "duration", "uuid")
"""The types of a window's key that a sink cannot infer from its JSON."""


def describe_functions(server: str, signatures: Mapping[str, Signature], traits: Traits) -> Json:
    """Return a JSON description of each of the server's functions, by function name.

    In each description, `payload` and `result` are OpenAPI content objects, and `schemas` holds the component schemas
    that those objects refer to. `columns` holds the column types for the sources and sinks of named jobs.
    """
    return {
        name: _describe(f"{server}.{name}", signature) | {"columns": _columns(name, signature, traits)}
        for name, signature in signatures.items()
    }


def description_of(function: Callable[..., Any]) -> str:
    """Return a function's docstring. As in FastAPI, anything after a form feed is private."""
    method = inspect.unwrap(function, stop=inspect.ismethod)  # only the method can inherit a docstring
    docstring = inspect.getdoc(method.func if isinstance(method, partial) else method) or ""
    return encodable(docstring.partition("\f")[0].strip())


def _columns(name: str, signature: Signature, traits: Traits) -> Json:
    payload, result = signature.payload, signature.result
    if traits.kind.stateful and traits.window is None:
        parameters, returned = hints_of(signature.receiver, name, payload.codec_name)
        payload = payload._replace(type=[*parameters, None, None][1])
        result = result._replace(type=state_and_result_hints(returned, name)[1])
    fields = fields_of_hint(payload.type) if is_json(*payload) else {}
    if is_rpc := options_of(signature.receiver).rpc:
        rpc = parameters_of(signature.receiver, name)
        fields = {
            key: field_of_hint(hint)._replace(has_default=key not in rpc.required) for key, hint in rpc.hints.items()
        }
    # A tuple with bytes is raw as a parameter, but JSON as a result. `tuple[bytes, ...]` stays without a type, like
    # `list[bytes]`, because the Parquet files that a job wrote with an earlier release have it as a list of strings.
    hint = unwrap_hint(remove_from_union(result.type, types.NoneType))
    is_tuple = get_origin(hint) is tuple and ... not in get_args(hint) and result.codec_name is None
    result_type = type_of_hint(result.type) if is_tuple or is_json(*result) else None
    if traits.timers is not None:
        of_timers = state_and_result_hints(hints_of(traits.timers.on_due, "on_due", payload.codec_name)[1], "on_due")[1]
        result_type = common_type(
            result_type, type_of_hint(of_timers) if is_json(of_timers, result.codec_name) else None
        )
    if traits.window is not None:
        key = traits.key and type_of_hint(hints_of(traits.key, "key", payload.codec_name)[1])
        key = key if key in _KEY_TYPES else None
        result_type = {"key": key, "start": "double", "end": "double", "value": result_type}
    columns: Json = {"payload": fields, "result": None if kind_of(result_type) == "json" else result_type}
    columns |= {
        key: kind for key, kind in (("takes", _parameter_kind(payload)), ("returns", _result_kind(result))) if kind
    }
    classes = {"": payload.type} if fields and not is_rpc else {}
    if names := [name for name, field in fields.items() if isinstance(field.type, dict)]:
        hints = parameters_of(signature.receiver, name).hints if is_rpc else _field_hints(payload.type)
        nested = {field_name: hints[field_name] for field_name in names if field_name in hints}
        columns["nested"] = {field_name: fields_of_hint(hint) for field_name, hint in nested.items()}
        classes |= nested
    if raw_rows := [key for key, hint in classes.items() if parses_raw_rows(hint)]:
        columns["raw_rows"] = raw_rows
    return columns


def _parameter_kind(payload: Hint) -> str:
    if is_table(payload.required):
        return library_of(payload.required)
    if payload.required is str:
        return "text"
    return "json" if is_json(*payload) else ""


def _result_kind(result: Hint) -> str:
    hint = result.required
    if is_table(hint) or is_array(hint):
        return "table"
    is_named_tuple = isinstance(hint, type) and issubclass(hint, tuple) and hasattr(hint, "_fields")
    return "named tuple" if is_named_tuple else ""


def _field_hints(hint: Any) -> dict[str, Any]:
    try:
        return get_type_hints(unwrap_hint(remove_from_union(hint, types.NoneType)))
    except (NameError, TypeError):  # it is not a class, or its hints cannot be resolved
        return {}


def _describe(route: str, signature: Signature) -> Json:
    schemas: Json = {}
    if options_of(signature.receiver).rpc:
        parameters = parameters_of(signature.receiver, route)
        properties = {name: _schema(hint, f"{route}.{name}", schemas) for name, hint in parameters.hints.items()}
        schema = {"type": "object", "properties": properties, "required": parameters.required}
        payload: Json = {"application/json": {"schema": schema | {"additionalProperties": False}}}
    else:
        payload = _content(signature.payload, f"{route}.payload", schemas)
        if "text/plain" in payload:
            payload |= _BINARY  # some client generators cannot send text
    result = signature.result._replace(type=remove_from_union(signature.result.type, types.NoneType))
    return {
        "payload": payload,
        "result": _content(result, f"{route}.result", schemas, "serialization"),
        "optional": signature.declared.is_optional,
        "streams": signature.streams,
        "schemas": schemas,
    }


def _content(hint: Hint, prefix: str, schemas: Json, mode: str = "validation") -> Json:
    if form_of(*hint) is StringForm.TEXT:
        return {"text/plain": {"schema": {"type": "string"}}}
    if not is_json(*hint):
        return _BINARY
    return {"application/json": {"schema": _schema(Any if hint.type is None else hint.type, prefix, schemas, mode)}}


def _schema(hint: Any, prefix: str, schemas: Json, mode: str = "validation") -> Json:
    """Return the JSON schema of a type hint, and add the schemas of any classes that it uses to `schemas`. Each class
    name is prefixed with `prefix` to make it unique.
    """
    reference = f"#/components/schemas/{prefix}."
    try:
        if wants_pydantic(hint):
            adapter = import_module("pydantic").TypeAdapter(hint)
            schema: Json = adapter.json_schema(ref_template=reference + "{model}", mode=mode)
            components = schema.pop("$defs", {})
        else:
            [schema], components = msgspec.json.schema_components(
                [hint], schema_hook=_date_schema, ref_template=reference + "{name}"
            )
    except Exception:  # some valid hints have no schema, and users' hooks can raise anything; allow any JSON then
        return {}
    for name, component in components.items():
        schemas[f"{prefix}.{name}"] = component | {"title": f"{prefix}.{name}"}  # generators name classes by title
    return schema | {"title": prefix} if "title" in schema else schema


def _date_schema(hint: type) -> Json:
    """Return the JSON schema for `date` or `datetime`.

    The simulator replaces these two classes, and msgspec does not recognize the replacements.
    """
    if hint.__module__ != "datetime":
        raise TypeError(f"{hint.__name__} has no JSON schema")
    return {"type": "string", "format": "date" if hint.__name__ == "date" else "date-time"}
