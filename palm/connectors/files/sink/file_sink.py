"""Writes results to files, each of which appears atomically.

If the path contains `{id}`, each batch of results is written to its own file. The file name depends only on the batch,
so repeating a write is harmless. Without `{id}`, the batches are saved as part files in a hidden directory, and merged
into one file when the job ends. `record_folder.py` has the partitions and the replacement of a folder.
"""

from __future__ import annotations

import io
import logging
import posixpath
import re
import zlib
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Callable, Iterator, Sequence
from urllib.parse import quote

from palm.connectors.files.formats.csv_writer import CsvWriter, NewColumn
from palm.connectors.files.formats.format_table import FORMATS, format_of
from palm.connectors.files.formats.interfaces import Content
from palm.connectors.files.formats.line_batches import Opener, batches_of_lines
from palm.connectors.files.formats.parquet import import_pyarrow
from palm.connectors.files.formats.result_tables import has_tables
from palm.connectors.files.formats.unstorable import StorableCheck
from palm.connectors.files.formats.writers import encode_lines, write_file
from palm.connectors.files.read_options import Format, ReadOptions
from palm.connectors.files.sink.folder_layout import file_name_for
from palm.connectors.files.sink.index_check import IndexCheck
from palm.connectors.files.sink.later_jobs import is_file_replaced, mark_file_replaced, warn_of_discarded
from palm.connectors.files.sink.merge_progress import MergeProgress
from palm.connectors.files.sink.record_folder import Attempt, RecordFolder
from palm.connectors.files.sink.repeated_output import RepeatedOutput
from palm.connectors.files.sink.sink_state import SinkState
from palm.connectors.files.sink.source_end import never_ends
from palm.connectors.files.storage.concurrency import for_each
from palm.connectors.files.storage.locations import FileInfo, Location, error_text, is_chained, split_compression
from palm.connectors.files.storage.many_files import find_missing, real_paths, remove_all, remove_directory, rename_all
from palm.connectors.files.write_options import WriteOptions
from palm.errors import BadRequest, ConnectorError, PalmError, ResultRejected
from palm.named_jobs import empty_input
from palm.named_jobs.connector import JobContext, Output
from palm.named_jobs.failure_limit import FailureLimit
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import ColumnType

if TYPE_CHECKING:
    from palm.connectors.files.formats.parquet_writer import FolderSchema, Schema

LINGER_S = 5.0
"""How long results are collected for one file, so that a slow job does not write thousands of tiny files."""

_LOG = logging.getLogger("palm.client")
OPENED_MARKER = "opened"
"""The file that is in the hidden directory from the start of a run until `finish`."""

_WITHHELD_KEY = b"withheld"
"""The key of the record which says that the parts of a single file have been left in the hidden directory."""

_PLACEHOLDER = re.compile(r"(?!\{id\})\{\w*\}")
_BINARY_SUFFIX = re.compile(
    r"\.(xls[xmb]?|ods|numbers|docx?|pdf|avro|orc|arrows?|feather|ipc|db|sqlite3?|duckdb|mdb|accdb|dbf|h5|hdf5|nc|np[yz]"
    r"|pkl|pickle|msgpack|bson|sav|dta|sas7bdat|rds|mat|png|jpe?g|gif|tiff?|webp|wav|mp[34]|tar|tgz|7z|rar|br|snappy)$",
    re.IGNORECASE,
)
_MEDIA_SUFFIX = re.compile(r"\.(png|jpe?g|gif|tiff?|webp|wav|mp[34]|pdf)", re.IGNORECASE)
_ESCAPES_NOTE = "escapes formulas"
_SAMPLE_BYTES = 1024
_START_OF_JSON = re.compile(rb"[\[{][^\x00-\x08]+")
"""Matches the start of an object or an array. A binary file that begins with a bracket soon has a control byte."""


