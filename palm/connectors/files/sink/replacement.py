"""Replaces the files that earlier jobs have left in a folder, for `Files(..., replace=True)`.

1. At the job's first start, `open` records the old files.
2. The job writes its new files to the hidden directory, and `stage` records them.
3. `finish` commits a plan, publishes the staged files, and only then deletes the old files of their partitions.

Above `max_failures`, step 3 publishes only the partitions that have no old files, and a later run does the rest.

`replacement_state.py` describes the records, which let the next run continue after a crash at any step.
"""

from __future__ import annotations

import logging
import posixpath
from typing import Callable, Iterable, Mapping, Sequence

from palm.connectors.files.job_files import describe_partitions
from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.sink.later_jobs import compare_folder, warn_of_discarded
from palm.connectors.files.sink.replacement_state import ReplacementState, digest_of
from palm.connectors.files.sink.sink_state import SinkState
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.many_files import find_missing, remove_all, remove_empty_directories, rename_all
from palm.errors import BadRequest, ConnectorError
from palm.named_jobs import empty_input
from palm.named_jobs.connector import JobContext
from palm.named_jobs.failure_limit import FailureLimit
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.rejections import FAILED_RESULTS_NUMBER

log = logging.getLogger("palm.client")
progress_log = logging.getLogger("palm.client.progress")


