"""Every kind of record in the table `palm_stream_states`, and the types of their values.

A row is `(job, stage, window_end, key, value)`. If `stage` is an index in the job's route, the row is a state of that
stage. A keyed stage stores the user's bytes at `window_end` 0, a windowed stage at the window's end, and a timed stage
stores a `TimedState` at 1.

A negative `stage` is a `RecordKind`. A new kind needs no migration: a process that does not know it ignores it, and
deletes it with the job. Values are MessagePack unless their kind says otherwise. `job_records.py` reads and writes
them.

The jobs of every release must stay readable, and the previous release may continue a job during an upgrade. So never
reuse a number, and write only what the previous release can read. Convert an old format in `upgrade.py`.

The same holds for these formats outside this table:

- `palm_jobs.source` ends with `CONTINUED_SUFFIX` once another job continues this one (`continuation.py`).
- `palm_jobs.source` has a mark once the job has stored a block (`jobs.mark_as_having_blocks`).
- `palm_jobs.sent` is -1 in place of 0 for a job that has sent nothing and is pinned (`continuation.pin`).
- The checksum in a file source's position counts rows in its higher bits (`parquet_checksum.py`).
- A direct job's offset is wrapped in a dict if its chunks follow the newer rules (`chunk_marks.py`).
"""

from __future__ import annotations

from enum import IntEnum, unique
from typing import Any, NamedTuple

import msgspec

from palm.wire.source_record import NO_RECORD, Record, lines_later


@unique
class RecordKind(IntEnum):
    """The `stage` of a job's own records. Each comment gives `(window_end, key)`, and then the value."""

    SOURCE_TYPES = -100
    """`(0, "")`: `SourceTypes`, as JSON. `(0, "arrow")`: `JobTypes.arrow_types`."""

    ROW_ORDER = -101
    """`(checksum of the sink, hash of a row's key)`: a table's `ColumnWriters`, or a topic's newest rank and record."""

    PARQUET_SCHEMA = -102
    """`(checksum of the sink, "")`: the schema of the files so far, as Arrow serializes it."""

    RANKS = -103
    """`(0, hash of a sequence number and an id)`: the ranks of results that were set aside, as a list."""

    MERGE_PROGRESS = -104
    """`(0, the sink's URL)`: text that says how far a file sink is with merging its parts."""

    REDUCTION = -105
    """`(0, "")`: `ReductionHistory`."""

    DIRECT = -106
    """`(DirectRecord, a key of that kind)`: a part of a direct job's plan."""

    WATERMARK_HOLDER = -107
    """`(the stage's index, "")`: text that says what the stage's watermark is waiting for."""

    RESULT_OFFSETS = -108
    """`(the stage's index, "")`: `OffsetRange`."""

    OWNER = -109
    """`(0, "")`: `OwnerRecord`."""

    INCREMENTAL_RUNS = -110
    """`(0, "")`: `IncrementalRuns`."""

    FINISHED_FILES = -111
    """`(the source's index in its Merge, a file's name)`: `FinishedFile`. The name "/" lists the partition columns that
    are text. A file that an earlier job has read has a zero byte and its full path as its name, and so has every file
    of a source that is not incremental.
    """

    WAITING_EVENTS = -112
    """`(the stage's index, "")`: `WaitingRecord`."""

    WARNINGS = -113
    """`(0, hash of a warning's kind and subject)`: empty. It exists once the job has logged that warning.
    A record with a value is a note for a later warning, such as the header of the first CSV file.
    """

    EARLIER_JOBS = -115
    """`(0, the token of a job that this one continues, directly or not)`: the root of that job's source, as text."""

    DESCRIPTIONS = -116
    """`(0, "")`: `Descriptions`, if any of them has an Azure container."""

    EARLIER_FLOATS = -117
    """`(checksum of a folder, "")`: the columns with floats that the earlier jobs wrote there, as an Arrow schema."""

    FOLDER = -120
    """`(checksum of the sink, a key of its choice)`: bytes with which a file sink tracks its folder."""

    ABOVE_LIMIT = -121
    """`(0, "")`: `AboveLimit`. It exists once a run has ended with more failures than `max_failures`."""

    EMPTY_INPUT = -122
    """`(0, "")`: for a source without rows, whether it was blank. See `empty_input.py`."""

    INSERTED_RESULTS = -130
    """`(checksum of the sink, an output's id)`: the ids of the results that a table is about to commit."""

    KEY_SPELLINGS = -131
    """`(the stage's index, hash of a key's identity)`: the key's JSON. `(the stage's index, "")`: flags."""

    AGENDA = -1000
    """Minus a timed stage's index. `(a time, an order)`: an `Entry`, or nothing for a timer. `(NO_TIMER, "")`:
    `AgendaSummary`.
    """

    FAILED_TIMERS = -2000
    """Minus a timed stage's index. `(0, a key)`: `FailedTimer`. `(1, the key, a zero byte and an order)`: the `Entry`
    of an event that is held behind it.
    """


# -- sources and sinks ------------------------------------------------------------------------------------------------


class SourceTypes(NamedTuple):
    """The column types of a job's source, and those of the values that its payloads have marked."""

    source: Any
    marked: Any


