"""The interfaces of the sources that named jobs read and the sinks that they write.

Each source or sink is called from only one thread of the job, and its methods may block.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, Iterator, Mapping, NamedTuple, Protocol, Self, Sequence

from palm.core.route import Route
from palm.errors import JobChanged, ResultRejected
from palm.named_jobs.data_warnings import DataWarnings
from palm.payloads.column_types import ColumnType
from palm.payloads.declared import StringForm
from palm.ports.journal import Journal, Statement, Transaction
from palm.wire.source_record import Record

if TYPE_CHECKING:
    from palm.named_jobs.failure_limit import FailureLimit
    from palm.named_jobs.job_types import JobTypes


class Source(Protocol):
    """The input of a named job. Any object with `read` and `ack` methods is a source.

    A *position* is any JSON value that tells the source where to continue reading. The job stores the position in the
    journal. To read from the beginning, the job passes None as the position.
    """

    def read(self, position: Any) -> Batch | Sequence[tuple[Any, Any]] | None:
        """Return the next records after `position`, as `(id, payload)` pairs or as a `Batch`.

        The id of the last pair becomes the next position, so ids must be unique JSON values. If no records are
        available, wait for up to a second and then return an empty list. Return None if the source is finished.
        """
        ...

    def ack(self, position: Any) -> None:
        """Acknowledge that the outcomes of all records up to `position` are stored in the journal.

        The job does not acknowledge every position, and may acknowledge the same one again after a restart.
        """
        ...


class Batch(NamedTuple):
    """A batch of records that a source's `read` method returns. Use this class if the position at which reading
    continues is not simply the id of the last record.

    Attributes:
        payloads: Bytes or values, as for `Client.job`. A payload that is an `Unreadable` object is counted as a failed
            message and is not sent.
        position: The position of the next `read`. A batch without payloads can still advance the position.
        ids: A unique id for each payload. By default the job numbers the messages, which is faster.
    """

    payloads: Sequence[Any]
    position: Any
    ids: Sequence[str] | None = None


class RecordBatch(Batch):
    """A `Batch` that also says where its payloads came from. A source with partitions needs it to feed time windows.

    Args:
        payloads: As for `Batch`.
        position: As for `Batch`.
        ids: As for `Batch`.
        records: The `Record` of each payload, by the payload's index in ascending order. A payload without an entry has
            the record of the one before it, one line later.
        partitions: All partitions of the source, each with whether it has now been read to its end.
        source_id: A string that changes if the source is replaced by another of the same name. The job then stops.
    """

    records: Mapping[int, Record] = {}
    partitions: Mapping[int, bool] = {}
    source_id = ""

    def __new__(
        cls,
        payloads: Sequence[Any],
        position: Any,
        ids: Sequence[str] | None = None,
        records: Mapping[int, Record] | None = None,
        partitions: Mapping[int, bool] | None = None,
        source_id: str = "",
    ) -> Self:
        # The fields of `Batch` cannot grow, because programs unpack it.
        batch = super().__new__(cls, payloads, position, ids)
        batch.records, batch.partitions, batch.source_id = records or {}, partitions or {}, source_id
        return batch


class Sink(Protocol):
    """A destination for the results of a named job. Any object with a `write` method is a sink."""

    def write(self, output: Output) -> None:
        """Store a batch of results, and return once they are durable.

        The results are already committed to the journal, so the job may write the same output again after a crash. If a
        result can never be stored, write nothing and raise `ResultRejected`. The job then splits the batch and writes
        the parts separately, so that only the messages whose results are rejected fail.
        """
        ...


@dataclass(frozen=True, slots=True)
class Output:
    """A batch of results to write to a sink. Iterating over an `Output` yields `(id, payload)` pairs.

    Attributes:
        id: A string that identifies this output within the job. A repeated write of the output has the same id. The id
            is safe in a file name, and later outputs have ids that sort later.
        ids: A stable id for each result, which is the id of the result's message. If a message has several results,
            `/0`, `/1` and so on are appended.
        payloads: The encoded results. The results of one message are never split between outputs.
        form: How string results are encoded. `StringForm.TEXT` means that the route's last function returns `str` and
            the payloads are plain text.
        types: Internal: the column types of the results.
        sequences: Internal: the position in the source of each result's message. It is empty if the results already
            have the order in which they must be applied.
        ranks: Internal: for a stream, the order in which the results must be applied. It is empty while they always
            arrive in that order.
    """

    id: str
    ids: Sequence[str]
    payloads: Sequence[bytes]
    form: StringForm = StringForm.OTHER
    types: ColumnType = None
    sequences: Sequence[int] = ()
    ranks: Sequence[int] = ()

    def __iter__(self) -> Iterator[tuple[str, bytes]]:
        return zip(self.ids, self.payloads, strict=True)

    def __len__(self) -> int:
        return len(self.payloads)


class SentRows(NamedTuple):
    """Internal: the statements of a table's last write, and the result that each belongs to."""

    result_indexes: list[int]
    statements: list[Statement]


