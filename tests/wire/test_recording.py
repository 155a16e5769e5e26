"""Recordings: round trips, matching frames between processes, and errors for invalid files."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.errors import BadRecord
from palm.wire.recording import (
    VERSION,
    CallEvent,
    FrameEvent,
    ProcessRecord,
    RecordLine,
    UsageSample,
    delays,
    encode_line,
    read,
)
from palm.wire.recording_rows import Rows

FIRST = RecordLine("1@m", palm=VERSION, server="burn", host="one", machine="m", cores=2)


def process(name: str, machine: str, sent: list[FrameEvent], came: list[FrameEvent], host: str = "") -> ProcessRecord:
    return ProcessRecord(name=name, server="", host=host or machine, machine=machine, cores=2, sent=sent, received=came)


def refused(*lines: bytes) -> str:
    with pytest.raises(BadRecord) as error:
        read({"run.jsonl": lines})
    return str(error.value)


def test_a_recording_reads_back() -> None:
    """One file holds the lines of several processes."""
    handled, used = CallEvent(5, "burn", 20, 19, 0), UsageSample(9, 100, 3, 4)
    other = RecordLine("2@m", palm=VERSION, host="two", machine="m", cores=2)
    lines = [
        FIRST,
        other,
        RecordLine("1@m", handled=[handled]),
        RecordLine("2@m", used=[used]),
        RecordLine("1@m", handled=[handled]),
    ]
    one, two = read({"run.jsonl": map(encode_line, lines)})
    assert (one.server, one.host, one.cores, list(one.handled)) == ("burn", "one", 2, [handled, handled])
    assert (two.server, two.usage, list(two.handled)) == ("", [used], [])


def test_several_files_are_one_recording() -> None:
    """Machines without a shared disk write one file each."""
    other = RecordLine("2@n", palm=VERSION, host="n", machine="n", cores=4)
    assert [one.cores for one in read({"a": [encode_line(FIRST)], "b": [encode_line(other)]})] == [2, 4]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_recording_saved_by_an_editor_reads_the_same(encoding: str) -> None:
    """It has Windows line endings and a trailing blank line."""
    text = (encode_line(FIRST) + encode_line(RecordLine("1@m", used=[UsageSample(1, 2, 3, 4)]))).decode()
    saved = (text + "\n").replace("\n", "\r\n").encode(encoding)
    [one] = read({"a": [saved]})
    assert (one.name, one.usage) == ("1@m", [UsageSample(1, 2, 3, 4)])


def test_a_recording_takes_less_memory_than_its_file() -> None:
    """The most numerous rows are packed without loss, and each string is stored once."""
    sent = [
        FrameEvent(1_797_571_159_215 + n, "97c7a665036f7e019acb", f"peer-{n % 3}", 86, 4_142_706_487)
        for n in range(999)
    ]
    line = encode_line(RecordLine("1@m", sent=sent, handled=[CallEvent(n, f"f{n % 2}", 30, -1, 4) for n in range(999)]))
    [one] = read({"a": [encode_line(FIRST), line]})
    assert list(one.sent) == sent and len(one.sent) == 999
    assert [each.function for each in one.handled][:3] == ["f0", "f1", "f0"]
    assert isinstance(one.sent, Rows) and isinstance(one.handled, Rows)
    assert len(bytes(one.sent._numbers)) + len(bytes(one.handled._numbers)) < len(line)


def test_an_invalid_file_is_rejected_with_its_line_number() -> None:
    """Covers other files, a simulated trace, an older version, an empty file, a missing first line and a torn line."""
    assert refused(b"hello\n").startswith("run.jsonl:1: expected a recording (record/1), found something else")
    simulated = b'{"at": 1, "from": "a", "to": "b", "fate": "sent", "bytes": 3, "frame": "", "hash": ""}\n'
    assert "found the trace of a simulated run" in refused(simulated)
    older = b'{"process":"1@m","palm":"record/0","server":"burn"}\n'
    assert refused(older) == "run.jsonl:1: palm: expected record/1, found 'record/0': record it again with this version"
    assert "the recording is empty" in refused()
    assert "run.jsonl: the text has a UTF-16 byte order mark but is not valid UTF-16" in refused(b"\xfe\xff(")
    assert "expected the first line of a recording" in refused(
        encode_line(RecordLine("1@m", used=[UsageSample(1, 2, 3, 4)]))
    )
    assert "run.jsonl:2: expected a line of a recording" in refused(encode_line(FIRST), b'{"process":"1@m","sent":[[1,')
    assert "run.jsonl:2: process '9@m' is unknown" in refused(encode_line(FIRST), encode_line(RecordLine("9@m")))
    wrong = encode_line(RecordLine("1@m", handled=[CallEvent(1 << 63, "f", 1, 1, 1)]))
    assert "run.jsonl:2: a number is out of range" in refused(encode_line(FIRST), wrong)


def test_sent_and_received_frames_are_matched_by_checksum() -> None:
    """Lost frames and the order of the rows do not matter."""
    sent = [FrameEvent(10, "a", "b", 50, 1), FrameEvent(20, "a", "b", 50, 2), FrameEvent(30, "a", "b", 50, 3)]
    came = [FrameEvent(95, "a", "b", 50, 3), FrameEvent(60, "a", "b", 50, 1)]
    assert sorted(delays([process("a", "m", sent, []), process("b", "m", [], came)])) == [(True, 50), (True, 65)]


@given(st.integers(-(10**15), 10**15), st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 10**6)), min_size=1))
def test_clock_offset_is_estimated_from_the_fastest_frames(offset: int, jitters: list[tuple[int, int]]) -> None:
    """Delays are right for any clock offset, if the fastest delay is the same in both directions."""
    there, back = [0, *(one for one, _ in jitters)], [0, *(other for _, other in jitters)]
    base, start = 100_000, 10**16
    one = process(
        "a",
        "m",
        [FrameEvent(start + n, "a", "b", 9, n) for n in range(len(there))],
        [FrameEvent(start + n + base + late, "b", "a", 9, n) for n, late in enumerate(back)],
    )
    two = process(
        "b",
        "n",
        [FrameEvent(start + n + offset, "b", "a", 9, n) for n in range(len(back))],
        [FrameEvent(start + n + base + late + offset, "a", "b", 9, n) for n, late in enumerate(there)],
    )
    assert sorted(delays([one, two])) == sorted((False, base + late) for late in there + back)
