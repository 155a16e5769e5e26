"""Warns of a Parquet column that is text although the function returned decimals or times in it.

Nothing fails, but readers then sort "9.50" after "120.00". The workers report such values in any job. The schema
decides whether they matter, because the column may have its type from the source, or may not reach the file at all.
"""

from __future__ import annotations

import pyarrow

from palm.connectors.files.formats.arrow_columns import ArrowType
from palm.connectors.files.formats.table_schema import Schema
from palm.named_jobs.job_types import JobTypes
from palm.payloads.lost_types import ColumnPath

MAX_NAMED_COLUMNS = 10

_KIND = "lost types"


def has_warned(types: JobTypes) -> bool:
    return types.warnings.has_warned(_KIND, "")


def warn_of_text_columns(types: JobTypes, url: str, schema: Schema) -> None:
    """Warn once in the job's life, because one dataclass is the remedy for all columns."""
    row = pyarrow.struct(schema)
    found = [f"{'.'.join(path)!r} ({lost_type})" for path, lost_type in types.lost.items() if _is_text(row, path)]
    if not found:
        return
    names = " and ".join(found[:MAX_NAMED_COLUMNS])
    if len(found) > MAX_NAMED_COLUMNS:
        names += " and others"
    types.warnings.warn(
        _KIND,
        "",
        f"{url} stores the column {names} as text, because no return hint gives its type: return a dataclass from a "
        "function that has it as its return hint, and start a new job",
    )


def _is_text(row: ArrowType, path: ColumnPath) -> bool:
    """Whether the values at this path are text, or are within the text of a JSON column."""
    found = row
    for name in path:
        if not pyarrow.types.is_struct(found):
            break
        if found.get_field_index(name) < 0:
            return False
        found = found.field(name).type
        while pyarrow.types.is_list(found):
            found = found.value_type
    return bool(pyarrow.types.is_string(found))
