"""Replaces the files that earlier jobs have left in a folder, for `Files(..., replace=True)`.

The journal has three kinds of record:

- The *old* files are those that other jobs had in the folder when this job first started. No other file is ever
  deleted. Of two jobs, at most one can have the other's files among them, so they never delete both outputs.
- The *staged* files wait in the hidden directory, each with the name under which it will be published.
- The *plan* lists the old files to delete. While it exists, the staged files are being published, and any run of the
  job completes it before it does anything else.
"""

from __future__ import annotations

import hashlib
import logging
import os
import posixpath
import zlib
from typing import Callable, Iterable, Mapping, Sequence

import msgspec

from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.sink.folder_records import FolderRecords
from palm.connectors.files.storage.locations import Location
from palm.connectors.files.storage.many_files import find_missing, remove_all, remove_empty_directories, rename_all
from palm.errors import ConnectorError
from palm.named_jobs.connector import JobContext
from palm.named_jobs.rejections import FAILED_RESULTS_NUMBER

_OLD, _STAGED, _PLAN = b"old", b"staged:", b"plan"
_LOG = logging.getLogger("palm.client")


class Replacement:
    """The replacement of one folder by one job. Any method can be repeated after a crash.

    Names are relative to the root of the location, also those in the hidden directory `scratch`.
    """

    def __init__(self, location: Location, layout: FolderLayout, scratch: str, job: JobContext) -> None:
        self._location, self._layout, self._scratch, self._job = location, layout, scratch, job
        self._records = FolderRecords(job, location.url)

    def open(self) -> None:
        """Note the old files if this is the job's first start, or else complete a replacement that was interrupted."""
        if self._records.get(_OLD) is None:
            self._note_old_files()
        elif (plan := self._records.get(_PLAN)) is not None:
            self._carry_out(_unpack(plan))

    def old_files(self) -> list[str]:
        """Return the files that this job may still delete."""
        stored = self._records.get(_OLD)
        return [] if stored is None else _unpack(stored)

    def staged_name(self, name: str) -> str:
        """Return the place in the hidden directory for a new file. No reader's glob matches its suffix."""
        return f"{self._scratch}/{_digest(name)}.staged"

    def stage(self, files: Mapping[str, str]) -> None:
        """Record complete files in the hidden directory, each with the name under which it will be published."""
        self._records.save({_staged_key(final): _pack([hidden, final]) for hidden, final in files.items()})

    def staged_files(self) -> dict[str, str]:
        pairs = map(_unpack, self._records.starting_with(_STAGED).values())
        return {pair[0]: pair[1] for pair in pairs}

    def finish(self, match_schema: Callable[[list[str], list[str]], None]) -> bool:
        """Publish the staged files and delete the old ones that they replace, unless the job has not earned that.

        `match_schema` gets the staged files and the old ones that will stay, and may raise before anything changes.
        Returns whether files were published.
        """
        if (plan := self._records.get(_PLAN)) is not None:  # the journal was unavailable during the last call
            self._carry_out(_unpack(plan))
        staged, old = self.staged_files(), self.old_files()
        partitions = {self._layout.partition_of(name) for name in staged.values()} or {""}
        replaced = [name for name in old if self._layout.partition_of(name) in partitions]
        if reason := self._reason_to_keep(has_results=bool(staged)):
            if replaced or staged:
                _LOG.warning("%s keeps its old content, because %s", self._location.url, reason)
            if staged:  # a retry may yet publish them
                return False
        elif staged or replaced:
            hidden = self._check_staged(staged)
            match_schema(hidden, [name for name in old if self._layout.partition_of(name) not in partitions])
            if not staged:
                _LOG.warning("emptying %s, because the job has read rows and none had a result", self._location.url)
            self._records.save({_PLAN: _pack(replaced)})
            self._carry_out(replaced)
        self._remove_scratch()
        return bool(staged)

    def _note_old_files(self) -> None:
        names = [name for name in self._layout.list_data_files() if self._job.token not in name]
        self._records.save({_OLD: _pack(name for name in names if self._layout.is_job_file(name))})
        if others := [name for name in names if not self._layout.is_job_file(name)]:
            _LOG.warning(
                "replace=True leaves data files in %s, such as %r (%d in all), and readers of the folder will get "
                "their rows too: it deletes only files that a PALM job has written with the same path and partition_by",
                self._layout.folder_url,
                others[0],
                len(others),
            )

    def _reason_to_keep(self, *, has_results: bool) -> str:
        """Return why the old files must stay, or "" if they may be replaced."""
        with self._job.journal.transaction(read_only=True) as tx:
            rows = tx.execute(
                """SELECT sent, delivered,
                (SELECT count(*) FROM palm_emitted WHERE job = palm_jobs.id AND number = ?),
                (SELECT count(*) FROM palm_emitted WHERE job = palm_jobs.id AND failures > 0)
                + (SELECT count(*) FROM palm_rejected_results WHERE job = palm_jobs.id)
                + (SELECT count(*) FROM palm_stream_failures WHERE job = palm_jobs.id AND is_late = 0)
                FROM palm_jobs WHERE id = ? AND token = ?""",
                [FAILED_RESULTS_NUMBER, self._job.id, self._job.token],
            )
        if not rows:
            return "the job has been deleted"
        [(sent, delivered, failed_keys, failed_results)] = rows
        if not sent:
            return "the job has read nothing"
        if failed_keys:
            return "some keys of the job's reduction have failed"
        if not delivered:
            return "every message of the job has failed"
        if not has_results and (delivered < sent or failed_results):
            return "the job has failures and no results"
        return ""

    def _check_staged(self, staged: Mapping[str, str]) -> list[str]:
        """Return the staged files that are in the hidden directory. Raises ConnectorError if any has been lost."""
        hidden = {f"{self._scratch}/{name}" for name in self._location.names_in(self._scratch)}
        # A file has been published already if the journal has lost the commits since, as in a failover.
        if lost := find_missing(self._location, [final for name, final in staged.items() if name not in hidden]):
            raise self._lost_error(lost)
        return [name for name in staged if name in hidden]

    def _carry_out(self, replaced: Sequence[str]) -> None:
        staged = self.staged_files()
        self._records.save({})  # after a takeover, `staged` could have the files of a later run
        gone = find_missing(self._location, [staged[name] for name in rename_all(self._location, staged)])
        # A later job may have replaced such a file since it was published, but then also the old files beside it.
        incomplete = set(map(self._layout.partition_of, gone))
        endangered = [name for name in replaced if self._layout.partition_of(name) in incomplete]
        if len(find_missing(self._location, endangered)) < len(endangered):
            raise self._lost_error(gone)
        remove_all(self._location, replaced)
        if "/" in self._location.pattern:  # each file had a directory of its own
            remove_empty_directories(self._location, map(posixpath.dirname, replaced))
        records: dict[bytes, bytes | None] = dict.fromkeys([_PLAN, *map(_staged_key, staged.values())])
        if replaced:
            records[_OLD] = _pack(sorted(set(self.old_files()).difference(replaced)))
        self._records.save(records)

    def _lost_error(self, names: Sequence[str]) -> ConnectorError:
        return ConnectorError(
            f"new files of {self._location.url}, such as {names[0]!r}, were removed from the hidden "
            f"directory {self._scratch}, so the old output stays: start a new job with replace=True"
        )

    def _remove_scratch(self) -> None:
        leftovers = self._location.names_in(self._scratch)
        self._records.save({})  # after a takeover, they could be the staged files of a later run
        remove_all(self._location, [f"{self._scratch}/{name}" for name in leftovers])
        remove_empty_directories(self._location, [self._scratch])


def _digest(name: str) -> str:
    """Stand in for a name, which can be too long for a file in the hidden directory and for a key in the journal."""
    return hashlib.blake2b(os.fsencode(name), digest_size=16).hexdigest()


def _staged_key(name: str) -> bytes:
    return _STAGED + _digest(name).encode()


def _pack(names: Iterable[str]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(list(map(os.fsencode, names))))  # a name need not be valid Unicode


def _unpack(packed: bytes) -> list[str]:
    return list(map(os.fsdecode, msgspec.msgpack.decode(zlib.decompress(packed))))
