"""`Files`, the source and sink for local and remote files."""

from __future__ import annotations

import logging
import os
from functools import cache, partial
from itertools import takewhile
from typing import Any, Callable, ClassVar, Mapping, NamedTuple, Sequence, get_args

from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.read_options import Format, ReadOptions, Selection
from palm.connectors.files.sink.file_sink import FileSink
from palm.connectors.files.source.blank_files import are_blank
from palm.connectors.files.source.column_options import check_column_options, warn_of_unused_types
from palm.connectors.files.source.current_files import CurrentFiles
from palm.connectors.files.source.earlier_job import EarlierJob
from palm.connectors.files.source.file_source import FileSource
from palm.connectors.files.source.finished_files import FindRepeated
from palm.connectors.files.source.incremental_source import IncrementalSource
from palm.connectors.files.source.input_checks import find_changed_input, find_repeated_input, find_skipped_input
from palm.connectors.files.source.recording_source import RecordingSource
from palm.connectors.files.source.repeated_input import Folder, ReadJournal
from palm.connectors.files.source.stored_input import load_history
from palm.connectors.files.storage.concurrency import BackgroundCall
from palm.connectors.files.storage.locations import (
    FileInfo,
    Location,
    absolute_url,
    error_text,
    is_bucket_url,
    without_secrets,
)
from palm.connectors.files.write_options import WriteOptions
from palm.core.pickling import pickled_by_public_name
from palm.errors import BadRequest, ConnectorError, ResultRejected
from palm.moved import current_files_state
from palm.named_jobs.azure_containers import container_in, without_container
from palm.named_jobs.connector import (
    Batch,
    FileChange,
    FileConnector,
    InputCheck,
    JobContext,
    Output,
    RepeatedFiles,
    Sink,
    SourceJournal,
)
from palm.named_jobs.job_types import JobTypes
from palm.payloads.column_types import Field

MAX_CHUNK_RECORDS = 65_536
"""The maximum value of `chunk`. This limit equals the number of results that a function may yield for one message, so a
function can always yield one result per record.
"""


