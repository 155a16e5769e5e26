"""Explains why no file matches a source, for ordinary and direct jobs."""

from __future__ import annotations

from palm.connectors.files.storage.locations import Location
from palm.errors import ConnectorError

_NEW_JOB_ADVICE = (
    ": check the path. If it is the output of an earlier job, that job may have had no results, and so written no "
    "file. In that case, skip this job"
)


def check_empty_listing(location: Location, known_file: str, *, is_new: bool, progress: str | None) -> None:
    """Raise ConnectorError if a wrong path or a missing volume is the likely reason why no file matches.

    `known_file` has matched before, or is "". `progress` says how far the job is, and is None if it has nothing left.
    """
    advice = _NEW_JOB_ADVICE if is_new else ""
    if missing := location.missing_parent(known_file):
        raise ConnectorError(f"no file matches {location.url}, because {missing} does not exist{advice}")
    if is_new and location.snapshots:
        raise ConnectorError(f"no file matches {location.url}, because its Delta Lake table has no current rows there")
    if is_new:
        raise ConnectorError(f"no file matches {location.url}{advice}")
    if progress is not None and location.is_in_empty_directory():
        raise ConnectorError(
            f"{progress}, and the directory is now empty: mount its volume, or if the files were removed on purpose, "
            "create an empty file _SUCCESS in it"
        )