class Replacement:
    """The replacement of one folder by one job. Any method can be repeated after a crash.

    Names are relative to the root of the location, also those in the hidden directory `scratch`.
    """

    def __init__(self, location: Location, layout: FolderLayout, scratch: str, job: JobContext) -> None:
        self._location = location
        self._layout = layout
        self._scratch = scratch
        self._job = job
        self._limit = job.failure_limit or FailureLimit()
        self._state = ReplacementState(SinkState(job, location.key))

    def open(self) -> None:
        """Record the old files if this is the job's first start, or else complete an interrupted replacement."""
        if self._state.load_old_files() is None:
            self._record_old_files()
        else:
            self._resume_plan()

    def old_files(self) -> list[str]:
        """Return the files that this job may still delete."""
        return self._state.load_old_files() or []

    def staged_name(self, final: str) -> str:
        """Return a new file's name in the hidden directory. No reader's glob matches its suffix."""
        return f"{self._scratch}/{digest_of(final)}.staged"

    def stage(self, files: Mapping[str, str]) -> None:
        """Record complete files in the hidden directory, each with the name under which it will be published."""
        self._state.add_staged(files)

    def unstage(self, finals: Iterable[str]) -> None:
        """Keep staged files from being published. They are deleted with the hidden directory."""
        self._state.remove_staged(finals)

    def staged_files(self) -> dict[str, str]:
        """Return the final name of each staged file, by its hidden name."""
        return self._state.load_staged()

    def finish(self, match_schema: Callable[[list[str], list[str]], None]) -> list[str]:
        """Publish the staged files and delete the old ones that they replace, unless the job has failed as a whole.

        `match_schema` gets the staged files and the old ones that will stay, and may raise before anything changes.
        Returns the names of the published files.
        """
        self._resume_plan()  # the journal may have been unavailable during the last call
        if self._limit.record is not None:
            self._follow_other_jobs(self._limit.record.earlier_tokens)
        staged = self.staged_files()
        replaced, kept = self._divide_by_partition(self.old_files(), staged.values())
        reason = _reason_to_keep(self._job, has_results=bool(staged))
        if not staged and not replaced:
            self._remove_scratch()
            return []
        if reason:
            log.warning("%s keeps its old content, because %s", self._location.url, reason)
            if not staged:  # otherwise a retry may yet publish them
                self._remove_scratch()
            return []

        with self._job.journal.transaction(read_only=True) as tx:
            is_exceeded = self._limit.is_exceeded(tx, self._job.id)
        if is_exceeded and (replaced or self._limit.is_reducing):
            self._limit.has_withheld = True
            return [] if self._limit.is_reducing else self._publish_new_partitions(staged, match_schema)

        if is_incremental(self._job.source) and len(find_missing(self._location, replaced)) < len(replaced):
            raise self._incremental_error(replaced)
        match_schema(self._find_unpublished(staged), kept)
        if not staged:
            log.warning("emptying %s, because the job has no results", self._location.url)
        self._state.save_plan(replaced)
        self._run_plan(replaced)
        self._remove_scratch()
        return list(staged.values())

    def finish_without_deleting(self) -> None:
        """Publish the staged files of an incremental job that has dropped `replace`, and end the replacement."""
        self._find_unpublished(self.staged_files())
        self._state.save_plan([])
        self._run_plan([])
        self._remove_scratch()
        self._state.forget_old_files()

    # -- planning -----------------------------------------------------------------------------------------------------

    def _record_old_files(self) -> None:
        names = [name for name in self._layout.list_data_files() if self._job.token not in name]
        self._state.save_old_files(filter(self._layout.is_job_file, names))
        foreign = [name for name in names if not self._layout.is_job_file(name)]
        if foreign:
            log.warning(
                "replace=True leaves data files in %s, such as %r (%d in all), and readers of the folder will get "
                "their rows too: it deletes only files that a PALM job has written with the same path and partition_by",
                self._layout.folder_url,
                foreign[0],
                len(foreign),
            )

    def _follow_other_jobs(self, earlier_tokens: Sequence[str]) -> None:
        """Bring the records up to date with the replacements that were made while this job was above its limit."""
        old, partition_of = self.old_files(), self._layout.partition_of
        of_earlier_jobs, lost = compare_folder(self._job, self._layout, old, earlier_tokens)
        if of_earlier_jobs or lost:
            self._state.save_old_files(name for name in [*old, *of_earlier_jobs] if partition_of(name) not in lost)
        if stale := [final for final in self.staged_files().values() if partition_of(final) in lost]:
            warn_of_discarded(self._job, describe_partitions(self._layout.folder_url, set(map(partition_of, stale))))
            self.unstage(stale)

    def _divide_by_partition(self, old: Sequence[str], new: Iterable[str]) -> tuple[list[str], list[str]]:
        """Return the old files that the new ones replace, and those that stay."""
        partition_of = self._layout.partition_of
        partitions = set(map(partition_of, new))
        partitions.add("")  # a folder without partitions is replaced even if the job has no results
        replaced = [name for name in old if partition_of(name) in partitions]
        kept = [name for name in old if partition_of(name) not in partitions]
        return replaced, kept

    def _find_unpublished(self, staged: Mapping[str, str]) -> list[str]:
        """Return the staged files that are in the hidden directory. Raises ConnectorError if any has been lost."""
        present = set(self._list_scratch())
        # A file has been published already if the journal has lost the commits since, as in a failover.
        published = [final for hidden, final in staged.items() if hidden not in present]
        lost = find_missing(self._location, published)
        if lost:
            raise self._lost_error(lost)
        return [hidden for hidden in staged if hidden in present]

    # -- publishing and deleting --------------------------------------------------------------------------------------

    def _publish_new_partitions(
        self, staged: Mapping[str, str], match_schema: Callable[[list[str], list[str]], None]
    ) -> list[str]:
        """Publish the staged files that replace nothing. This needs no plan, because nothing is deleted."""
        old = self.old_files()
        occupied = set(map(self._layout.partition_of, old))
        new = {hidden: final for hidden, final in staged.items() if self._layout.partition_of(final) not in occupied}
        if not new:
            return []
        unpublished = self._find_unpublished(new)
        try:
            match_schema(unpublished, old)
        except ConnectorError:  # they may fit once the other partitions are replaced
            return []
        self._state.check_owner()
        rename_all(self._location, new)
        self.unstage(new.values())
        return list(new.values())

    def _resume_plan(self) -> None:
        replaced = self._state.load_plan()
        if replaced and is_incremental(self._job.source) and not find_missing(self._location, replaced):
            raise self._incremental_error(replaced)  # release 0.16.0 has made the plan, but has deleted nothing yet
        if replaced is not None:
            self._run_plan(replaced)

    def _run_plan(self, replaced: Sequence[str]) -> None:
        staged = self.staged_files()
        self._state.check_owner()  # after a takeover, `staged` could have the files of a later run
        self._log_plan(staged.values(), replaced)
        not_renamed = rename_all(self._location, staged)
        self._check_published([staged[hidden] for hidden in not_renamed], replaced)
        remove_all(self._location, replaced)
        if "/" in self._location.pattern:  # each file had a directory of its own
            remove_empty_directories(self._location, map(posixpath.dirname, replaced))
        self._state.end_plan(staged.values(), replaced)

    def _log_plan(self, published: Iterable[str], replaced: Sequence[str]) -> None:
        job, folder = self._job, self._layout.folder_url
        emptied = set(map(self._layout.partition_of, replaced))
        written = set(map(self._layout.partition_of, published))
        if emptied:
            partitions = describe_partitions(folder, emptied, len(emptied))
            progress_log.info("job %r: replacing %s (old files: %d)", job.name, partitions, len(replaced))
        if added := written - emptied:
            progress_log.info("job %r: nothing to replace for %s", job.name, describe_partitions(folder, added))

    def _check_published(self, finals: Sequence[str], replaced: Sequence[str]) -> None:
        """Raise ConnectorError if a file that an earlier run should have published has been lost."""
        missing = find_missing(self._location, finals)
        if not missing:
            return
        # A later job may have replaced such a file since it was published, but then also the old files beside it.
        endangered, _ = self._divide_by_partition(replaced, missing)
        if find_missing(self._location, endangered) != endangered:
            raise self._lost_error(missing)

    def _remove_scratch(self) -> None:
        leftovers = self._list_scratch()
        self._state.check_owner()  # after a takeover, they could be the staged files of a later run
        remove_all(self._location, leftovers)
        remove_empty_directories(self._location, [self._scratch])

    def _list_scratch(self) -> list[str]:
        return [f"{self._scratch}/{name}" for name in self._location.names_in(self._scratch)]

    def _incremental_error(self, replaced: Sequence[str]) -> BadRequest:
        partitions = describe_partitions(self._layout.folder_url, map(self._layout.partition_of, replaced))
        return BadRequest(
            f"replace=True would delete other jobs' rows from {partitions}, although the incremental job "
            f"{self._job.name!r} reads only new files: run it again without replace, and it adds its rows"
        )

    def _lost_error(self, names: Sequence[str]) -> ConnectorError:
        remedy = "in a new folder" if is_incremental(self._job.source) else "with replace=True"
        return ConnectorError(
            f"new files of {self._location.url}, such as {names[0]!r}, were removed from the hidden "
            f"directory {self._scratch}, so the old output stays: start a new job {remedy}"
        )