class SourceJournal(NamedTuple):
    """Internal: lets a source of files keep records that are too many for its position.

    Attributes:
        job: The job's key in the journal's tables.
        read: Calls a function in a read-only transaction, and returns its result.
        commit_with_batch: Takes a write, to be committed together with the batch that the running `read` returns.
        source_index: The source's index in its `Merge`.
    """

    job: int
    read: Callable[[Callable[[Transaction], Any]], Any]
    commit_with_batch: Callable[[Callable[[Transaction], None]], None]
    source_index: int = 0


class InputCheck(NamedTuple):
    """Internal: the job whose input files are to be checked. See `palm.named_jobs.input_checks`.

    Attributes:
        job: The job's key in the journal's tables, or 0 for a new job.
        has_begun: Whether the job has read a row.
        read: As in `SourceJournal`.
    """

    job: int
    token: str
    has_begun: bool
    route: Route
    sinks: Sequence[Sink]
    read: Callable[[Callable[[Transaction], Any]], Any]
    source_index: int = 0


class FileChange(NamedTuple):
    """Internal: a file that a finished job has not read as it is now. `event` is a phrase such as `IS_NEW`."""

    name: str
    url: str
    event: str


IS_NEW = "is new"


class RepeatedFiles(NamedTuple):
    """Internal: files of the source `url` whose rows the job `writer` has written to `folder`.

    Attributes:
        is_finished: Whether that job has finished.
        is_join: Whether it has keyed state and several sources, so that its rows belong to no single file.
    """

    names: list[str]
    url: str
    folder: str
    writer: str
    is_finished: bool
    is_join: bool

    def __str__(self) -> str:
        more = f" and {len(self.names) - 3:,} more" if len(self.names) > 3 else ""
        return (
            f"the job {self.writer!r} has already written {', '.join(self.names[:3])}{more} of {self.url} to "
            f"{self.folder}, with the same content and route"
        )


class Continues(Protocol):
    """Internal: a source's request to take over the finished files of the job `name`.

    A *root* is the text that precedes the names of a source's files in their full paths.
    """

    @property
    def name(self) -> str: ...

    @property
    def container(self) -> str | None:
        """The Azure container of the source, if its URL has one."""
        ...

    @property
    def integer_columns(self) -> Sequence[str]:
        """The columns that the source declares as integers, which do not get an earlier job's floats."""
        ...

    def is_in(self, description: str) -> bool:
        """Whether a source with this description makes the same request."""
        ...

    def find_root(self) -> str:
        """Return the source's own root. This may ask the filesystem."""
        ...

    def export_files(self, tx: Transaction, job: int, description: str) -> tuple[str, dict[bytes, bytes]]:
        """Return a job's root, and the records of its files in a form that holds for any root. `description` is that
        of its source. Raises BadRequest if that source cannot be continued.
        """
        ...


class JobContext(NamedTuple):
    """The named job that a source or sink belongs to.

    Attributes:
        name: The job's name.
        token: Random characters that stay the same across restarts, and change if the job is deleted and run again.
        journal: The job's journal.
        is_sink: Whether the connector is being opened as a sink. A class that can be either a source or a sink needs
            this flag.
        types: Internal: the job's column types. A source reads and adds to them.
        sinks: Internal: the job's sinks, so that a source can check that none of them overwrites it.
        id: Internal: the job's key in the journal's tables.
        check_owner: Internal: takes a transaction of the journal, and raises if another process has taken the job over.
        source: Internal: the job's source, so that a sink can tell whether it ends.
        source_journal: Internal: set only for a source of files.
        earlier_tokens: Internal: the tokens of the jobs that this one continues, directly or through others.
        is_repeating: Internal: returns whether an earlier run may have begun the sink's current write.
        failure_limit: Internal: tells a sink whether it may replace earlier output.
    """

    name: str
    token: str
    journal: Journal
    is_sink: bool = False
    types: JobTypes | None = None
    sinks: Sequence[Sink] = ()
    id: int = 0
    check_owner: Callable[[Transaction], None] | None = None
    source: Source | None = None
    source_journal: SourceJournal | None = None
    earlier_tokens: frozenset[str] = frozenset()
    is_repeating: Callable[[], bool] | None = None
    failure_limit: FailureLimit | None = None

    @property
    def warnings(self) -> DataWarnings:
        """Internal: the job's warnings about its data."""
        return self.types.warnings if self.types else DataWarnings(self.name)