ColumnWriters = dict[str, int]
"""For each column of a row, the sequence number or rank of the result that has last set it."""


class RunTotals(msgspec.Struct):
    """An incremental job's counts at the end of a run."""

    files: int = 0
    rows: int = 0
    sent: int = 0
    retries: int = 0


class IncrementalRuns(msgspec.Struct):
    """The counts so far, and the totals at the last two finishes. `finisher` is the claim that has finished last."""

    files: int = 0
    rows: int = 0
    last: RunTotals = msgspec.field(default_factory=RunTotals)
    before_last: RunTotals = msgspec.field(default_factory=RunTotals)
    finisher: str = ""


class FinishedFile(msgspec.Struct, array_like=True, gc=False):
    """A file's size and checksum when it was read, and its details when it was last listed.

    Releases up to 0.16.0 know only the first three fields. `failed_options` is the checksum of the source's options if
    the file has rows, and none of them could be read.
    """

    read_size: int | None
    size: int | None
    version: str
    read_checksum: str = ""
    checksum: str = ""
    changed_at: float = 0
    failed_options: str = ""


# -- jobs -------------------------------------------------------------------------------------------------------------


class Descriptions(NamedTuple):
    """The descriptions of a job's source and sinks, with the containers that those in `palm_jobs` lack."""

    source: str
    sinks: list[str]


class OwnerRecord(NamedTuple):
    """The host, process id and client name of the process that has claimed the job with the fencing token `token`."""

    token: str
    process: tuple[str, int, str]


class AboveLimit(msgspec.Struct):
    """The record of a job that has had too many failures."""

    has_withheld: bool
    """Whether the last run has left files in a sink's hidden directory."""
    earlier_tokens: list[str]
    """The earlier jobs that had this record first. They may publish files, and be deleted, before this job does."""


class ReductionHistory(msgspec.Struct):
    """The record that a pass leaves for later runs. Its keys are bytes or strings."""

    earlier_keys: set[Any] | None
    """The keys of the passes that have ended, or None if they are unknown."""
    kept: set[tuple[int, Any]] = set()
    """The `ResultKey` of each result that the unfinished pass has committed."""
    failed_messages: set[int] = set()
    """The messages that the unfinished pass leaves out, most because they failed. Their retries wait for the next."""
    counted: list[tuple[set[int], set[tuple[int, Any]]]] = []
    """Each set of messages that failed only when a pass was repeated, with the keys whose results include them."""


class DirectRecord(IntEnum):
    """The parts of a direct job's plan. `palm.direct.client.plan` reads and writes them."""

    SHARE = 0
    """The share of the input that is done, as text."""
    REDUCES = 1
    """Exists if the job is a map-reduce."""
    FILES = 2
    SPLIT = 3
    UNPUBLISHED = 4
    TABLE = 5
    MERGING = 6
    """Exists once a map-reduce's second round has begun. It is `NO_TOTAL_PUBLISHED` or empty."""
    BUNDLED_ROWS = 7


NO_TOTAL_PUBLISHED = b"withheld"


# -- windows and timers -----------------------------------------------------------------------------------------------


class Offset(NamedTuple):
    """How much later the time of a result was than its origin, such as the start of the window that gave it."""

    distance_us: int
    origin_us: int


class OffsetRange(NamedTuple):
    """The extreme offsets of the results that a stage has received from the stage before it."""

    lowest: Offset
    highest: Offset


class TimedState(NamedTuple):
    """The user's state for one key of a timed stage, and the key's timer."""

    state: bytes
    due_us: int
    ending_count: int
    """How often the timer has fired after the source's last event."""


Position = tuple[int, bytes]
"""A place in a timed stage's agenda: a time, and an order within that time."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """An item of a timed stage's agenda.

    It is an *event* if it has an id, and the *results* of a step if it has those too. Without an id it is a *timer*,
    and stands for firing the key's timers up to its time.
    """

    time_us: int
    order: bytes
    key: bytes
    id: str = ""
    payload: bytes = b""
    record: Record = NO_RECORD
    """The record of the source message, with a line that is relative to `sequence`."""
    sequence: int | None = None
    index: int | None = None
    """In a stage without `time`, the event's index in its batch."""
    results: bytes | tuple[bytes, ...] | None = None

    @property
    def source_record(self) -> Record:
        return lines_later(self.record, self.sequence or 0)


class AgendaSummary(msgspec.Struct):
    """What a timed stage remembers of its events."""

    newest_us: int
    arrivals: int = 0
    """The number of events so far, which orders those of one partition that have the same time."""
    has_ended: bool = False
    """Whether the source is finished, so that the whole agenda is released."""


class WaitingRecord(NamedTuple):
    """The number of events in an agenda, as counted by the owner with the fencing token `token`."""

    token: str
    events: int


class FailedTimer(msgspec.Struct):
    """A timer that has failed, and has not succeeded since."""

    id: str
    due_us: int
    released_until: Position
    """How far the watermark had released the agenda at the failure. An event from here on is *new*."""
    held_count: int = 0
    new_count: int = 0
    is_resumed: bool = False
    """Whether it is in the agenda again. This record then only preserves its id."""