def _reason_to_keep(job: JobContext, *, has_results: bool) -> str:
    """Return why the old files must stay, or "" if they may be replaced."""
    with job.journal.transaction(read_only=True) as tx:
        rows = tx.execute(
            """SELECT sent, delivered,
            (SELECT count(*) FROM palm_emitted WHERE job = palm_jobs.id AND number = ?),
            (SELECT count(*) FROM palm_emitted WHERE job = palm_jobs.id AND failures > 0)
            + (SELECT count(*) FROM palm_rejected_results WHERE job = palm_jobs.id)
            + (SELECT count(*) FROM palm_stream_failures WHERE job = palm_jobs.id AND is_late = 0)
            FROM palm_jobs WHERE id = ? AND token = ?""",
            [FAILED_RESULTS_NUMBER, job.id, job.token],
        )
        is_empty_result = bool(rows) and rows[0][0] <= 0 and empty_input.is_blank(tx, job.id) is False
    if not rows:
        return "the job has been deleted"
    [(sent, delivered, failed_keys, failed_results)] = rows
    if sent <= 0:
        return "" if is_empty_result else "the job has read nothing"
    if not delivered and not failed_keys:  # a reduction leaves its messages unfinished if a key has failed
        return "every message of the job has failed"
    has_failures = delivered < sent or failed_results
    if has_failures and not has_results:
        return "the job has failures and no results"
    return ""
