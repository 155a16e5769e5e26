"""Turns the periods of pandas into text, such as `2026-03`. Arrow holds only their number since 1970, such as 674.

Import this module only after `import_pyarrow` has succeeded.

If the client lacks pandas, a job with `replace=True` does not check that its periods have the frequency of the files
that stay, and an empty column of periods gets integers.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any, Callable

import pyarrow

from palm.connectors.files.formats.arrow_columns import ArrowField
from palm.errors import ResultRejected

Formatter = Callable[[Any], Any]

_EXTENSION = "pandas.period"


def frequency_of(field: ArrowField) -> str | None:
    """Return the frequency of a column of periods, such as `M`, or None for any other column."""
    arrow_type = field.type.value_type if pyarrow.types.is_dictionary(field.type) else field.type
    if getattr(arrow_type, "extension_name", None) == _EXTENSION:
        return str(arrow_type.freq)
    metadata = field.metadata or {}  # all that is left of the type in a process in which pandas has not registered it
    if metadata.get(b"ARROW:extension:name") == _EXTENSION.encode():
        return str(json.loads(metadata[b"ARROW:extension:metadata"])["freq"])
    return None


def period_formatters(fields: Any) -> dict[str, Formatter]:
    """Return a function for each field that has periods, which replaces them in one of its Python values."""
    return {field.name: formatter for field in fields if (formatter := _formatter(field))}


def _formatter(field: ArrowField) -> Formatter | None:
    if frequency := frequency_of(field):
        return _scalar_formatter(field.name, frequency)
    arrow_type = field.type
    if pyarrow.types.is_struct(arrow_type) and (members := period_formatters(arrow_type)):
        return lambda value: value and value | {name: format(value[name]) for name, format in members.items()}
    if pyarrow.types.is_map(arrow_type):
        if period_formatters([arrow_type.key_field, arrow_type.item_field]):
            raise ResultRejected(f"the map {field.name!r} has periods: convert them to text in the function")
    elif hasattr(arrow_type, "value_field") and (format_item := _formatter(arrow_type.value_field)):
        return lambda value: value and list(map(format_item, value))
    return None


def _scalar_formatter(name: str, frequency: str) -> Formatter:
    try:
        import pandas
    except ImportError as error:
        raise ResultRejected(
            f"the periods in the column {name!r} need pandas in the process that writes them: pip install pandas, or "
            "convert them with astype(str) in the function"
        ) from error
    return cache(lambda ordinal: None if ordinal is None else str(pandas.Period(ordinal=ordinal, freq=frequency)))
