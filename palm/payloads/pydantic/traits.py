"""Finds out, once for each pydantic type, in which ways JSON could change one of its values.

A codec checks a value only for the risks that its type has, so most models cost no more than pydantic's own encoding.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from palm.payloads import marks

_JSON_SCALARS = {"str", "int", "float", "bool", "none"}
_NOT_SCHEMAS = {"metadata", "default", "serialization", "function", "config", "python_schema", "expected", "members"}


@dataclass(frozen=True, slots=True)
class Traits:
    """The features of a pydantic type that matter to its codec.

    Attributes:
        kinds: The types of all parts of the core schema, such as "bytes", "datetime" and "default".
        unions: The paths of the unions whose members JSON may not tell apart, such as `str | date`.
        secrets: The paths of the fields that pydantic masks.
        has_validators: Whether validation runs functions of the user, which may change a value each time.
        has_aliases: Whether a field is written under another name than it is read.
        has_bytes_option: Whether a model chooses how bytes are written or read.
        may_have_time_keys: Whether it has both a mapping and a time or duration.
        may_repeat_keys: Whether pydantic may write a key twice in one object, as it does for `1` and `"1"`.
        lost_key_mark: The mark for a value with a key that the type cannot read back, or empty if there can be none.
            It differs between types that would read such a key differently.
        may_be_unreadable: Whether the type may reject its own JSON, because of a `Json` field or a computed field.
        has_strict_parts: Whether a field or a model asks for strict validation.
    """

    kinds: frozenset[str]
    unions: tuple[str, ...]
    secrets: tuple[str, ...]
    has_validators: bool
    has_aliases: bool
    has_bytes_option: bool
    may_have_time_keys: bool
    may_repeat_keys: bool
    lost_key_mark: bytes
    may_be_unreadable: bool
    has_strict_parts: bool


def traits_of(schema: Mapping[str, Any]) -> Traits:
    """Return the traits of a pydantic core schema."""
    parts = list(schema_parts(schema, ""))
    kinds = frozenset(part["type"] for part, _ in parts)
    options = {item for part, _ in parts for item in part.get("config", {}).items() if isinstance(item[1], str)}
    shared = {part["ref"]: part for part, _ in parts if "ref" in part}
    key_readers = [
        f"{name} {part['type']}"
        for part, name in parts
        if _may_lose_a_key(part, shared)
        or _is_user_validator(part)
        or any(map(part.get("config", {}).get, ("populate_by_name", "validate_by_name")))
    ]
    return Traits(
        kinds=kinds | {"any"} if ("extra_fields_behavior", "allow") in options else kinds,
        unions=tuple(dict.fromkeys(name for part, name in parts if _is_ambiguous(part))),
        secrets=tuple(dict.fromkeys(name for part, name in parts if "secret" in _serializer_name(part))),
        has_validators=any(_is_user_validator(part) for part, _ in parts),
        has_aliases=any(
            part.get("validation_alias") != part.get("serialization_alias")
            or part.get("config", {}).get("validate_by_alias") is False
            for part, _ in parts
        ),
        has_bytes_option=any(key.endswith("_json_bytes") and value != "utf8" for key, value in options),
        may_have_time_keys=any("keys_schema" in part for part, _ in parts)
        and not kinds.isdisjoint(("datetime", "time", "timedelta")),
        may_repeat_keys="any" in kinds
        or ("extra_fields_behavior", "allow") in options
        or any(part["keys_schema"]["type"] not in ("str", "int") for part, _ in parts if "keys_schema" in part),
        lost_key_mark=marks.with_checksum(marks.LOSSY, key_readers)
        if any(_may_lose_a_key(part, shared) for part, _ in parts)
        else b"",
        may_be_unreadable="json" in kinds
        or "computed-field" in kinds
        and (("extra_fields_behavior", "forbid") in options or any("extras_schema" in part for part, _ in parts)),
        has_strict_parts=any(part.get("strict") or part.get("config", {}).get("strict") for part, _ in parts),
    )


def schema_parts(schema: Any, name: str) -> Iterator[tuple[Mapping[str, Any], str]]:
    """Yield each part of a core schema, with the name of the field that it belongs to."""
    if isinstance(schema, list | tuple):
        for item in schema:
            yield from schema_parts(item, name)
    elif isinstance(schema, Mapping) and isinstance(schema.get("type"), str):
        name = schema.get("name", name)
        yield schema, name
        for key, item in schema.items():
            if key == "fields" and isinstance(item, dict):
                for field_name, field in item.items():
                    yield from schema_parts(field, field_name)
            elif key not in _NOT_SCHEMAS:
                yield from schema_parts(
                    list(item.values()) if key == "choices" and isinstance(item, dict) else item, name
                )


def _is_ambiguous(part: Mapping[str, Any]) -> bool:
    if part["type"] != "union":
        return False
    choices = [choice[0] if isinstance(choice, tuple) else choice for choice in part["choices"]]
    return part.get("mode") == "left_to_right" or not _JSON_SCALARS.issuperset(choice["type"] for choice in choices)


def _may_lose_a_key(part: Mapping[str, Any], shared: Mapping[str, Any]) -> bool:
    """Whether this is a field with only an `AliasPath`, a TypedDict's field with two aliases, a model that reads one
    field under the key of another, or a dict with keys that are not simple. `shared` has the parts that others refer
    to.
    """
    if part["type"] == "model-fields":
        written = {name: field.get("serialization_alias") or name for name, field in part["fields"].items()}
        read = {name: field.get("validation_alias") or name for name, field in part["fields"].items()}
        return any(read[name] != key and read[name] in written.values() for name, key in written.items())
    if isinstance(alias := part.get("validation_alias"), list):
        return not any(isinstance(choice, list) and len(choice) == 1 for choice in alias)
    keys = part.get("keys_schema", {})
    keys = shared.get(keys.get("schema_ref"), keys)
    return (
        keys.get("type") in ("union", "nullable", "tuple", "frozenset", "model", "dataclass")
        or not (
            "sub_type" in keys
            or all(
                isinstance(getattr(key, "value", key), str) for key in keys.get("members") or keys.get("expected", ())
            )
        )
        or (part["type"] == "typed-dict-field" and alias != part.get("serialization_alias"))
    )


def _serializer_name(part: Mapping[str, Any]) -> str:
    function = part.get("serialization", {}).get("function")
    return getattr(function, "__qualname__", "").lower()


def _is_user_validator(part: Mapping[str, Any]) -> bool:
    if not part["type"].startswith("function-"):
        return False
    package = (getattr(part["function"]["function"], "__module__", None) or "").partition(".")[0]
    return package != "pydantic" and (package == "functools" or package not in sys.stdlib_module_names)
