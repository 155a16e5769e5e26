"""Store messages round-trip on the wire and on disk, and invalid ones are rejected."""

from __future__ import annotations

import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.message import JobId, Peer
from palm.core.store.replica import Append, Fetch, SnapshotChunk, State, TermRequest
from palm.core.store_data.items import StoreItem
from palm.core.store_data.protocol import Code, Op, Origin, Reply, StoreRequest, Ttl, WriteResult
from palm.core.store_data.rows import (
    CallerRow,
    ExpiryRow,
    Fence,
    KeyRow,
    LogEntry,
    Position,
    PositionRow,
    ReplyRow,
    StoreMember,
    StoreRecord,
)
from palm.errors import BadFrame
from palm.process.palm_command import environment
from palm.wire import store as store_codec
from tests.support.examples import scaled

numbers = st.integers(0, (1 << 63) - 1)
texts = st.text(st.characters(exclude_categories=("Cs",)), max_size=8)
data = st.binary(max_size=8)
names = st.text("abcdefghijklmnopqrstuvwxyz-_0", min_size=16, max_size=20).map(Peer)
positions = st.builds(Position, numbers, numbers)
jobs = st.builds(JobId, names, numbers, numbers)
origins = st.none() | st.builds(Origin, names, numbers, numbers, st.none() | numbers, st.none() | numbers)
ttls = st.none() | st.builds(Ttl, numbers, texts, numbers, numbers)
fences = st.none() | st.builds(Fence, names, numbers, numbers, names, numbers)
requests = st.builds(
    StoreRequest,
    st.sampled_from(Op),
    texts,
    data,
    st.booleans(),
    texts,
    numbers,
    numbers,
    origins,
    st.none() | data,
    ttls,
)
changes = st.builds(WriteResult, numbers, st.sampled_from(["set", "delete", "drop"]), texts, data)
replies = st.builds(
    Reply,
    st.sampled_from(Code),
    texts,
    texts,
    data,
    numbers,
    numbers,
    numbers,
    st.lists(texts, max_size=3).map(tuple),
    st.lists(changes, max_size=3).map(tuple),
    st.booleans(),
)
entries = st.builds(LogEntry, positions, requests, jobs, numbers, numbers)
rows = (
    st.builds(KeyRow, texts, st.none() | st.builds(StoreItem, data, numbers), st.just(0))
    | st.builds(ReplyRow, jobs, numbers, st.none() | replies)
    | st.builds(CallerRow, jobs, st.none(), numbers, st.none())
    | st.builds(CallerRow, jobs, numbers, numbers, fences)
    | st.builds(ExpiryRow, numbers, texts, st.booleans())
    | st.builds(PositionRow, numbers, positions)
)
images = st.builds(
    SnapshotChunk, numbers, st.integers(0, 1 << 40), st.booleans(), st.lists(rows, max_size=4).map(tuple)
)
fetches = st.builds(Fetch, numbers, st.integers(0, 1 << 40))
appends = st.builds(Append, numbers, positions, st.lists(entries, max_size=3).map(tuple))
states = st.builds(State, numbers, names, st.booleans(), positions, numbers, texts)


@settings(max_examples=scaled(100))
@given(requests, replies)
def test_requests_and_replies_round_trip(request: StoreRequest, reply: Reply) -> None:
    assert store_codec.read_request(store_codec.write_request(request)) == request
    assert store_codec.read_reply(store_codec.write_reply(reply)) == reply


@settings(max_examples=scaled(100))
@given(st.builds(TermRequest, numbers) | appends | images | fetches, images | states)
def test_replication_messages_round_trip(
    command: TermRequest | Append | SnapshotChunk | Fetch, answer: SnapshotChunk | State
) -> None:
    assert store_codec.read_command(store_codec.write_command(command)) == command
    assert store_codec.read_answer(store_codec.write_answer(answer)) == answer


@settings(max_examples=scaled(100))
@given(st.lists(rows, max_size=6))
def test_disk_rows_round_trip(
    changed: list[KeyRow | ReplyRow | CallerRow | PositionRow],
) -> None:
    """The last row for each key survives unless it was deleted, and keys are short enough for LMDB."""
    disk: dict[bytes, bytes] = {}
    for key, value in store_codec.disk_changes(changed):
        assert 1 <= len(key) <= 511
        if value is None:
            disk.pop(key, None)
        else:
            disk[key] = value
    assert all(row in changed for row in store_codec.DiskReader().rows(sorted(disk.items())))


def test_long_store_keys_get_distinct_disk_keys() -> None:
    """The keys have 512 bytes and differ only in the last."""
    held = [KeyRow("k" * 511 + end, StoreItem(b"", 1)) for end in "ab"]
    assert len({key for key, _ in store_codec.disk_changes(held)}) == 2


WRITE_256_MIB = """
from pathlib import Path
from palm.core.store_data.items import StoreItem
from palm.core.store_data.rows import KeyRow
from palm.wire.store import disk_changes

def peak_kib():
    return next(int(line.split()[1]) for line in Path("/proc/self/status").open() if line.startswith("VmHWM:"))

item, before = StoreItem(bytes(1 << 20), 1), peak_kib()
for _ in disk_changes(KeyRow(str(number), item) for number in range(256)):
    pass
print(peak_kib() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a process's own peak")
def test_values_written_to_disk_are_released() -> None:
    """Writing 256 values of 1 MiB in sequence takes the memory of only a few."""
    ran = subprocess.run([sys.executable, "-c", WRITE_256_MIB], env=environment(), capture_output=True, check=True)
    assert int(ran.stdout) < 32 * 1024


@given(st.binary(max_size=40))
def test_random_bytes_decode_or_raise_bad_frame(payload: bytes) -> None:
    for read in (store_codec.read_request, store_codec.read_reply, store_codec.read_command, store_codec.read_answer):
        try:
            read(payload)
        except BadFrame:
            pass


def test_messages_without_required_fields_are_bad_frames() -> None:
    """The missing fields are the operation, the body and the replica's name."""
    for read in (store_codec.read_request, store_codec.read_command, store_codec.read_answer):
        with pytest.raises(BadFrame):
            read(b"")
    with pytest.raises(BadFrame, match="no valid name"):
        store_codec.read_answer(store_codec.write_answer(State(1, "short", False, Position(), 0)))


def test_invalid_store_record_decodes_to_none() -> None:
    """The cases are garbage, wrong types and invalid names."""
    record = StoreRecord(3, (StoreMember("copy-of-a-test-00", True, "p", "h"),))
    assert store_codec.decode_store(store_codec.encode_store(record)) == record
    for value in (
        b"",
        b"[]",
        b"{}",
        b"x" * 70_000,
        store_codec.encode_store(StoreRecord(3, (StoreMember("x", True, "p", "h"),))),
    ):
        assert store_codec.decode_store(value) is None