class Connector:
    """An optional base class for sources and sinks that need more than `read` and `ack`, or `write`.

    Attributes:
        linger_s: How long results may wait in the journal's outbox table before they are written to this sink. A longer
            wait gives the sink fewer and larger writes.
        needs_earlier: Internal: a function that says whether a result must wait for the results of earlier messages.

    The methods of sources and sinks run on their own threads, and may block.
    """

    linger_s: float = 0.0
    needs_earlier: Callable[[bytes], bool] | None = None
    # Users subclass this class, so the prefix keeps internal names from colliding with theirs.
    _palm_is_incremental: bool = False
    """Whether a finished job reads this source again. See `palm.named_jobs.incremental_runs`."""
    _palm_continues: Continues | None = None

    def _palm_is_finite(self) -> bool:
        """Whether this source never waits for new records. A `Merge` waits longer for a stalled source beside it."""
        return False

    def _palm_is_blank(self) -> bool | None:
        """Whether a source that has ended without rows had not even a header. None if it is not made of files."""
        return None

    def _palm_last_write(self) -> SentRows | None:
        """Return this sink's last write to PostgreSQL, which `trace_deferred_violation` repeats."""
        return None

    def describe(self) -> str:
        """Return a description of the data that this connector reads or writes. A job refuses to continue if the
        description of its source or of a sink has changed.

        Returns:
            Text such as a path or a query, without passwords. By default it is the name of the class.
        """
        return type(self).__name__

    def open(self, job: JobContext) -> None:
        """Prepare for a run of the job, for example by connecting. This method is not called if the job has already
        finished.

        Args:
            job: The job's name, token and journal.
        """

    def close(self) -> None:
        """Release the resources that `open` acquired. The connector may be opened again."""

    def is_in(self, journal: Journal) -> bool:
        """Choose between `write` and `write_in` for a sink. This is called before `open`.

        Args:
            journal: The job's journal.

        Returns:
            True if the sink is in the journal's database, so that the job calls `write_in`.
        """
        return False

    def write_in(self, tx: Transaction, output: Output) -> None:
        """Write results exactly once, by using the transaction that records their messages as finished.

        The transaction may be rolled back after this method returns, so do not cache any data that the transaction
        changed. If this method raises `ResultRejected`, or a `JournalError` for an invalid value, only the messages
        that caused the error fail.

        Args:
            tx: The open transaction.
            output: The results to write.

        Raises:
            TypeError: The subclass has overridden `is_in` but not this method.
        """
        raise TypeError(f"{self.describe()} is not in the journal's database")

    def replaces_by_key(self, results: Sequence[bytes]) -> bool:
        """Internal: return whether these results would replace earlier ones that have the same key. Any thread may call
        this.
        """
        return False

    def check_wanted(self) -> None:
        """Internal: raise if a standby is no longer to wait for this source's job. The source is not open."""

    def finish(self) -> None:
        """Complete a sink after its last write, for example by merging files.

        The job may call `finish` again after a crash, or after failed messages were retried.
        """


class FileConnector(Connector):
    """A source that reads files one after another, in the order of their names. Each file has its own watermark."""

    _palm_refusal: JobChanged | None = None
    """The reason why a run has left new input unread. The run raises it once its other work is done."""

    @property
    def last_file(self) -> str:
        """The `Record.file` of the last file, or "" until the files have been listed."""
        return ""

    @property
    def writes_rows(self) -> bool:
        """Whether this is an open sink that writes the rows of a table, rather than its bytes."""
        return False

    @property
    def is_one_file(self) -> bool:
        """Whether this is a sink that writes all results to a single file."""
        return False

    @property
    def replaces_folder(self) -> bool:
        """Whether this is a sink that deletes the files of earlier jobs when its job finishes."""
        return False

    @property
    def _palm_uploads_each_result(self) -> bool:
        """Whether this is an open sink that uploads the results of one write at once, each as its own object."""
        return False

    def _palm_find_repeated(self, check: InputCheck) -> list[RepeatedFiles]:
        """Return this source's unread files that other jobs have written to the job's folders."""
        return []

    def _palm_find_changed(self, check: InputCheck) -> list[FileChange]:
        """Return this source's files that are new or have changed since the job has finished."""
        return []

    def _palm_find_unstorable(self, output: Output) -> dict[int, ResultRejected]:
        """Return the errors of results that `write` rejects before it changes anything, by index. It may miss some."""
        return {}

    @property
    def _palm_needs_ids(self) -> bool:
        """Whether this sink reads the ids or sequence numbers of an `Output`."""
        return True

    @property
    def _palm_takes_blocks(self) -> bool:
        """Whether this is an open sink that has `_palm_write_blocks`."""
        return False

    def _palm_write_blocks(self, output: Output, blocks: Sequence[tuple[int, bytes]]) -> bool:
        """Like `write`, with the `data` of flat `ResultBlock`s to insert before the results with these indexes.

        Returns False, and changes nothing, unless all blocks fit the schema that the other results lead to.
        """
        return False


def is_one_file(sink: Sink) -> bool:
    return isinstance(sink, FileConnector) and sink.is_one_file


def replaces_folder(sink: Sink) -> bool:
    return isinstance(sink, FileConnector) and sink.replaces_folder
