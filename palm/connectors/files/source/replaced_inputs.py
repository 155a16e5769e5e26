"""Warns if an incremental job is about to read files that have replaced those it has read.

A correction of a lake has new file names, so the next layer adds its rows to the old ones. The listing and the names of
the finished files show this, without any further request.

The check also warns if all files that were read in a partition have been deleted in another way, and a new job has
written there. They may only have been archived, so that warning appears once for each partition.
"""

from __future__ import annotations

import re
from collections import defaultdict
from functools import partial
from typing import Any, Callable, Iterable, Mapping, Sequence

from palm.connectors.files.job_files import FILE_ID, Writer, describe_partitions, describe_writer, load_writers
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.named_jobs.data_warnings import DataWarnings
from palm.ports.journal import Transaction

_LAST_FILE_ID = re.compile(f".*{FILE_ID}", re.DOTALL)
_CONSEQUENCE = (
    "this job's output gets both versions of the rows: after this run, replace the affected output in a separate job "
    "(see docs/file-jobs.md#correcting-a-day-in-two-layers)"
)


def warn_of_replaced_inputs(
    location: Location,
    listing: Sequence[FileInfo],
    finished: FinishedFiles,
    read_journal: Callable[[Callable[[Transaction], Any]], Any],
    warnings: DataWarnings,
) -> None:
    new = _group_by_path(file.name for file in listing if file.name not in finished)
    if not new:
        return
    read = _group_by_path(finished.listed_names())
    # A job replaces a partition with its first files there, and only adds to it afterwards.
    newcomers = {path: set(new[path].values()) - set(read[path].values()) for path in new if path in read}
    if not any(newcomers.values()):
        return

    writers = read_journal(partial(load_writers, tokens=set[str]().union(*newcomers.values())))
    listed = {file.name for file in listing}
    replaced = defaultdict[str, list[str]](list)
    for path, tokens in newcomers.items():
        are_gone = [name not in listed for name in read[path]]
        for token in _find_replacers(sorted(tokens), writers, are_gone):
            replaced[token].append(_partition_of(path))

    folder = location.url.removesuffix(location.pattern).rstrip("/")
    for token, partitions in replaced.items():
        writer = writers.get(token)
        if writer is None or writer.replaces:
            warnings.warn("replaced input", token, _describe_replaced(writer, folder, partitions))
        else:  # once for each partition, because an inbox that is archived may get a new job's files every night
            warnings.warn_of_all(f"removed input {folder}", partitions, partial(_describe_removed, writer, folder))


def _describe_replaced(writer: Writer | None, folder: str, partitions: list[str]) -> str:
    return (
        f"{describe_writer(writer)} has replaced {describe_partitions(folder, partitions)} after this job had read the "
        f"old files, so {_CONSEQUENCE}"
    )


def _describe_removed(writer: Writer, folder: str, partitions: list[str]) -> str:
    return (
        f"{describe_writer(writer)} has written to {describe_partitions(folder, partitions)}, and the files that this "
        "job had read there are gone. If they were only archived, ignore this. If the new files have replaced them, "
        f"{_CONSEQUENCE}"
    )


def _group_by_path(names: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the token in each name that a job has written, under the path that has `{id}` in the place of its id."""
    groups = defaultdict[str, dict[str, str]](dict)
    for name in names:
        if match := _LAST_FILE_ID.match(name):
            groups[name.replace(match["id"], "{id}")][name] = match["token"]
    return groups


def _find_replacers(tokens: list[str], writers: Mapping[str, Writer], are_gone: list[bool]) -> list[str]:
    """Return the newcomers to a partition whose files have taken the place of those that were read there."""
    replacing = [token for token in tokens if token in writers and writers[token].replaces]
    if replacing:
        return [token for token in replacing if any(are_gone) or writers[token].is_publishing]
    if not all(are_gone):
        return []
    unknown = [token for token in tokens if token not in writers]
    return unknown or tokens  # the user may have deleted the old files, instead of passing replace=True


def _partition_of(path: str) -> str:
    return "/".join(folder for folder in path.split("/")[:-1] if "{id}" not in folder)
