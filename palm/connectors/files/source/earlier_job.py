"""`EarlierJob`, the part of `Files(..., continues=)` that knows about paths. See `palm.named_jobs.continuation`."""

from __future__ import annotations

import glob
from dataclasses import dataclass
from typing import Callable

from palm.connectors.files.job_files import url_in
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.source.full_paths import infer_root, root_of
from palm.connectors.files.storage.locations import Location, error_text
from palm.errors import BadRequest, ConnectorError
from palm.named_jobs.continuation import NEW_FOLDER
from palm.ports.journal import Transaction


@dataclass(frozen=True)
class EarlierJob:
    """Implements `Continues`. `locate` returns the location of the new job's source.

    Stored pickles of `Files` name this class and its fields.
    """

    name: str
    locate: Callable[[], Location]
    container: str | None = None
    integer_columns: tuple[str, ...] = ()

    def is_in(self, description: str) -> bool:
        return f", continues={self.name!r}" in description

    def find_root(self) -> str:
        location = self.locate()
        try:
            # In a bucket, a directory vanishes with its last file.
            is_missing = not glob.has_magic(location.pattern) and location.file_info(location.pattern) is None
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{location.url} cannot be read: {error_text(error)}") from error
        return f"{root_of(location)}{location.pattern}/" if is_missing else root_of(location)

    def export_files(self, tx: Transaction, job: int, description: str) -> tuple[str, dict[bytes, bytes]]:
        url = url_in(description)
        if url is None:
            raise BadRequest(
                f"continues={self.name!r} cannot be used, because the source {description:.300} is a Merge, or has a "
                f"describe() that hides its path: {NEW_FOLDER}"
            )
        finished = FinishedFiles(job)
        finished.load(tx)
        root = infer_root(url, finished.listed_names())
        return root, finished.with_full_paths(root)
