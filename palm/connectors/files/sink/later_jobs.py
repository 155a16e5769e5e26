"""Keeps a job that was above `max_failures` from publishing its stale output over that of a later job.

Jobs are ordered by their ids. Two jobs can withhold the same output, and publish it in either order. The later job's
output must remain in both cases, even if the one that published first has been deleted since.
"""

from __future__ import annotations

import json
import logging
from typing import Iterable

from palm.connectors.files.job_files import load_writers, url_in
from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.sink.sink_state import SinkState
from palm.connectors.files.storage.locations import Location
from palm.named_jobs.azure_containers import without_container
from palm.named_jobs.connector import JobContext
from palm.named_jobs.failure_limit import WAS_ABOVE_LIMIT
from palm.ports.journal import Transaction

_REPLACED_KEY = b"replaced"
"""The key of the record that a later job leaves with an earlier one, because it has written their single file."""


def warn_of_discarded(job: JobContext, output: str) -> None:
    logging.getLogger("palm.client").warning(
        "job %r: its results for %s are discarded, because a later job has replaced that output", job.name, output
    )


# -- a single file ----------------------------------------------------------------------------------------------------


def mark_file_replaced(tx: Transaction, job: JobContext, location: Location) -> None:
    """Tell the earlier jobs that may still publish this file."""
    for id, sinks in tx.execute(f"SELECT id, sinks FROM palm_jobs WHERE id < ? AND {WAS_ABOVE_LIMIT}", [job.id]):
        if without_container(location.url) in (without_container(url_in(sink) or "") for sink in json.loads(sinks)):
            SinkState(job._replace(id=id, check_owner=None), location.key).save_in(tx, {_REPLACED_KEY: b""})


def is_file_replaced(job: JobContext, location: Location) -> bool:
    if SinkState(job, location.key).get(_REPLACED_KEY) is not None:
        return True
    with job.journal.transaction(read_only=True) as tx:  # a job leaves no mark unless this one has already ended
        return bool(tx.execute("SELECT 1 FROM palm_merged_files WHERE job > ? AND path = ?", [job.id, location.key]))


# -- a folder ---------------------------------------------------------------------------------------------------------


def compare_folder(
    job: JobContext, layout: FolderLayout, old: Iterable[str], earlier_tokens: Iterable[str]
) -> tuple[list[str], set[str]]:
    """Look for replacements since the job recorded the `old` files.

    Returns the files that earlier jobs have published, and the partitions that later jobs have replaced.
    """
    known = set(old)
    added: dict[str, list[str]] = {}
    intact = set[str]()
    for name in layout.list_job_files():
        if name in known or job.token in name:
            intact.add(layout.partition_of(name))
        else:
            added.setdefault(layout.token_of(name) or "", []).append(name)
    with job.journal.transaction(read_only=True) as tx:
        writers = load_writers(tx, added)
        earlier = {token for (token,) in tx.execute("SELECT token FROM palm_jobs WHERE id < ?", [job.id])}
    earlier.update(earlier_tokens)

    of_earlier_jobs: list[str] = []
    replaced = set[str]()
    for token, names in added.items():
        writer = writers.get(token)
        if writer is not None and not writer.replaces:
            continue
        partitions = set(map(layout.partition_of, names))
        if token in earlier:
            of_earlier_jobs += names
        else:  # only the missing files show that a deleted job had replace=True
            replaced |= partitions if writer else partitions - intact
    return of_earlier_jobs, replaced
