"""The files that a job has read, and what a new listing adds to them.

The journal has a record for each file. A cursor of names or times would miss files, because uploads finish in any
order, and copies keep their old times. An incremental job records a file once it has read it to its end, and any other
job as soon as it has rows of it. The callers choose the commit for each write.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Callable, NamedTuple, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.source.checksums import ReadFile, are_comparable, checksum_of, is_untouched, version_of
from palm.connectors.files.source.partitions import Partitions
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.text.printable import encodable
from palm.named_jobs.connector import RepeatedFiles
from palm.named_jobs.incremental_runs import count_added
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import FinishedFile, RecordKind
from palm.ports.journal import Transaction

REMEDY = (
    "run a new job with replace=True over all files whose rows are in the folder, or in the partitions that it writes, "
    "because the old output stays otherwise. That is a separate job, and not an incremental one"
)

MAX_NAMED_FILES = 3
"""How many files one warning names."""

_COLUMNS_KEY = b"/"
"""The key of the record that has the types of the partition columns. No file has this name."""

_FULL_PATH = b"\0"
"""Precedes a key that is a full path. The files of an earlier job have such keys, because its root may be another. So
do those of a job that is not incremental.
"""


_decode_known = msgspec.msgpack.Decoder(FinishedFile).decode


FindRepeated = Callable[[Sequence[FileInfo]], Sequence[RepeatedFiles]]
"""Returns those of some files that other jobs have already written to this job's folders."""


class ChangedFile(NamedTuple):
    name: str
    reason: str


@dataclass(slots=True)
class Comparison:
    """The differences between a listing and the finished files.

    Attributes:
        new: The listed files that are to be read, in their order.
        changed: The finished files that each count as a failure.
        text_columns: The partition columns that are text. The others are integers.
        records: What to pass to `FinishedFiles.save`, in the commit that stores those failures. No later comparison
            then reports the same changes, and the columns keep their types.
    """

    new: list[FileInfo] = field(default_factory=list)
    changed: list[ChangedFile] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    text_columns: set[str] = field(default_factory=set)
    records: dict[bytes, bytes | None] = field(default_factory=dict)