@pickled_by_public_name
class Files(FileConnector):
    """Files on a local disk or at an fsspec URL such as `s3://bucket/key`, as the source or sink of a named job.

    As a source, it reads the matching files in the order of their names, and sends each record as a message. Rows of
    CSV and Parquet files become JSON objects, and blank lines are skipped. A record that cannot be parsed fails alone.

    As a sink, it writes one file when the job ends, or if the path contains `{id}`, one for each batch of results. With
    `format="whole"`, that is one for each result. A file never appears partly written.

    Args:
        path: A file, directory, glob or URL. The suffixes `.gz`, `.bz2`, `.xz`, `.zip`, `.zst` and `.lz4` select a
            compression.
        format: `"csv"`, `"jsonl"`, `"parquet"`, `"lines"`, or `"whole"` for one message per file. By default, each
            file's suffix selects the format, and files with an unknown suffix are read whole. A `.json` file is read
            whole unless it contains JSON Lines.
        chunk: Send up to this many records in each message, as a small file of the same format. If `chunk` is set,
            files with an unknown suffix are split into lines instead of being read whole. A function whose parameter is
            a table gets tables instead, of 2,048 rows by default. A chunk of large records ends early: see
            docs/file-jobs.md#chunks.
        encoding: The encoding of text files without a byte order mark, such as `"cp1252"`. The default is UTF-8.
        skip_lines: The number of lines to ignore at the start of each text file.
        delimiter: The character between CSV fields. By default it is detected in each file that is read.
        quoting: Whether quote marks enclose CSV cells (True) or are text (False). By default they enclose cells, except
            in a tab-separated file that is valid only without quoting.
        nulls: The texts that mean a missing value in CSV files, such as `["NA"]`. In a string column, a quoted cell is
            never missing. With `""` among them, a row that has only delimiters is read instead of being skipped.
        columns: The column names for CSV files that have no header.
        select: The columns to read from Parquet files, such as `["id", "text"]`. Only for a source.
        types: The types of CSV columns, such as `{"amount": float}`. Empty cells in these columns become None, unless
            the type is `str` and not `str | None`. By default, the types come from the payload type hint of the route's
            first function.
        decimal: The decimal separator of numbers in CSV files, `"."` or `","`. It is needed only for columns with
            numbers that can be read in two ways, such as `1,250`.
        date_format: The `strptime` format of dates in CSV files, such as `"%d/%m/%Y"`. It is needed only for dates
            that can be read in two ways, or have an uncommon format. `"%s"` means Unix time.
        spreadsheet: Which CSV cells get an apostrophe in front, so that a spreadsheet shows them as text. By default,
            those that it would execute, such as `=1+1`. True adds all others that begin with `+`, `-` or `@` and are
            not numbers, and False writes raw cells. A source with the same value removes these apostrophes.
        storage_options: Arguments for the fsspec filesystem, such as credentials or an endpoint.
        incremental: Whether running a finished job again reads the files that it has not read yet. Only for a source.
        continues: The name of a finished incremental job whose files this one does not read again. Use it with
            `incremental=True` to change a job's route, glob or sinks. The earlier job then reads no more files.
        replace: Whether a sink with `{id}` deletes the files that earlier jobs have written to its folder, once this
            job has finished. It cannot be used with an incremental source.
        partition_by: The column or columns by which a sink with `{id}` divides its rows among folders such as
            `day=2026-12-30`.

    Raises:
        BadRequest: An argument is invalid.

    Example:
        orders = Files("s3://shop/orders/*.csv.gz")
        client.run("sales", orders, "sales.convert", into=Files("sales/{id}.parquet"))

    To use `continues`, name an existing, finished, incremental job that has no keyed state, and that no existing job
    already continues. Otherwise `run` raises `BadRequest`, as it does with `replace=True`, or if either job has a
    `Merge`. If the earlier source is a subclass of `Files`, its `describe()` must begin with that of `Files`.

    A Parquet source file is refused if its INT96 timestamps have both nanoseconds and years outside 1677 to 2262.

    See docs/sources-and-sinks.md for CSV and Parquet, docs/file-jobs.md for globs, chunks, incremental jobs, replacing
    and partitions, and docs/tables.md for tables.
    """

    _UNKNOWN_SUFFIX: ClassVar[Format] = "whole"

    def __init__(
        self,
        path: str | os.PathLike[str],
        format: Format | None = None,
        *,
        chunk: int | None = None,
        encoding: str | None = None,
        skip_lines: int = 0,
        delimiter: str | None = None,
        quoting: bool | None = None,
        nulls: Sequence[str] = (),
        columns: Sequence[str] | None = None,
        select: Sequence[str] | None = None,
        types: Mapping[str, Any] | None = None,
        decimal: str | None = None,
        date_format: str | None = None,
        spreadsheet: bool | None = None,
        storage_options: Mapping[str, Any] | None = None,
        incremental: bool = False,
        continues: str | None = None,
        replace: bool = False,
        partition_by: str | Sequence[str] | None = None,
    ) -> None:
        if not isinstance(path, str | os.PathLike) or not os.fspath(path):
            raise BadRequest(f"path is {path!r:.80}: use one file, directory, glob or URL, such as 'in/*.csv'")
        if chunk is not None and not (isinstance(chunk, int) and 1 <= chunk <= MAX_CHUNK_RECORDS):
            raise BadRequest(f"chunk is {chunk!r}: use a number of records from 1 to {MAX_CHUNK_RECORDS}")
        if chunk and format == "whole":
            raise BadRequest(
                "chunk= cannot be used with format='whole', which does not split files: use another format"
            )
        if not isinstance(incremental, bool):
            raise BadRequest(f"incremental is {incremental!r:.80}: use True or False")
        if continues is not None:
            _check_continues(continues, is_incremental=incremental)
        write_options = WriteOptions.from_arguments(replace=replace, partition_by=partition_by)
        if incremental and write_options != WriteOptions():
            raise BadRequest(
                "incremental= applies to a source, and replace= and partition_by= to a sink: "
                "pass them to different Files"
            )
        # Programs subclass `Files`, and may use the obvious names. Stored pickles have the names of all attributes.
        self._palm_is_incremental = incremental
        self._palm_write_options = write_options
        self._url = absolute_url(os.fspath(path))
        self._is_directory = os.fspath(path).endswith("/")
        self._options = ReadOptions(
            format=format, encoding=encoding, skip_lines=skip_lines, delimiter=delimiter, columns=columns,
            types=dict(types or {}), unknown_suffix="lines" if chunk else self._UNKNOWN_SUFFIX, decimal=decimal,
            date_format=date_format, spreadsheet=spreadsheet, chunk=chunk, quoting=quoting, nulls=nulls,
            select=None if select is None else Selection.of(select),
        )  # fmt: skip
        if continues is not None:
            container = container_in(Files.describe(self))
            integers = tuple(name for name, hint in self._options.types.items() if int in (hint, *get_args(hint)))
            self._palm_continues = EarlierJob(continues, partial(self._locate, is_output=False), container, integers)
        self._storage_options = dict(storage_options or {})
        self._types = JobTypes()
        self._sinks: Sequence[Sink] = ()
        self._palm_journal: SourceJournal | None = None
        self._palm_listed: list[FileInfo] | None = None
        self._source: FileSource | None = None
        self._sink: FileSink | None = None

    def __setstate__(self, state: dict[str, Any]) -> None:
        Files.__init__(self, state["_url"])  # sets the attributes that an earlier release's pickle lacks
        vars(self).update(current_files_state(state))

    @property
    def is_one_file(self) -> bool:
        """Internal: whether this sink writes all results to a single file. Two jobs cannot share such a sink."""
        return "{id}" not in self._url

    @property
    def replaces_folder(self) -> bool:
        """Internal: whether this sink deletes the files of earlier jobs when its job finishes."""
        return self._palm_write_options.replace and not self.is_one_file

    @property
    def _palm_uploads_each_result(self) -> bool:
        return self._sink is not None and self._sink.uploads_each_result

    @property
    def writes_rows(self) -> bool:
        """Internal: whether this is an open sink of CSV, JSON Lines or Parquet."""
        return self._sink is not None and FORMATS[self._sink.format].has_rows

    def __repr__(self) -> str:
        return self.describe()

    def describe(self) -> str:
        """Internal: identify the files. The description omits the parsing options, so that the user can correct these
        options and still resume the job.
        """
        options = {
            "format": self._options.format,
            "chunk": self._options.chunk,
            "select": list(self._options.select or ()),
            "incremental": self._palm_is_incremental,
            "continues": self._palm_continues and self._palm_continues.name,
            "partition_by": list(self._palm_write_options.partition_by),
            "replace": self._palm_write_options.replace,
        }
        arguments = "".join(f", {name}={value!r}" for name, value in options.items() if value)
        return f"Files({without_secrets(self._url)!r}{arguments})"

    def open(self, job: JobContext) -> None:
        """Internal: prepare for a run of the job. A sink checks its output path."""
        self._types, self._sinks = job.types or JobTypes(), job.sinks
        self._palm_refusal = None
        _check_role(self, is_sink=job.is_sink)
        if job.source_journal is not None:
            # A client that crashes in the simulator does not close its source, which still refers to the dead run.
            self._palm_journal, self._source = job.source_journal, None
        if job.is_sink:
            if self._is_directory or self._options.chunk:
                raise BadRequest(
                    f"{self} does not name output files: use 'out.jsonl' or 'out/{{id}}.jsonl', without chunk="
                )
            location = self._locate(is_output=True)
            if _needs_own_records(self, job.sinks):
                location.key = location.url
            self._sink = FileSink(location, self._options, job, self._palm_write_options)
            self.linger_s = self._sink.linger_s

    def close(self) -> None:
        """Internal: close the file that is being read, if any."""
        if self._source is not None:
            self._source.close()
        self._source = self._sink = self._palm_journal = None

    def read(self, position: Any) -> Batch | None:
        """Internal: return the next batch of records after `position`, or None after the last file."""
        if self._source is None:
            self._source = _open_source(self, has_begun=position is not None)
            self._source.may_return_raw_rows = type(self).read is Files.read
        return self._source.read(position)

    @property
    def last_file(self) -> str:
        """Internal: the name of the source's last file, or "" until the files have been listed."""
        return self._source.last_file if self._source else ""

    def _palm_is_blank(self) -> bool | None:
        if self._palm_is_incremental or self._palm_listed is None:
            return None
        try:  # the sizes are those from before the files were read, because an upload may have ended since
            names = [file.name for file in self._palm_listed if file.size != 0]
            return are_blank(self._locate(is_output=False), names)
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{without_secrets(self._url)} cannot be read: {error_text(error)}") from error

    def _palm_find_repeated(self, check: InputCheck) -> list[RepeatedFiles]:
        return find_repeated_input(FilesInternals(self)._list_files, self._options, _added_folders(check.sinks), check)

    def _palm_find_changed(self, check: InputCheck) -> list[FileChange]:
        sink_urls = [without_secrets(sink._url) for sink in check.sinks if isinstance(sink, Files)]
        return find_changed_input(FilesInternals(self)._list_files, sink_urls, check)

    def _locate(self, *, is_output: bool) -> Location:
        try:
            return Location(self._url, self._storage_options, is_output=is_output)
        except BadRequest:
            raise
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{without_secrets(self._url)} cannot be opened: {error_text(error)}") from error

    def _check_sinks(self, location: Location, listing: list[FileInfo]) -> None:
        for sink in self._sinks:
            if isinstance(sink, Files) and sink._sink and (path := sink._sink.find_overwritten(location, listing)):
                raise BadRequest(f"{path} is both an input and an output of the job: choose another output path")

    def _hinted_fields(self) -> Mapping[str, Field]:
        hinted = self._types.payload()
        if hinted is None and not (self._options.types or self._options.chunk):
            logging.getLogger("palm.client").warning(
                "the CSV values of %s are sent as strings, because the server does not report its function's types: "
                "if the function expects numbers, pass types=, as in types={'amount': float}",
                self,
            )
        return hinted or {}

    def ack(self, position: Any) -> None:
        """Internal: do nothing, because files need no acknowledgement."""

    def write(self, output: Output) -> None:
        """Internal: write a batch of results to a file."""
        assert self._sink is not None, "open() must be called first"
        self._sink.write(output)

    def _palm_find_unstorable(self, output: Output) -> dict[int, ResultRejected]:
        if type(self).write is not Files.write:  # a subclass may change the results, or have written them elsewhere
            return {}
        assert self._sink is not None, "open() must be called first"
        return self._sink.find_unstorable(output)

    @property
    def _palm_needs_ids(self) -> bool:
        return type(self).write is not Files.write or self._sink is None or FORMATS[self._sink.format].is_whole

    @property
    def _palm_takes_blocks(self) -> bool:
        return type(self).write is Files.write and self._sink is not None and self._sink.takes_blocks

    def _palm_write_blocks(self, output: Output, blocks: Sequence[tuple[int, bytes]]) -> bool:
        assert self._sink is not None, "open() must be called first"
        return self._sink.write_blocks(output, blocks)

    def finish(self) -> None:
        """Internal: complete the output file, and remove the temporary files."""
        assert self._sink is not None, "open() must be called first"
        self._sink.finish()


