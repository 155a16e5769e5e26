"""The files that an incremental job has read to their end, and what a new listing adds to them.

The journal has a record for each file. A cursor of names or times would miss files, because uploads finish in any
order, and copies keep their old times. This module only computes: its callers choose the commit for each write.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, Sequence

import msgspec

from palm.connectors.files.source.partitions import Partitions
from palm.connectors.files.storage.locations import FileInfo
from palm.core.text.printable import encodable
from palm.named_jobs.incremental import count_added
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import FinishedFile, InputFile, RecordKind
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
"""Precedes a key that is a full path. The files of an earlier job have such keys, because its root may be another."""


_decode_known = msgspec.msgpack.Decoder(FinishedFile).decode


class ChangedFile(NamedTuple):
    name: str
    reason: str


@dataclass(slots=True)
class Comparison:
    """The differences between a listing and the finished files.

    Attributes:
        new: The listed files that are not finished, in their order.
        changed: The finished files that each count as a failure.
        text_columns: The partition columns that are text. The others are integers.
        records: What to pass to `FinishedFiles.save`, in the commit that stores those failures. No later comparison
            then reports the same changes, and the columns keep their types.
    """

    new: list[FileInfo] = field(default_factory=list)
    changed: list[ChangedFile] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    text_columns: set[str] = field(default_factory=set)
    records: dict[bytes, bytes] = field(default_factory=dict)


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

    def compare(self, listing: Sequence[FileInfo], url: str) -> Comparison:
        """Compare a listing with the loaded records. `url` names the source in messages."""
        comparison, touched = Comparison(), list[str]()
        for file in listing:
            key = _key_of(file.name)
            if key not in self._stored:
                comparison.new.append(file)
                continue
            known, version = _decode_known(self._stored[key]), _version_of(file)
            if (file.size, version) == (known.size, known.version):
                continue
            comparison.records[key] = pack(FinishedFile(known.read_size, file.size, version))
            if file.size in (known.size, known.read_size):
                touched.append(file.name)
            else:
                comparison.changed.append(ChangedFile(file.name, _size_has_changed(file, known, url)))
        if touched:
            comparison.warnings.append(_version_has_changed(touched, url))
        self._settle_columns(comparison, url)
        return comparison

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

    def save(self, tx: Transaction, records: dict[bytes, bytes]) -> None:
        rows = [(self._source_index, key, value) for key, value in records.items()]
        self._records.save(tx, rows)

    def add(self, tx: Transaction, files: Sequence[FileInfo], rows: int = 0) -> None:
        """Record files as finished, and count them and `rows` for this run. This must be part of the commit that stores
        the last rows of these files.
        """
        self.save(
            tx, {_key_of(file.name): pack(FinishedFile(file.size, file.size, _version_of(file))) for file in files}
        )
        dated = (InputFile(file.written_at, encodable(file.name)) for file in files if file.written_at)
        count_added(tx, self._job, files=len(files), rows=rows, oldest=min(dated, default=None))


def _key_of(name: str) -> bytes:
    return name.encode(errors="surrogatepass")


def _is_name(key: bytes) -> bool:
    return key != _COLUMNS_KEY and not key.startswith(_FULL_PATH)


def _version_of(file: FileInfo) -> str:
    # An object store's listing can have more precise times than its answer about one object.
    return file.etag.strip('"') or repr(float(file.written_at))


def _size_has_changed(file: FileInfo, known: FinishedFile, url: str) -> str:
    sizes = "" if None in (known.read_size, file.size) else f" from {known.read_size} to {file.size} bytes"
    return (
        f"{file.name} in {url} has changed{sizes} since the job read it, perhaps because its upload had not finished, "
        f"and is not read again: to load it, {REMEDY}"
    )


def _version_has_changed(names: list[str], url: str) -> str:
    files = ", ".join(names[:MAX_NAMED_FILES])
    if len(names) > MAX_NAMED_FILES:
        files += f" and {len(names) - MAX_NAMED_FILES:,} more"
    return (
        f"the time or ETag of {files} in {url} has changed, but a file that the job has read is not read again: "
        f"if the content was corrected, {REMEDY}"
    )
