"""A sink's folder of record files: one file for each output and partition, with one schema if they are Parquet."""

from __future__ import annotations

import io
import logging
import os
from contextlib import suppress
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, Callable, Mapping, NamedTuple, Sequence

from palm.connectors.files.formats.csv_format import column_names
from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.job_files import OLD_FILES_KEY
from palm.connectors.files.read_options import Format
from palm.connectors.files.sink.folder_layout import FolderLayout
from palm.connectors.files.sink.partitioning import (
    NULL_FOLDER,
    PartitionCount,
    Partitioner,
    null_columns_in,
)
from palm.connectors.files.sink.replacement import Replacement
from palm.connectors.files.sink.sink_state import SinkState
from palm.connectors.files.sink.source_end import surely_ends
from palm.connectors.files.storage.concurrency import BackgroundCall, for_each
from palm.connectors.files.storage.first_readable import AllArchived, read_first
from palm.connectors.files.storage.locations import Location, is_chained, split_compression
from palm.connectors.files.storage.many_files import remove_all, remove_directory, rename_all
from palm.connectors.files.write_options import WriteOptions
from palm.errors import ResultRejected
from palm.named_jobs.connector import FileConnector, JobContext, Output
from palm.named_jobs.incremental import is_incremental
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import ColumnType

if TYPE_CHECKING:
    from palm.connectors.files.formats.parquet_writer import FolderSchema, Schema, WrittenFiles
    from palm.connectors.files.sink.type_conflicts import TypeCheck

_LOG = logging.getLogger("palm.client")
_HAS_LOOKED = b"looked"
"""The key of the record which says that the job has looked for the files of other jobs."""


class Attempt(NamedTuple):
    """A file that a worker of a direct job has written. `name` is its name in the hidden directory."""

    name: str
    id: str
    partition: str = ""