class SourceState(NamedTuple):
    """Internal: whether a source has begun, and its place in the journal. A source inside another has no `read`."""

    has_begun: bool
    job: int = 0
    source_index: int = 0
    read: ReadJournal | None = None


class FilesInternals:
    """Internal: the parts of a `Files` that a direct job needs. They are not attributes of `Files`, because those could
    collide with a subclass's own.
    """

    def __init__(self, files: Files) -> None:
        self._files = files

    @property
    def url(self) -> str:
        """The absolute path or the URL, with its secrets."""
        return self._files._url

    @property
    def read_options(self) -> ReadOptions:
        return self._files._options

    @property
    def write_options(self) -> WriteOptions:
        return self._files._palm_write_options

    @property
    def is_incremental(self) -> bool:
        return self._files._palm_is_incremental

    @property
    def file_sink(self) -> FileSink | None:
        """The implementation of the sink, or None unless the `Files` is open as a sink."""
        return self._files._sink

    def list_input(self, state: SourceState) -> tuple[Location, list[FileInfo]]:
        """Return the location and the files of an open source. Raises BadRequest if a sink would overwrite one."""
        return self._check_listing(state, *self._list_files())

    def find_skipped(self, location: Location, job: int, read: ReadJournal) -> FindRepeated:
        """Return the function that finds the files which an open incremental source must skip."""
        return partial(find_skipped_input, location, _added_folders(self._files._sinks), job, read)

    def start_listing(self, sinks: Sequence[Files]) -> Callable[[SourceState], tuple[Location, list[FileInfo]]]:
        """Begin to list a bucket while the sinks are being opened. Call the result instead of `list_input`."""
        if not is_bucket_url(self.url) or self._may_change_on_opening(sinks):
            return self.list_input
        if "session" in self._files._storage_options:  # a sink may share it, and both would load its credentials
            return self.list_input
        call = BackgroundCall(self._list_files)
        return lambda state: self._check_listing(state, *call.result())

    def _may_change_on_opening(self, sinks: Sequence[Files]) -> bool:
        """Whether opening the job's connectors could add or remove files of this source."""
        if "/." in self.url:  # it may match a sink's hidden directory
            return True
        if any(sink.replaces_folder for sink in sinks):  # such a sink completes an interrupted replacement
            return True
        return any(type(files).open is not Files.open for files in (self._files, *sinks))

    def _list_files(self) -> tuple[Location, list[FileInfo]]:
        location = self._files._locate(is_output=False)
        try:
            return location, location.matches()
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{location.url} cannot be read: {error_text(error)}") from error

    def _check_listing(
        self, state: SourceState, location: Location, listing: list[FileInfo]
    ) -> tuple[Location, list[FileInfo]]:
        current = CurrentFiles(location, self._files._types.warnings, state.source_index, has_begun=state.has_begun)
        load = partial(load_history, location, state.job, state.source_index)
        listing = current.choose(listing, partial(state.read, load) if self.is_incremental and state.read else None)
        self._files._check_sinks(location, listing)
        self._files._palm_listed, self._files._palm_refusal = listing, current.refusal
        check_column_options(self.read_options, location.url, listing)
        warn_of_unused_types(self.read_options, location.url, listing, self._files._types.warnings)
        current.save()
        return location, listing