class FileSink:
    """The implementation of `Files` as a sink."""

    def __init__(
        self, location: Location, options: ReadOptions, job: JobContext, write_options: WriteOptions | None = None
    ) -> None:
        self._write_options = write_options = write_options or WriteOptions()
        self._location = location
        self._job = job
        self._limit = job.failure_limit or FailureLimit()
        self._target = target = location.pattern
        self._is_single_file = "{id}" not in target
        stem = split_compression(target)[0]
        fallback: Format = "jsonl" if stem.lower().endswith(".json") else "lines"
        self.format: Format = options.format or format_of(stem) or (fallback if self._is_single_file else "whole")
        self._traits = FORMATS[self.format]
        delimiter = options.delimiter or ("\t" if stem.lower().endswith(".tsv") else ",")
        spreadsheet = options.spreadsheet
        if spreadsheet is None and self.format == "csv" and _has_begun_unescaped(job):
            spreadsheet = False
        self.csv_options = delimiter, spreadsheet
        self.is_parquet_folder = self.format == "parquet" and not self._is_single_file
        self._csv = CsvWriter(delimiter, spreadsheet=spreadsheet)
        self._index_check = IndexCheck(location.url, self.format, job.types or JobTypes())
        self.scratch = f".palm-{job.token}-{zlib.crc32(ascii(target).encode()):08x}"
        self.uploads_each_result = self._traits.is_whole and location.has_buckets
        self.linger_s = 0.0 if self._traits.is_whole else LINGER_S
        with self._translate_errors():
            is_special = self._is_single_file and (self._traits.is_whole or location.is_special())
        if "*" in target or is_special:
            raise BadRequest(f"{location.url} does not name output files: use 'out.jsonl' or 'out/{{id}}.jsonl'")
        suffix = _BINARY_SUFFIX.search(stem)
        if suffix and self._is_single_file and options.format is None:
            raise BadRequest(f"{location.url} cannot be written as {suffix[0]}: {_advice_for_suffix(suffix[0])}")
        self._unchecked_suffix = suffix[0] if suffix and self._traits.is_whole else None
        """The binary suffix of a sink with a file for each result, until the first result has been checked for JSON."""
        if self._is_single_file and (placeholder := _PLACEHOLDER.search(target)):
            _LOG.warning("%s is the name of one file: only {id} is replaced, and not %s", location.url, placeholder[0])
        if not self._is_single_file and (placeholder := _PLACEHOLDER.search(location.url)):
            _LOG.warning(
                "%s has %s as part of a name, because only {id} is replaced: for a folder for each value of a column, "
                "pass partition_by=%r",
                location.url,
                placeholder[0],
                placeholder[0][1:-1],
            )
        self._expects_text = options.format is None and format_of(stem) is None and self.format == "lines"
        for option in ("encoding", "skip_lines", "columns", "types", "decimal", "date_format", "nulls", "quoting"):
            if getattr(options, option) or getattr(options, option) is False:
                raise BadRequest(f"{option}= applies only to reading, and not to the sink {location.url}")
        if options.spreadsheet and self.format != "csv":
            raise BadRequest(f"spreadsheet=True applies only to CSV files, and not to {location.url}")
        self._check_write_options()
        if self.format == "parquet":
            import_pyarrow()
        self._folder: RecordFolder | None = None
        if not self._is_single_file and not self._traits.is_whole:
            self._folder = RecordFolder(location, self.format, write_options, self.scratch, job)
        with self._translate_errors():  # fails before any work is done if the directory is not writable
            if self._folder is not None:
                self._folder.open(self._write_marker)
                return
            location.check_bucket()
            self._check_withheld_parts()
            # Only `finish` removes "opened". If outputs have been written since, the file holds their results, even if
            # the journal has lost the record of that merge.
            if self._is_single_file and self._has_outputs() and OPENED_MARKER not in location.names_in(self.scratch):
                self._write_bytes(f"{self.scratch}/append", b"")
            self._write_marker()

    @property
    def location(self) -> Location:
        return self._location

    def _check_withheld_parts(self) -> None:
        """Raise ConnectorError if they are gone, or the file would get only the retried rows."""
        location = self._location
        if self._limit.record is None or SinkState(self._job, location.key).get(_WITHHELD_KEY) is None:
            return
        if OPENED_MARKER not in location.names_in(self.scratch):
            raise ConnectorError(
                f"the new rows of {location.url} were removed from the hidden directory {self.scratch}, so the old "
                "output stays: start a new job"
            )

    def _write_marker(self) -> None:
        marker = f"{self.scratch}/{OPENED_MARKER}"
        if not self._location.has_buckets:
            self._write_bytes(marker, b"")
            return
        # Credentials that cannot read or delete must fail now, and not between the new files and the old ones.
        self._write_bytes(f"{marker}.tmp", b"")
        rename_all(self._location, {f"{marker}.tmp": marker})

    def _check_write_options(self) -> None:
        options, url = self._write_options, self._location.url
        if options.partition_by and (self._is_single_file or not self._traits.has_rows):
            raise BadRequest(
                f"partition_by needs a folder of CSV, JSON Lines or Parquet files, and not {url}: use a path such as "
                "'out/{id}.parquet'"
            )
        if options.replace and self._traits.is_whole:
            raise BadRequest(
                f"replace=True cannot be used with {url}, which gets a file for each result: use a folder of record "
                "files, such as 'out/{id}.jsonl'"
            )
        if options.replace and never_ends(self._job.source):
            raise BadRequest(
                f"replace=True changes {url} when the job has finished, but its source never ends: omit it, or pass "
                "follow=False to the source"
            )

    def write(self, output: Output) -> None:
        is_repeating = self._job.is_repeating is not None and self._job.is_repeating()
        if is_repeating and self.format == "parquet":
            self._write_again(output)
        else:
            self._write_output(output)
        self._index_check.check(output.payloads)

    @property
    def takes_blocks(self) -> bool:
        return self.is_parquet_folder and not self._write_options.partition_by

    def write_blocks(self, output: Output, blocks: Sequence[tuple[int, bytes]]) -> bool:
        """Implements `FileConnector._palm_write_blocks`."""
        assert self._folder is not None, "the sink takes blocks"
        with self._translate_errors():
            return self._folder.write_with_blocks(output, blocks)

    def find_unstorable(self, output: Output) -> dict[int, ResultRejected]:
        """Return the errors of `StorableCheck`, by the index of their result."""
        if self.format != "parquet" or has_tables(output.payloads):
            return {}
        try:
            lines = encode_lines(output, self.format)
        except ResultRejected:  # halving finds the result that is not JSON
            return {}
        with self._translate_errors():
            stored = self._folder.schema().load() if self._folder else None
            check = StorableCheck(output.types, stored, self._write_options.partition_by)
            return dict(check.find_all(lines))

    def _write_again(self, output: Output) -> None:
        with self._translate_errors():
            repeated = self._repeated_output
            try:
                self._write_output(output)
            except ResultRejected:
                repeated.on_rejected(output.id)
                raise
            repeated.on_written(output.id)

    @cached_property
    def _repeated_output(self) -> RepeatedOutput:
        if self._folder is not None:
            return RepeatedOutput(self._folder.list_output_ids(), self._folder.remove_files)
        parts = [name for name in self._location.names_in(self.scratch) if name.endswith(".part")]
        ids = {f"{self.scratch}/{name}": name.removesuffix(".part") for name in parts}
        return RepeatedOutput(ids, self._remove_parts)

    def _remove_parts(self, names: list[str]) -> None:
        SinkState(self._job, self._location.key).check_owner()  # a new owner may have written them again
        remove_all(self._location, names)

    def _write_output(self, output: Output) -> None:
        with self._translate_errors():
            if self._traits.is_whole:
                self._write_whole_files(output)
                return
            if self.format == "parquet" and self._folder is not None:
                self._warn_of_pairs()
                self._folder.write_parquet(output)
                self._warn_of_text_columns()
                return
            if self.format == "parquet" and has_tables(output.payloads):
                self._write_table_part(output)
                return
            lines = encode_lines(output, self.format, self._write_options.partition_by)
            if not lines:  # the results were empty tables
                return
            if self.format == "parquet":
                StorableCheck(output.types).check(lines)
            self._warn_of_pairs()
            if self._expects_text:
                self._warn_if_binary(lines)
            if self._folder is None:
                self._write_bytes(f"{self.scratch}/{output.id}.part", lines)
            else:
                self._folder.write_text(output, lines, partial(self._write_lines, output.types))

    def _write_whole_files(self, output: Output) -> None:
        # If an id is repeated, its last result must win, in whatever order the uploads end.
        contents = {file_name_for(self._target, id): payload for id, payload in output}
        for_each(self._location, lambda name: self._write_bytes(name, contents[name]), list(contents))
        if output.payloads:
            self._warn_if_json(output.payloads[0][:_SAMPLE_BYTES])

    def _write_lines(self, types: ColumnType, name: str, final: str, lines: bytes, columns: Sequence[str]) -> None:
        self._write_file(name, final, [lambda: io.BytesIO(lines)], types, columns=columns)

    def _write_table_part(self, output: Output) -> None:
        from palm.connectors.files.sink.fitting import fit_results
        from palm.connectors.files.sink.table_parts import write_part  # imports pyarrow

        schema = self._folder_schema()
        stored = schema.load()
        if fitted := fit_results(output, stored, self._job.types or JobTypes()):
            schema.change(stored, fitted.schema, None)
            with self._location.open_for_writing(f"{self.scratch}/{output.id}.part", self.scratch) as file:
                write_part(file, fitted.tables)

    def _warn_of_pairs(self) -> None:
        if self._traits.has_columns and self._job.types:
            self._job.types.warn_of_pairs(self._location.url)

    def _warn_of_text_columns(self) -> None:
        types = self._job.types
        if self.format != "parquet" or types is None or not types.lost:
            return
        from palm.connectors.files.sink.text_columns import has_warned, warn_of_text_columns  # imports pyarrow

        if has_warned(types):  # reading the schema costs a query
            return
        schema = self._schema_of_file() if self._is_single_file else self._folder_schema().load()
        if schema is not None:
            warn_of_text_columns(types, self._location.url, schema)

    def _schema_of_file(self) -> Schema | None:
        from pyarrow.parquet import read_schema

        # As in `_check_published_file`, a read that serves only a warning must not stop the job.
        with suppress(Exception), self._location.open_for_reading(self._target) as file:
            return read_schema(file)
        return None

    def _warn_if_binary(self, lines: bytes) -> None:
        try:
            lines.decode()
        except UnicodeDecodeError:
            self._expects_text = False
            _LOG.warning(
                "%s is one file with a line for each result, but the results are not text: "
                "to get a file for each result, start a new job with a path such as 'out/{id}'",
                self._location.url,
            )

    def _warn_if_json(self, start_of_result: bytes) -> None:
        suffix, self._unchecked_suffix = self._unchecked_suffix, None
        if suffix and _START_OF_JSON.fullmatch(start_of_result):
            _LOG.warning(
                "%s gets a file of JSON for each result, because PALM does not convert results to %s: %s",
                self._location.url,
                suffix,
                _advice_for_suffix(suffix),
            )

    def _write_bytes(self, name: str, content: bytes) -> None:
        with self._location.open_for_writing(name, self.scratch, compress_as=name) as file:
            file.write(content)

    def _folder_schema(self) -> FolderSchema:
        from palm.connectors.files.formats.parquet_writer import FolderSchema  # imports pyarrow

        return FolderSchema(self._job, self._location)

    # -- the files that the workers of a direct job have written to the hidden directory ------------------------------

    def stored_schema(self) -> bytes | None:
        return self._folder_schema().load_serialized() if self.format == "parquet" else None

    def earlier_floats(self) -> bytes | None:
        floats = self._folder.earlier_floats if self._folder else None
        return None if floats is None else floats.serialize().to_pybytes()

    def prepare_first_schema(self) -> None:
        """See `RecordFolder.prepare_first_schema`."""
        assert self._folder is not None, "the sink is a Parquet folder"
        self._folder.prepare_first_schema()

    def adopt_schema(self, schema: bytes, withheld: Sequence[str] = ()) -> bool:
        """See `FolderSchema.adopt`. `withheld` names the workers' files that are committed but not published."""
        with self._translate_errors():
            types = self._job.types.result() if self._job.types else None
            paths = [f"{self.scratch}/{name}" for name in withheld]
            files = self._folder.written_files(types, paths) if self._folder else None
            return self._folder_schema().adopt(schema, files)

    def find_missing(self, names: Sequence[str]) -> str | None:
        """Return one of the workers' files that is not in the hidden directory, or None."""
        with self._translate_errors():
            for path in find_missing(self._location, [f"{self.scratch}/{name}" for name in names]):
                if not self._location.exists(path):  # on some servers, a new object is not listed at once
                    return posixpath.basename(path)
        return None

    def publish(self, attempts: Sequence[Attempt]) -> None:
        """Move committed files to their places, or make them parts of the single file, unless that has been done."""
        self._warn_of_pairs()
        with self._translate_errors():
            if self._folder is not None:
                self._folder.publish(attempts)
                self._warn_of_text_columns()
            else:
                rename_all(self._location, {f"{self.scratch}/{name}": self._place_of(id) for name, id, _ in attempts})
            if self._unchecked_suffix and attempts:
                _, first_id, _ = attempts[0]
                self._check_published_file(self._place_of(first_id))

    def _check_published_file(self, name: str) -> None:
        """Check for JSON, once. A failed read must not stop the job, because it serves only a warning."""
        sample = b""
        # A consumer may have taken the file already, and every filesystem has its own exceptions.
        with suppress(Exception), self._location.open_for_reading(name) as file:
            sample = file.read(_SAMPLE_BYTES)
        self._warn_if_json(sample)

    def _place_of(self, id: str) -> str:
        if self._is_single_file:
            return f"{self.scratch}/0-{quote(id, safe='')}.part"  # sorts before the part of any commit
        return file_name_for(self._target, id)

    # -- the start and the end of a job -------------------------------------------------------------------------------

    def find_overwritten(self, source: Location, files: Sequence[FileInfo] | None = None) -> str | None:
        """Return the path of one of the source's files that this sink may write or delete, or None.

        `files` spares a listing of the source.
        """
        location = self._location
        is_comparable = type(source.fs) is type(location.fs)
        if not (is_comparable or self._write_options.replace and is_chained(source.url)):
            return None
        with self._translate_errors():
            paths = real_paths(source, source.matches() if files is None else files)
            if self._folder is not None:
                return self._folder.find_input(source, paths)
        output = re.compile(".+".join(map(re.escape, (location.root + self._target).split("{id}"))))
        return next((path for real, path in paths.items() if is_comparable and output.fullmatch(real)), None)

    def finish(self) -> None:
        with self._translate_errors():
            if self._folder is not None:
                self._folder.finish()
                self._warn_of_text_columns()  # the notice of an earlier stage can arrive after the last write
                return
            if self._is_single_file:
                if self._withhold():
                    return
                self._merge()
            remove_directory(self._location, self.scratch)

    def _withhold(self) -> bool:
        """Return whether the parts must wait for a later run, because the job has too many failures."""
        location, limit = self._location, self._limit
        with self._job.journal.transaction(read_only=True) as tx:
            is_exceeded = limit.is_exceeded(tx, self._job.id)
        if is_exceeded and self._last_merged() is None:  # otherwise the file is the job's own
            names = location.names_in(self.scratch)
            has_new_parts = "append" not in names and any(name.endswith(".part") for name in names)
            is_withheld = has_new_parts and (limit.is_reducing or location.exists(self._target))
        else:
            is_withheld = False
        if is_withheld or limit.record is not None:
            SinkState(self._job, location.key).save({_WITHHELD_KEY: b"" if is_withheld else None})
        limit.has_withheld |= is_withheld
        return is_withheld

    def _merge(self) -> None:
        """Merge the new part files into the output file, after any results that this job has already written there.

        The merged output is written to a temporary file that is named after the last part file. The temporary file's
        name is recorded in the journal before the temporary file replaces the output file. Each part is therefore
        merged exactly once, even after a crash at any step. A job that has failures and no results keeps the old file.
        """
        location, scratch = self._location, self.scratch
        merged = self._last_merged()
        names = location.names_in(scratch)
        has_merged = merged is not None or "append" in names
        if self._limit.record is not None and is_file_replaced(self._job, location):
            warn_of_discarded(self._job, location.url)
            return
        if f"{merged}.merged" in names:
            location.rename(f"{scratch}/{merged}.merged", self._target)
        ids = sorted(name.removesuffix(".part") for name in names if name.endswith(".part"))
        ids = [part_id for part_id in ids if not merged or part_id > merged]
        if not ids and (has_merged or self._keeps_old_file() and location.exists(self._target)):
            return
        last = ids[-1] if ids else ""
        parts = [partial(location.open_for_reading, f"{scratch}/{part_id}.part") for part_id in ids]
        is_appending = has_merged and location.exists(self._target)
        open_existing = partial(location.open_for_reading, self._target) if is_appending else None
        types = self._job.types.result() if self._job.types else None
        progress = MergeProgress(self._job, location.url, parts)
        self._write_file(
            f"{scratch}/{last}.merged", self._target, progress.parts, types, open_existing, progress.restart
        )
        progress.finish()
        self._record_merge(merged, last)
        location.rename(f"{scratch}/{last}.merged", self._target)
        self._warn_of_text_columns()

    def _write_file(
        self,
        name: str,
        compress_as: str,
        parts: Sequence[Opener],
        types: ColumnType,
        open_existing: Opener | None = None,
        on_restart: Callable[[], None] = lambda: None,
        columns: Sequence[str] = (),
    ) -> None:
        content = Content(
            read_batches=partial(batches_of_lines, parts),
            types=types,
            csv=self._csv,
            open_existing=open_existing,
            dicts=self._job.types.dict_columns() if self._job.types else (),
            columns=columns,
        )
        open_file = partial(self._location.open_for_writing, name, self.scratch, compress_as=compress_as)
        if self.format == "parquet" and (schema := self._folder_schema().load()) is not None:  # it has had tables
            from palm.connectors.files.sink.table_parts import merge_parts  # imports pyarrow

            merge_parts(open_file, schema, parts, open_existing, types)
            return
        try:
            with open_file() as file:
                write_file(file, self.format, replace(content, may_restart=True))
        except NewColumn:
            on_restart()
            with open_file() as file:
                write_file(file, self.format, content)

    def _has_outputs(self) -> bool:
        with self._job.journal.transaction(read_only=True) as tx:
            return bool(tx.execute("SELECT 1 FROM palm_sinks WHERE job = ? LIMIT 1", [self._job.id]))

    def _keeps_old_file(self) -> bool:
        """Whether a job without results leaves the single file as it is, instead of emptying it."""
        if self._has_failures():
            return True
        with self._job.journal.transaction(read_only=True) as tx:
            if tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND sent > 0", [self._job.id]):
                return False
            is_blank = empty_input.is_blank(tx, self._job.id)
        if is_blank and self._location.exists(self._target):
            _LOG.warning("%s keeps its old content, because the job has read nothing", self._location.url)
        return self._write_options.replace if is_blank is None else is_blank

    def _has_failures(self) -> bool:
        with self._job.journal.transaction(read_only=True) as tx:
            return bool(
                tx.execute("SELECT 1 FROM palm_failures WHERE job = ? LIMIT 1", [self._job.id])
                or tx.execute("SELECT 1 FROM palm_rejected_results WHERE job = ? LIMIT 1", [self._job.id])
                or tx.execute(
                    "SELECT 1 FROM palm_stream_failures WHERE job = ? AND is_late = 0 LIMIT 1", [self._job.id]
                )
                or tx.execute("SELECT 1 FROM palm_emitted WHERE job = ? AND failures > 0 LIMIT 1", [self._job.id])
            )

    def _last_merged(self) -> str | None:
        with self._job.journal.transaction(read_only=True) as tx:
            rows = tx.execute(
                "SELECT last_part FROM palm_merged_files JOIN palm_jobs ON id = job WHERE token = ? AND path = ?",
                [self._job.token, self._location.key],
            )
        return rows[0][0] if rows else None

    def _record_merge(self, before: str | None, last: str) -> None:
        with self._job.journal.transaction() as tx:
            changed = tx.execute(
                """INSERT INTO palm_merged_files (job, path, last_part) SELECT id, ?, ? FROM palm_jobs WHERE token = ?
                ON CONFLICT (job, path) DO UPDATE SET last_part = excluded.last_part
                WHERE palm_merged_files.last_part = ? RETURNING job""",
                [self._location.key, last, self._job.token, before],
            )
            if changed and before is None:
                mark_file_replaced(tx, self._job, self._location)
        if not changed:
            raise ConnectorError(f"another process has written {self._location.url} or deleted the job")

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except PalmError:
            raise
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{self._location.url} cannot be written: {error_text(error)}") from error


def _has_begun_unescaped(job: JobContext) -> bool:
    """Whether a release up to 0.16.0 has begun the job. Its output has raw cells, and must not mix in escaped ones."""
    if job.warnings.load_note(_ESCAPES_NOTE, ""):
        return False
    with job.journal.transaction(read_only=True) as tx:
        if tx.execute("SELECT 1 FROM palm_jobs WHERE id = ? AND sent > 0", [job.id]):
            return True
    job.warnings.save_note(_ESCAPES_NOTE, "", b"1")
    return False


def _advice_for_suffix(suffix: str) -> str:
    if _MEDIA_SUFFIX.fullmatch(suffix):  # nobody expects PALM to convert rows to these
        return f"return a file's bytes, and use a path such as 'out/{{id}}{suffix}' for a file for each result"
    return (
        f"write rows to .csv, .jsonl or .parquet. A path with {{id}} stores each result unchanged, so use it with "
        f"{suffix} only if the function returns the bytes of a whole {suffix} file"
    )
