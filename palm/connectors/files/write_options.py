"""The options that say how a sink arranges a folder of files."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from palm.errors import BadRequest


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteOptions:
    """The arguments of `Files` that apply only to a sink. Raises BadRequest if one is invalid."""

    replace: bool = False
    partition_by: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if not isinstance(self.replace, bool):
            raise BadRequest(f"replace is {self.replace!r:.80}: use True or False")
        columns = self.partition_by
        are_names = isinstance(columns, tuple) and all(isinstance(column, str) and column for column in columns)
        if not are_names or len(set(columns)) < len(columns):
            raise BadRequest(
                f"partition_by is {columns!r:.80}: use a column's name or a list of different names, such as "
                "'day' or ['year', 'month']"
            )
        if hidden := [column for column in columns if column.startswith((".", "_"))]:
            raise BadRequest(
                f"partition_by cannot use the column {hidden[0]!r}, because readers skip a folder that begins with "
                f"{hidden[0][0]!r}: rename the column"
            )

    @classmethod
    def from_arguments(cls, *, replace: bool, partition_by: Any) -> WriteOptions:
        """Accept `partition_by` as the user gives it: None, a column's name, or a list of names."""
        if partition_by is None:
            partition_by = ()
        elif isinstance(partition_by, str):
            partition_by = (partition_by,)
        elif isinstance(partition_by, list):
            partition_by = tuple(partition_by)
        return cls(replace=replace, partition_by=partition_by)