class FinishedFiles:
    """One source's records in the journal. `source_index` tells the sources of a `Merge` apart.

    With the source's `root`, the files that an earlier job has read below it get the names that a listing gives them.
    """

    def __init__(self, job: int, source_index: int = 0, *, root: str | None = None) -> None:
        self._root = root
        self._job, self._source_index = job, source_index
        self._records = JobRecords(job, RecordKind.FINISHED_FILES)
        self._stored: dict[bytes, bytes] = {}

    def load(self, tx: Transaction) -> None:
        self._stored = self._records.in_group(tx, self._source_index)
        if self._root is not None:
            prefix = _FULL_PATH + _key_of(self._root)
            for key in [key for key in self._stored if key.startswith(prefix)]:
                self._stored.setdefault(key.removeprefix(prefix), self._stored.pop(key))  # its own record is newer

    def listed_names(self) -> list[str]:
        """Return the names of the finished files, apart from those that are known by their full paths."""
        return [key.decode(errors="surrogatepass") for key in self._stored if _is_name(key)]

    def with_full_paths(self, root: str) -> dict[bytes, bytes]:
        """Return the records for a job that continues this one."""
        prefix = _FULL_PATH + _key_of(root)
        unchanged = {key: value for key, value in self._stored.items() if not _is_name(key)}
        return unchanged | {prefix + key: value for key, value in self._stored.items() if _is_name(key)}

    def __len__(self) -> int:
        """Return how many files were finished at the time of `load`."""
        return len(self._stored) - (_COLUMNS_KEY in self._stored)

    def __contains__(self, name: str) -> bool:
        return _key_of(name) in self._stored

    def get(self, name: str) -> FinishedFile | None:
        return _decode_known(self._stored[_key_of(name)]) if name in self else None

    def get_by_path(self, full_path: str) -> FinishedFile | None:
        """Return a record that was loaded without a root."""
        return self.get(_FULL_PATH.decode() + full_path)

    def compare(
        self, listing: Sequence[FileInfo], location: Location, options: str, find_repeated: FindRepeated
    ) -> Comparison:
        """Compare a listing with the loaded records. `options` comes from `options_checksum`."""
        comparison, touched = Comparison(), list[str]()
        for file in listing:
            known = self.get(file.name)
            if known is None:
                comparison.new.append(file)
            elif known.failed_options not in ("", options):
                self._read_again(file, comparison)
            elif not is_untouched(known, file):
                self._compare_content(file, known, location, comparison, touched)
        if touched:
            comparison.warnings.append(_version_has_changed(touched, location.url))
        if comparison.new:
            _skip_repeated(comparison, location, find_repeated(comparison.new))
        self._settle_columns(comparison, location.url)
        return comparison

    def _compare_content(
        self, file: FileInfo, known: FinishedFile, location: Location, comparison: Comparison, touched: list[str]
    ) -> None:
        checksum = checksum_of(location, file) if known.read_checksum else ""
        has_checksums = are_comparable(checksum, known.read_checksum)
        has_known_size = file.size in (known.size, known.read_size)
        is_changed = not has_known_size or has_checksums and checksum not in (known.checksum, known.read_checksum)
        if is_changed and known.failed_options:
            self._read_again(file, comparison)
            return
        listed = replace(known, size=file.size, version=version_of(file), checksum=checksum, changed_at=file.changed_at)
        if listed != known:
            comparison.records[_key_of(file.name)] = pack(listed)
        if is_changed:
            comparison.changed.append(ChangedFile(file.name, _content_has_changed(file, known, location.url)))
        elif not has_checksums and listed.version != known.version:
            touched.append(file.name)

    def _read_again(self, file: FileInfo, comparison: Comparison) -> None:
        """Forget a file of which no row could be read, so that a crash leaves it partly read like any other."""
        comparison.new.append(file)
        comparison.records[_key_of(file.name)] = comparison.records[self._full_key_of(file.name)] = None

    def _settle_columns(self, comparison: Comparison, url: str) -> None:
        """Keep the type of each partition column that has one, and infer the others from the new files."""
        settled: dict[str, bool] = unpack(self._stored.get(_COLUMNS_KEY) or pack({}))
        found = Partitions([file.name for file in comparison.new])
        for column in sorted(found.text_columns):
            if settled.get(encodable(column)) is False:
                comparison.warnings.append(
                    f"the folders {column}=... in {url} have held integers so far, but a new one does not: "
                    "its value is sent as text, and the others stay integers"
                )
        is_text = {encodable(column): column in found.text_columns for column in found.columns} | settled
        comparison.text_columns = {column for column in is_text if is_text[column]}
        if is_text != settled:
            comparison.records[_COLUMNS_KEY] = pack(is_text)

    def save(self, tx: Transaction, records: dict[bytes, bytes | None]) -> None:
        rows = [(self._source_index, key, value) for key, value in records.items()]
        self._records.save(tx, rows)

    def add(self, tx: Transaction, files: Sequence[ReadFile], rows: int = 0) -> None:
        """Record files as finished, and count them and `rows` for this run. This must be part of the commit that stores
        the last rows of these files.
        """
        self.save(tx, {_key_of(file.info.name): pack(file.to_record()) for file in files})
        count_added(tx, self._job, files=len(files), rows=rows)

    def add_begun(self, tx: Transaction, files: Sequence[ReadFile]) -> None:
        """Record files of a job that is not incremental."""
        self.save(tx, {self._full_key_of(file.info.name): pack(file.to_record()) for file in files})

    def _full_key_of(self, name: str) -> bytes:
        assert self._root is not None, "the source is open"
        return _FULL_PATH + _key_of(self._root + name)


def _skip_repeated(comparison: Comparison, location: Location, repeats: Sequence[RepeatedFiles]) -> None:
    new = {file.name: file for file in comparison.new}
    for repeat in repeats:
        remedy = "" if repeat.is_finished else ". That job has not finished: run it again to complete it"
        comparison.warnings.append(f"skipping input, because {repeat}{remedy}")
        for file in map(new.pop, repeat.names):
            if repeat.is_finished:  # otherwise that job may be given up, and its files removed
                comparison.records[_key_of(file.name)] = pack(ReadFile(file, checksum_of(location, file)).to_record())
    comparison.new = list(new.values())


def _key_of(name: str) -> bytes:
    return name.encode(errors="surrogatepass")


def _is_name(key: bytes) -> bool:
    return key != _COLUMNS_KEY and not key.startswith(_FULL_PATH)


def _content_has_changed(file: FileInfo, known: FinishedFile, url: str) -> str:
    cause = "since the job read it"
    if file.size != known.read_size:
        sizes = "" if None in (known.read_size, file.size) else f"from {known.read_size} to {file.size} bytes "
        cause = f"{sizes}{cause}, perhaps because its upload had not finished"
    return f"{file.name} in {url} has changed {cause}, and is not read again: to load it, {REMEDY}"


def _version_has_changed(names: list[str], url: str) -> str:
    files = ", ".join(names[:MAX_NAMED_FILES])
    if len(names) > MAX_NAMED_FILES:
        files += f" and {len(names) - MAX_NAMED_FILES:,} more"
    return (
        f"the time or ETag of {files} in {url} has changed, and the job has no checksum to compare: "
        f"if the content was corrected, {REMEDY}"
    )
