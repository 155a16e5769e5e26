"""The header of a CSV file, as the workers of a direct job send it and the journal stores it."""

from __future__ import annotations

import msgspec

from palm.connectors.files.formats.csv_dialect import simplified_name


class CsvHeader(msgspec.Struct, frozen=True):
    """The names of a file's columns, as it spells them.

    Attributes:
        filled: The simplified names of the fields that its columns and folders fill, whatever their case and spaces.
    """

    file: str
    columns: tuple[str, ...]
    filled: tuple[str, ...]

    def missing_from(self, other: CsvHeader) -> list[str]:
        """Return the columns of this file that another lacks."""
        present = set(other.columns)
        return [name for name in self.columns if name not in present and simplified_name(name) not in other.filled]
