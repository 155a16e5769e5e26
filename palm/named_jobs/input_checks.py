"""Compares a job's input files with those that it, or another job, has read before. Neither check changes anything."""

from __future__ import annotations

from palm.errors import BadRequest
from palm.named_jobs.connector import FileChange, FileConnector, InputCheck, RepeatedFiles, Source
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.merge import Merge

_MAX_NAMED_CHANGES = 3


def parts_of(source: Source) -> list[Source]:
    return list(source.sources.values()) if isinstance(source, Merge) else [source]


def check_not_repeated(name: str, source: Source, check: InputCheck) -> None:
    """Raise BadRequest if another job has already written an unread input file to one of the job's folders."""
    parts = parts_of(source)
    found = [
        part._palm_find_repeated(check._replace(source_index=index))
        for index, part in enumerate(parts)
        if isinstance(part, FileConnector) and not is_incremental(part)  # which skips such files
    ]
    has_new_source = len(found) < len(parts) or not all(found)
    for repeats in found:
        for repeat in repeats:
            if not (repeat.is_join and has_new_source):  # daily joins may share a file, such as a price list
                raise BadRequest(f"the job {name!r} would repeat rows: {repeat}. {_remedy(repeat, check)}")


def find_changes(source: Source, check: InputCheck) -> list[FileChange]:
    """Return the new and changed files in the source of a finished job."""
    return [
        change
        for index, part in enumerate(parts_of(source))
        if isinstance(part, FileConnector)
        for change in part._palm_find_changed(check._replace(source_index=index))
    ]


def describe_changes(changes: list[FileChange]) -> str:
    named = ", ".join(f"{change.name} in {change.url} {change.event}" for change in changes[:_MAX_NAMED_CHANGES])
    others = len(changes) - _MAX_NAMED_CHANGES
    return f"{named} (and {others:,} more)" if others > 0 else named


def _remedy(repeat: RepeatedFiles, check: InputCheck) -> str:
    if check.has_begun:
        return "Move such files away from the input, and run this job again"
    remedy = "Leave such files out of the input, retry that job's failed rows, or write to another folder"
    if not repeat.is_finished:
        remedy = f"That job has not finished: run it again to complete it. {remedy}"
    return (
        f"{remedy}. With replace=True, this job would instead delete all files that earlier jobs have written there "
        "with the same path and partition_by, also those with the rows of other input. With partition_by, it deletes "
        "them only in the partitions that it writes"
    )
