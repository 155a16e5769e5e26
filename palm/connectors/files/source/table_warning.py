"""Warns if a source has the files of a table whose log says which of them are current. PALM does not read that log."""

from __future__ import annotations

from bisect import bisect_left
from typing import Sequence

from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.text.printable import encodable
from palm.named_jobs.data_warnings import DataWarnings


def warn_of_tables(location: Location, listing: Sequence[FileInfo], warnings: DataWarnings) -> None:
    """Warn once for each table format. `listing` is the result of `location.matches`."""
    for folder, table_format in sorted(location.tables.items()):
        index = bisect_left(listing, folder, key=lambda file: file.name)
        if index == len(listing) or not listing[index].name.startswith(folder):  # the glob has only passed it
            continue
        warnings.warn(
            f"{table_format} table",
            location.url,
            f"{encodable(location.url)} has files of the {table_format} table in {location.root + folder!r}. PALM "
            "reads every data file and not the table's log, so it gives deleted and duplicate rows after an update, "
            "a deletion or a compaction: unless the table is append-only, export its current rows to another folder",
        )
