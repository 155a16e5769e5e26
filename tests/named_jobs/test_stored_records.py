"""The records in `palm_stream_states` keep their numbers and formats, so that stored jobs stay readable."""

import msgspec
import pytest

from palm.named_jobs.stored_records import (
    AgendaSummary,
    Entry,
    FinishedFile,
    IncrementalRuns,
    Offset,
    OffsetRange,
    RecordKind,
    ReductionHistory,
    TimedState,
)
from palm.wire.source_record import NO_RECORD

NO_TOTALS = {"files": 0, "rows": 0, "sent": 0, "retries": 0}
RELEASED_RUNS = {"files": 0, "rows": 0, "last": NO_TOTALS, "before_last": NO_TOTALS, "finisher": ""}
"""The keys that 0.8.0 has stored."""


def plain(value):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value))


def test_released_kinds_keep_their_numbers():
    released = {
        "SOURCE_TYPES": -100, "ROW_ORDER": -101, "PARQUET_SCHEMA": -102, "RANKS": -103, "MERGE_PROGRESS": -104,
        "REDUCTION": -105, "DIRECT": -106, "WATERMARK_HOLDER": -107, "RESULT_OFFSETS": -108, "AGENDA": -1000,
    }  # fmt: skip
    assert {name: RecordKind[name] for name in released} == released


@pytest.mark.parametrize(
    ("record", "stored"),
    [
        (TimedState(b"1", 2, 3), [b"1", 2, 3]),
        (AgendaSummary(5), {"newest_us": 5, "arrivals": 0, "has_ended": False}),
        (Entry(1, b"o", b"k", "id", b"p", sequence=2), [1, b"o", b"k", "id", b"p", plain(NO_RECORD), 2, None, None]),
        (OffsetRange(Offset(1, 2), Offset(3, 4)), [[1, 2], [3, 4]]),
        (ReductionHistory(None), {"earlier_keys": None, "kept": [], "failed_messages": [], "counted": []}),
        (FinishedFile(1, 2, "v"), [1, 2, "v", "", "", 0, ""]),
        (IncrementalRuns(), RELEASED_RUNS),
    ],
)
def test_record_has_its_stored_format(record, stored):
    assert plain(record) == stored


def test_runs_of_an_earlier_release_can_be_read():
    assert (
        msgspec.convert(RELEASED_RUNS | {"oldest_input": [1.0, "a"], "oldest_retriable": None}, IncrementalRuns)
        == IncrementalRuns()
    )