class RecordFolder:
    """Places the files of one run. With `replace`, they stay in the hidden directory `scratch` until `finish`."""

    def __init__(
        self, location: Location, format: Format, options: WriteOptions, scratch: str, job: JobContext
    ) -> None:
        self._location, self._format, self._scratch, self._job = location, format, scratch, job
        self._state = SinkState(job, location.key)
        self._columns = options.partition_by
        self._layout = FolderLayout(location, options.partition_by)
        self._partitioner = Partitioner(options.partition_by, location, format) if options.partition_by else None
        self._is_incremental = is_incremental(job.source)
        # Such a job may still have staged files, so it stages those of one more run.
        self._has_dropped_replace = (
            self._is_incremental and not options.replace and bool(self._state.get(OLD_FILES_KEY))
        )
        is_staging = options.replace or self._has_dropped_replace
        self._replacement = Replacement(location, self._layout, scratch, job) if is_staging else None
        self._partition_count = PartitionCount(location.url)
        self._own_tokens = job.earlier_tokens | {job.token}
        self._type_check: TypeCheck | None = None
        self._inherited_floats: Schema | None = None
        self._early_listing: BackgroundCall[list[str]] | None = None
        self._header: list[str] = []
        """The columns that the partitions of this run have had so far."""

    def open(self, check_access: Callable[[], None]) -> None:
        """Prepare for a run. Nothing is changed or recorded unless `check_access` returns."""
        may_look_now = self._replacement is None and surely_ends(self._job.source) and not self._columns
        must_look = may_look_now and self._state.get(_HAS_LOOKED) is None
        has_listed = must_look and self._layout.keep_top()
        if not has_listed:  # a listing shows that the bucket exists
            self._location.check_bucket()
        check_access()
        if self._format == "parquet" and self._job.earlier_tokens:
            from palm.connectors.files.sink.earlier_floats import inherit_floats  # imports pyarrow

            self._inherited_floats = inherit_floats(self._job, self._location.url)
        if self._replacement is not None and not self._has_dropped_replace:
            self._replacement.open()
        elif must_look:
            self._warn_of_other_jobs()
            self._layout.forget_top()

    def finish(self) -> None:
        if self._replacement is None:
            if self._state.get(_HAS_LOOKED) is None:
                self._warn_of_other_jobs()  # the source has ended, so it is not a stream, and the partitions are known
            remove_directory(self._location, self._scratch)
        elif self._has_dropped_replace:
            self._replacement.finish_without_deleting()
        elif published := self._replacement.finish(self._match_schema):
            self._warn_of_later_jobs()
            # The files have got the types of the old ones, but other jobs may have written since the first run.
            if self._is_incremental and self._format == "parquet":
                self._open_type_check().compare_file(max(published, key=os.path.basename))

    # -- writing ------------------------------------------------------------------------------------------------------

    def write_text(self, output: Output, lines: bytes, write: Callable[[str, str, bytes, Sequence[str]], None]) -> None:
        """Write an output's lines. `write` gets a file's name, its final name, its lines and its first columns."""
        groups = {"": lines}
        if self._partitioner is not None:
            partitioned = self._partitioner.split_lines(lines, output.types)
            groups = partitioned.groups()
            if FORMATS[self._format].has_header:
                self._header = column_names([partitioned.lines], self._header)

        def write_group(name: str, final: str, partition: str) -> None:
            write(name, final, groups[partition], self._header)

        self._write_files(output.id, list(groups), write_group)

    def write_parquet(self, output: Output) -> None:
        self._write_groups(output.id, self._fit(output))

    def write_with_blocks(self, output: Output, blocks: Sequence[tuple[int, bytes]]) -> bool:
        """Implements `FileConnector._palm_write_blocks`."""
        try:
            groups = self._fit(output, blocks)
        except ResultRejected:
            return False
        self._write_groups(output.id, groups)
        return bool(groups)

    def _write_groups(self, id: str, groups: dict[str, list[Any]]) -> None:
        from palm.connectors.files.formats.parquet_writer import write_tables  # imports pyarrow

        if groups and self._replacement is None:
            tables = next(iter(groups.values()))
            self._open_type_check().compare(tables[0].schema)

        def write_group(name: str, final: str, partition: str) -> None:
            tables = groups[partition]
            write_tables(content := io.BytesIO(), tables[0].schema, tables)
            with self._location.open_for_writing(name, self._scratch, compress_as=final) as file:
                file.write(content.getbuffer())

        self._write_files(id, list(groups), write_group)

    def _fit(self, output: Output, blocks: Sequence[tuple[int, bytes]] = ()) -> dict[str, list[Any]]:
        """Return the tables of each partition, in the folder's schema. Raises ResultRejected before any change.

        Returns nothing if there are no rows, or if one of the `blocks` may not fit that schema.
        """
        from palm.connectors.files.sink.block_tables import with_blocks  # imports pyarrow
        from palm.connectors.files.sink.fitting import fit_results
        from palm.connectors.files.sink.partition_tables import group_tables

        schema, files = self.schema(), self.written_files(output.types)
        stored, types = schema.load(), self._job.types or JobTypes()
        fit = partial(fit_results, earlier_floats=self.earlier_floats, read_written=files.read_all)
        fitted = fit(output, stored, types, self._partitioner) if output.payloads or not blocks else None
        if blocks:
            fitted = with_blocks(fitted, len(output), blocks, stored, output.types)
        if fitted is None:
            return {}
        schema.change(stored, fitted.schema, files)
        if self._partitioner is None:
            return {"": fitted.tables}
        return {partition: [table] for partition, table in group_tables(fitted.tables, fitted.partitions)}

    def _write_files(self, id: str, partitions: Sequence[str], write: Callable[[str, str, str], None]) -> None:
        finals = {partition: self._final_name(id, partition) for partition in partitions}
        self._note_partitions(partitions)
        names = finals
        if self._replacement is not None:
            names = {partition: self._staged_name(self._replacement, final) for partition, final in finals.items()}
        for_each(self._location, lambda partition: write(names[partition], finals[partition], partition), partitions)
        if self._replacement is not None and partitions:
            self._replacement.stage({names[partition]: finals[partition] for partition in partitions})

    def publish(self, attempts: Sequence[Attempt]) -> None:
        """Give committed files their places, unless that has been done."""
        finals = {f"{self._scratch}/{name}": self._final_name(id, partition) for name, id, partition in attempts}
        self._note_partitions([attempt.partition for attempt in attempts])
        if self._replacement is None:
            if self._format == "parquet" and self._open_type_check().other_file:
                self._open_type_check().compare(self.schema().load())
            rename_all(self._location, finals)
        elif self._staged_suffix:
            staged = {name: self._staged_name(self._replacement, final) for name, final in finals.items()}
            rename_all(self._location, staged)
            self._replacement.stage({staged[name]: final for name, final in finals.items()})
        else:
            self._replacement.stage(finals)

    def list_output_ids(self) -> dict[str, str]:
        """Return the id of each file's output, by its final name. With `replace`, only staged files count."""
        names = self._replacement.staged_files().values() if self._replacement else self._published_files()
        return {name: id for name in names if (id := self._layout.output_id_of(name))}

    def remove_files(self, names: list[str]) -> None:
        """Take files of `list_output_ids` out of the job's output."""
        if self._replacement is not None:
            self._replacement.unstage(names)
            return
        self._state.check_owner()  # a new owner may have written them again
        remove_all(self._location, names)

    def _note_partitions(self, partitions: Sequence[str]) -> None:
        for partition in partitions:
            if self._format == "parquet" and NULL_FOLDER in partition:
                self._warn_of_missing_values(partition)

    def _warn_of_missing_values(self, partition: str) -> None:
        folder = self._layout.folder_url
        for column in null_columns_in(partition):
            self._job.warnings.warn(
                "missing partition value",
                f"{folder} {column}",
                f"rows without a value for {column!r} go to {partition.rstrip('/')} in {folder}, which stops "
                "pandas.read_parquet: pass it partitioning=pyarrow.dataset.partitioning(flavor='hive'), or let the "
                "function return a value for every row",
            )

    def _final_name(self, id: str, partition: str) -> str:
        name = self._layout.name_for(f"{self._job.token}-{id}", partition)
        self._partition_count.add(partition)
        return name

    def _staged_name(self, replacement: Replacement, final: str) -> str:
        return replacement.staged_name(final) + self._staged_suffix

    @property
    def _staged_suffix(self) -> str:
        """The suffix of a compressed Parquet file, which may have to be read again to change its schema."""
        pattern = self._location.pattern
        return pattern.removeprefix(split_compression(pattern)[0]) if self._format == "parquet" else ""

    # -- the schema ---------------------------------------------------------------------------------------------------

    def schema(self) -> FolderSchema:
        from palm.connectors.files.formats.parquet_writer import FolderSchema  # imports pyarrow

        return FolderSchema(self._job, self._location)

    @cached_property
    def earlier_floats(self) -> Schema | None:
        """The argument for `fit_results`. It needs the functions' hints, which are not yet known in `open`."""
        if not self._inherited_floats:
            return None
        from palm.connectors.files.sink.earlier_floats import without_declared_integers  # imports pyarrow

        return without_declared_integers(self._inherited_floats, self._job)

    def prepare_first_schema(self) -> None:
        """Begin to list the job's files in a bucket, because the first schema must be applied to any that exist."""
        if self._location.has_buckets:
            self._early_listing = BackgroundCall(self._published_files)

    def written_files(self, types: ColumnType, withheld: Sequence[str] = ()) -> WrittenFiles:
        """`withheld` has the paths of the workers' files that are committed, but have not been passed to `publish`."""
        from palm.connectors.files.formats.parquet_writer import WrittenFiles  # imports pyarrow

        return WrittenFiles(self._location, cache(lambda: [*self._own_files(), *withheld]), self._scratch, types)

    def _open_type_check(self) -> TypeCheck:
        from palm.connectors.files.sink.type_conflicts import TypeCheck  # imports pyarrow

        if self._type_check is None:
            self._type_check = TypeCheck(self._location, self._layout, self._job)
        return self._type_check

    def _own_files(self) -> list[str]:
        published = [] if self._is_known_to_have_no_files() else self._published_files()
        return [*published, *(self._replacement.staged_files() if self._replacement else ())]

    def _is_known_to_have_no_files(self) -> bool:
        """Whether the early listing was empty and still holds. No file is published before a schema is stored."""
        if self._early_listing is None or self.schema().load_serialized() is not None:
            return False
        try:
            return not self._early_listing.result()
        except Exception:  # if the error lasts, a new listing reports it
            return False

    def _published_files(self) -> list[str]:
        return [file.name for file in self._location.matches(self._layout.glob_for(self._job.token))]

    def _match_schema(self, staged: list[str], kept: list[str]) -> None:
        if self._format == "parquet" and self._columns:
            from palm.connectors.files.sink.kept_schema import match_kept_schema  # imports pyarrow

            match_kept_schema(self._location, self._scratch, staged, kept, self._published_files)
        elif FORMATS[self._format].has_header and staged and kept:
            with suppress(AllArchived):  # readers cannot get their rows either
                self._compare_headers(staged, kept)

    def _compare_headers(self, staged: list[str], kept: list[str]) -> None:
        location = self._location
        headers = [read_first(location, self._read_header, names) for names in (staged, kept)]
        if None not in headers and headers[0] != headers[1]:
            _LOG.warning(
                "the new files of %s have the header %.200r, but its other partitions have %.200r: read the folder "
                "with an option that merges schemas, such as DuckDB's union_by_name",
                location.url,
                *headers,
            )

    def _read_header(self, name: str) -> str:
        from fsspec.core import OpenFile

        location = self._location
        compression = split_compression(location.pattern)[1]  # the name of a staged file does not show it
        with OpenFile(location.fs, location.root + name, "rb", compression) as file:
            line: bytes = file.readline()
        return line.decode(errors="replace").rstrip()

    # -- the files of other jobs --------------------------------------------------------------------------------------

    def find_input(self, source: Location, paths: Mapping[str, str]) -> str | None:
        """Return an input that this job has written or may delete. `paths` comes from `real_paths`."""
        location = self._location
        old = self._replacement.old_files() if self._replacement else []
        if is_chained(source.url):  # a cache or an archive, whose paths are not those of the files beneath it
            text = "\n".join([source.url, *paths])
            return next((location.root + name for name in old if name in text), None)
        if type(source.fs) is not type(location.fs):
            return None
        own = (real.removeprefix(location.root) for real in paths if self._job.token in real)
        resolve = os.path.realpath if location.is_local else str
        for name in [*filter(self._layout.is_job_file, own), *old]:
            if (path := paths.get(resolve(location.root + name))) is not None:
                return path
        return None

    def _warn_of_other_jobs(self) -> None:
        self._report_other_job()
        self._state.save({_HAS_LOOKED: b"1"})

    def _load_harmless_tokens(self) -> frozenset[str]:
        """Return the jobs whose rows this one cannot repeat unnoticed: see `source/repeated_input.py`."""
        if not isinstance(self._job.source, FileConnector):
            return self._own_tokens
        with self._job.journal.transaction(read_only=True) as tx:
            rows = tx.execute("SELECT token FROM palm_jobs WHERE source LIKE ?", ["%Files(%"])
        return self._own_tokens.union(token for (token,) in rows)

    def _report_other_job(self) -> None:
        layout, harmless_tokens = self._layout, self._load_harmless_tokens()
        with suppress(Exception):  # every filesystem has its own exceptions, and credentials may allow only writing
            if name := self._find_replaceable(harmless_tokens):
                _LOG.warning(
                    "%s has files of another job, such as %r, whose input PALM cannot compare with this job's, and "
                    "readers of the folder will get their rows too: %s",
                    layout.folder_url,
                    name,
                    self._choose_remedy("a job with replace=True would delete them"),
                )
            elif (name := layout.find_other_layout()) and not any(token in name for token in self._own_tokens):
                _LOG.warning(
                    "%s has files of another job, such as %r, and readers of the folder may get their rows too: %s",
                    layout.folder_url,
                    name,
                    self._choose_remedy("replace=True would delete them only with that job's path and partition_by"),
                )

    def _warn_of_later_jobs(self) -> None:
        """Report the files that the job's first replacement has left. Later runs expect to find corrections."""
        if self._state.get(_HAS_LOOKED) is not None:
            return
        with suppress(OSError):
            if name := self._find_replaceable(self._own_tokens):
                _LOG.warning(
                    "%s keeps files that another job has written since this one first started, such as %r, and "
                    "readers of the folder will get their rows too: %s",
                    self._layout.folder_url,
                    name,
                    self._choose_remedy("a new job with replace=True would delete them"),
                )
        self._state.save({_HAS_LOOKED: b"1"})

    def _choose_remedy(self, for_single_run: str) -> str:
        if self._is_incremental:  # with replace=True, one late row would delete a whole partition
            return "to take over from another job, start with continues=, and to rebuild, use a new job in a new folder"
        return for_single_run

    def _find_replaceable(self, skipped_tokens: frozenset[str]) -> str | None:
        """Return a file of another job that has this sink's shape, in a partition that this job has written."""
        layout, token = self._layout, self._job.token
        if not self._columns:
            return layout.find_other_job(skipped_tokens)
        names = list(layout.list_job_files())
        written = {layout.partition_of(name) for name in names if token in name}
        others = (name for name in names if layout.token_of(name) not in skipped_tokens)
        return next((name for name in others if layout.partition_of(name) in written), None)
