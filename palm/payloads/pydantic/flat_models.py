"""Recognizes the pydantic models whose JSON has just their flat fields (see `palm.payloads.flat_types`).

Only the features that are listed here are known to leave the JSON alone, so a model with a feature of a later pydantic
is not flat.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from types import GenericAlias
from typing import Any

import msgspec

from palm.payloads.flat_types import Fields, flat_fields, name_of
from palm.payloads.pydantic.traits import schema_parts

_PLAIN_SETTINGS = {
    *("title", "frozen", "strict", "extra", "from_attributes", "protected_namespaces", "arbitrary_types_allowed"),
    *("validate_assignment", "validate_default", "populate_by_name", "validate_by_name", "validate_by_alias"),
    *("str_strip_whitespace", "str_to_lower", "str_to_upper", "str_min_length", "str_max_length"),
}
_PLAIN_KINDS = {
    *("model", "model-fields", "model-field", "default", "nullable", "definitions", "definition-ref"),
    *("function-before", "function-after", "function-wrap"),  # validators, which do not run for a finished model
    *("bool", "int", "float", "str", "date", "datetime", "time", "timedelta", "decimal", "uuid"),
    *("enum", "literal", "list"),
}
_SAME_SPELLING = {
    *("builtins.bool", "builtins.int", "builtins.str", "datetime.date", "datetime.datetime", "datetime.time"),
    "uuid.UUID",
}
"""The classes whose flat values pydantic and msgspec write alike. This layer may not import `datetime`."""

_split_array = msgspec.json.Decoder(list[msgspec.Raw]).decode


def is_model_class(hint: Any) -> bool:
    return isinstance(hint, type) and hasattr(hint, "__pydantic_root_model__")


def model_fields(hint: Any) -> Fields:
    """Return the fields of a flat model, and none for any other hint."""
    if not is_model_class(hint) or hint.__pydantic_root_model__ or not hint.__pydantic_complete__:
        return {}
    if not _PLAIN_SETTINGS.issuperset(hint.model_config) or hint.model_config.get("extra") == "allow":
        return {}
    if not all(_is_plain(part) for part, _ in schema_parts(hint.__pydantic_core_schema__, "")):
        return {}
    return flat_fields(_hints_of(hint))


def with_model_spelling(model: Any, cells: list[Any]) -> list[Any]:
    """Return values that msgspec writes as pydantic writes `cells`, which are the fields of one `model` after another.

    The two spell some values differently, which shows if their column is text. `model` is None for a dataclass.
    """
    if model is None:
        return cells
    cells, width = cells.copy(), len(model.model_fields)
    for index, write in _column_encoders(model).items():
        cells[index::width] = _split_array(write(cells[index::width]))
    return cells


@lru_cache(maxsize=256)
def _column_encoders(model: Any) -> dict[int, Callable[[list[Any]], bytes]]:
    """Return pydantic's encoder for a list of each field's values, by index, unless they have only one spelling."""
    from pydantic import TypeAdapter

    hints = _hints_of(model)
    lists: dict[str, Any] = {name: GenericAlias(list, hint) for name, hint in hints.items()}
    return {
        index: TypeAdapter(lists[name]).serializer.to_json
        for index, (name, field) in enumerate(flat_fields(hints).items())
        if name_of(field.scalar_class) not in _SAME_SPELLING
    }


def _hints_of(model: Any) -> dict[str, Any]:
    return {name: info.annotation for name, info in model.model_fields.items()}


def _is_plain(part: Mapping[str, Any]) -> bool:
    """Whether a part of a core schema has no serializer, alias or exclusion. A computed field has its own kind."""
    if "validation_alias" in part:  # the codec writes the field under this name too
        return False
    return part["type"] in _PLAIN_KINDS and not any(part[key] for key in part if key.startswith("serialization"))