def _open_source(files: Files, *, has_begun: bool) -> FileSource:
    internals, hinted_fields = FilesInternals(files), cache(files._hinted_fields)
    journal = files._palm_journal
    if journal is None and files._palm_is_incremental:
        raise BadRequest(f"{files} cannot be inside another source: pass it to run() or Merge, or subclass Files")
    state = (
        SourceState(has_begun, journal.job, journal.source_index, journal.read) if journal else SourceState(has_begun)
    )
    location, listing = internals.list_input(state)
    arguments = location, files._options, files._types, hinted_fields, listing
    if journal is None:
        return FileSource(*arguments)
    if not files._palm_is_incremental:
        return RecordingSource(*arguments, journal)
    return IncrementalSource(*arguments, journal, internals.find_skipped(location, journal.job, journal.read))


def _added_folders(sinks: Sequence[Sink]) -> list[Folder]:
    return [
        Folder(without_secrets(sink._url), partial(sink._locate, is_output=True))
        for sink in sinks
        if isinstance(sink, Files) and not sink.is_one_file and not sink.replaces_folder
    ]


def _needs_own_records(sink: Files, sinks: Sequence[Sink]) -> bool:
    """Whether an earlier sink of the job has the same path in another container, and so the same `Location.key`.

    Equal folders that are only added to share their records, as those of stored jobs do.
    """
    url = without_secrets(sink._url)
    for other in takewhile(lambda other: other is not sink, sinks):
        if not isinstance(other, Files):
            continue
        other_url = without_secrets(other._url)
        has_same_key = other_url != url and without_container(other_url) == without_container(url)
        is_equal_folder = not sink.is_one_file and sink._palm_write_options == other._palm_write_options
        if has_same_key and (sink.replaces_folder or not is_equal_folder):
            return True
    return False


def _check_continues(continues: object, *, is_incremental: bool) -> None:
    if not isinstance(continues, str) or not continues or not continues.isprintable():
        raise BadRequest(f"continues is {continues!r:.80}: use the name of an earlier job, such as 'sales'")
    if not is_incremental:
        raise BadRequest("continues= applies only to a source with incremental=True")


def _check_role(files: Files, *, is_sink: bool) -> None:
    if is_sink and files._palm_is_incremental:
        raise BadRequest(f"incremental= applies only to a source, and not to the sink {files}")
    if is_sink and files._options.select:
        raise BadRequest(f"select= applies only to a source, and not to the sink {files}")
    if not is_sink and files._palm_write_options != WriteOptions():
        raise BadRequest(f"replace= and partition_by= apply only to a sink, and not to the source {files}")
