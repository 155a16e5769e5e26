"""Tells the two rules for where a stored range's chunks end.

A range has the chunks that begin within it, so all who read a file must agree on where they end, or rows would be lost
or repeated. Release 0.7.0 measured the chunks of Parquet as JSON, and had none without `chunk=`. A range that it cut or
began keeps those rules. One that follows the current rules has its reader's offset wrapped.
"""

from __future__ import annotations

from typing import Any

from palm.direct.splits import FileRange


def wrapped(mark: Any) -> dict[str, Any]:
    return {"chunks": mark}


def unwrapped(mark: Any) -> Any:
    return mark["chunks"] if isinstance(mark, dict) else mark


def has_new_chunks(file_range: FileRange) -> bool:
    return isinstance(file_range.start.mark, dict)
