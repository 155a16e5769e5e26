"""Encoding batches as frames and decoding them: every kind of batch, every limit, and failures."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.message import (
    Batch,
    Cancel,
    Control,
    Death,
    Direction,
    Failure,
    Frame,
    Header,
    JobId,
    Payload,
    Peer,
    Status,
    select_messages,
)
from palm.core.reduction.folding import Span
from palm.core.route import MAX_STAGES, Stage, parse_route
from palm.errors import location_in
from palm.testing.harness import Item, items
from palm.wire import palm_pb2
from palm.wire.codec import (
    MAX_BULK_BYTES,
    MAX_CACHED_HEADERS,
    MAX_ITEMS,
    MAX_TABLE_BYTES,
    MAX_TIME_US,
    Codec,
)
from palm.wire.control import encode_control
from palm.wire.failure import TEXT_BYTES, TRACEBACK_BYTES, decode_failure, encode_failure
from palm.wire.fragments import PART_BYTES
from palm.wire.frame import Body, unpack
from palm.wire.metadata import ENDS_IN_MAP_REDUCE
from palm.wire.palm_pb2 import Table
from tests.support.examples import ALL, scaled
from tests.wire.shapes import CONTROLS, FAILURES, batches, headers

HEADER = Header(JobId(Peer("client-000000000"), 7, 1), parse_route(["one.f", "two.g"]), 0)


def plain(*payloads: bytes, first: int = 0, header: Header = HEADER) -> Batch:
    return Batch(header, 0, list(range(first, first + len(payloads))), list(payloads))


def decoded(frames: list[Frame]) -> list[Batch]:
    codec = Codec()
    found = []
    for frame in frames:
        contents = codec.decode(frame)
        assert isinstance(contents, list)
        found += contents
    return found


Row = tuple[Header, int, int | None, tuple[Death, ...], int, int, int, int, Payload, int, int, object]


def encoded(given_batches: list[Batch], codec: Codec | None = None) -> list[Frame]:
    """Encode the batches as frames. The codec takes ownership of the batches."""
    return list((codec or Codec()).encode(given_batches))


def rows(given_batches: list[Batch]) -> list[Row]:
    """Flatten batches into one row per item, with failures decoded, so that split batches can be compared."""
    found: list[Row] = []
    for batch in given_batches:
        for item in items(batch):
            payload = item.payload
            if item.status == Status.FAILED and isinstance(payload, bytes):
                payload = decode_failure(payload)
            shared = (batch.header, batch.watermark, batch.remaining, batch.deaths)
            scheduling = (
                batch.header.effective_priority,
                batch.tries,
                batch.delay,
            )  # equal headers may differ in priority
            span = getattr(item.sequence, "count", 0)
            found.append((*shared, *scheduling, item.sequence, payload, item.status, item.attempt, span))
    return found


@settings(max_examples=300 if ALL else 40)
@given(st.lists(batches(), min_size=1, max_size=5))
def test_batches_round_trip(given_batches: list[Batch]) -> None:
    """Every column of every kind of batch survives in order, alone or merged with other batches."""
    frames = encoded(deepcopy(given_batches))
    assert rows(decoded(frames)) == rows(given_batches)


@settings(max_examples=scaled(60))
@given(headers(), st.data())
def test_batches_share_an_identical_header(header: Header, data: st.DataObject) -> None:
    """The header is sent once per frame, and decodes to a single object."""
    runs = [data.draw(batches(header, suspects=False)) for _ in range(3)]
    [frame] = encoded(deepcopy(runs))
    found = decoded([frame])
    assert rows(found) == rows(runs)
    assert len({id(batch.header) for batch in found}) == 1
    assert len(Table.FromString(unpack(frame[0])[1]).header) == 1


@settings(max_examples=60, deadline=None)
@given(
    st.lists(
        st.sampled_from([0, 1, 1_000, 50_000, MAX_TABLE_BYTES, MAX_TABLE_BYTES + 1, 200_000]), min_size=1, max_size=40
    )
)
def test_frames_respect_their_size_limits(sizes: list[int]) -> None:
    """A table holds at most 2,048 items and 112 KiB of payloads. A larger payload gets its own frame, uncopied and in
    order.
    """
    payloads = [bytes(size) for size in sizes]
    batch = plain(*payloads)
    frames = encoded([batch])
    for frame in frames:
        found = decoded([frame])
        assert sum(map(len, found)) <= MAX_ITEMS
        if len(frame) == 2:
            assert len(frame[1]) > MAX_TABLE_BYTES and any(frame[1] is payload for payload in payloads)
        else:
            assert sum(len(payload) for each in found for payload in each.payloads) <= MAX_TABLE_BYTES
    assert rows(decoded(frames)) == rows([plain(*payloads)])


MAP_REDUCE = replace(HEADER, stage=1, metadata=ENDS_IN_MAP_REDUCE)
BULK_SIZES = st.lists(st.sampled_from([0, 1, 50_000, 400_000, MAX_BULK_BYTES, MAX_BULK_BYTES + 1]), max_size=12)


@settings(max_examples=scaled(160), deadline=None)
@given(st.lists(st.tuples(st.sampled_from([HEADER, MAP_REDUCE]), BULK_SIZES, st.sampled_from([0, 3_000])), max_size=3))
def test_input_of_a_map_reduce_follows_the_envelope(shapes: list[tuple[Header, list[int], int]]) -> None:
    """Such frames hold at most 2,048 items and 1 MiB, or one larger payload, and keep their order among others."""
    given_batches = [
        plain(*[bytes([index]) * size for index, size in enumerate(sizes)], *[b"small"] * small, header=header)
        for header, sizes, small in shapes
    ]
    frames = encoded(deepcopy(given_batches))
    assert rows(decoded(frames)) == rows(given_batches)
    for frame in frames:
        count = sum(map(len, decoded([frame])))
        assert count <= MAX_ITEMS and len(frame[0]) <= PART_BYTES
        assert len(frame) == 1 or count == 1 or len(frame[1]) <= MAX_BULK_BYTES


@pytest.mark.parametrize(
    ("header", "frame_count"),
    [
        (MAP_REDUCE, 1),
        (MAP_REDUCE.with_direction(Direction.TO_WORKER, 1), 1),
        (MAP_REDUCE.at_stage(0), 2),
        (MAP_REDUCE.with_direction(Direction.FROM_WORKER, 1), 2),
        (HEADER.at_stage(1), 2),
    ],
)
def test_only_a_map_reduce_gets_frames_that_older_releases_reject(header: Header, frame_count: int) -> None:
    assert len(encoded([plain(bytes(MAX_TABLE_BYTES), b"more", header=header)])) == frame_count


def test_small_messages_are_packed_2048_to_a_frame() -> None:
    """Batch boundaries do not matter, and no frame is too large for a slow link."""
    first, second = plain(*[b"x"] * 3_000, first=2**62), plain(*[b"y"] * 2_000, first=2**62 + 3_000)
    frames = encoded([first, second])
    assert [sum(map(len, decoded([frame]))) for frame in frames] == [2_048, 2_048, 904]
    [full, *_] = encoded([plain(*[bytes(MAX_TABLE_BYTES // MAX_ITEMS)] * MAX_ITEMS)])
    assert MAX_TABLE_BYTES < len(full[0]) < PART_BYTES


def test_encoding_large_payloads_scans_the_batch_a_bounded_number_of_times() -> None:
    """With one scan per frame, 2,000 results of 100 KB with statuses would block a server for over a second."""

    class ScanCounter(list[Payload]):
        looks = 0

        def __iter__(self) -> Iterator[Payload]:
            self.looks += 1
            return super().__iter__()

    payloads = ScanCounter([bytes(MAX_TABLE_BYTES)] * 100)
    batch = Batch(HEADER, 0, list(range(100)), payloads, statuses=[Status.OK] * 100)
    assert len(encoded([batch])) == 100
    assert payloads.looks < 10


def test_folded_messages_per_frame_stay_within_the_last_release_limit() -> None:
    """A frame with folded messages holds 128 items instead of 2,048."""
    folded = Batch(HEADER, 0, [Span(index, 1) for index in range(100, 400)], [b""] * 300)
    folded.statuses = [Status.FOLDED] * 300
    frames = encoded([plain(*[b"x"] * 100), folded])
    assert [sum(map(len, decoded([frame]))) for frame in frames] == [128, 128, 128, 16]


def test_one_message_is_encoded_as_a_single_and_two_as_a_table() -> None:
    """The scalar form serves messages that are sent immediately."""
    [single] = encoded([plain(b"x")])
    [table] = encoded([plain(b"x", b"y")])
    assert unpack(single[0])[0] == Body.SINGLE and unpack(table[0])[0] == Body.TABLE


def test_empty_batches_produce_no_frame() -> None:
    assert encoded([]) == [] and encoded([plain()]) == []
    assert rows(decoded(encoded([plain(), plain(b"x"), plain()]))) == rows([plain(b"x")])


def test_deadline_is_rounded_down_and_never_dropped() -> None:
    """The wire uses microseconds, and zero time left differs from no deadline."""
    for remaining, seen in ((None, None), (0, 0), (999, 0), (1_000, 1_000), (-5, 0), (10**40, MAX_TIME_US * 1_000)):
        batch = plain(b"x", b"y")
        batch.remaining = remaining
        assert decoded(encoded([batch]))[0].remaining == seen


def test_merging_fills_in_missing_columns() -> None:
    """Attempts and statuses of one batch do not leak into its neighbours."""
    retried = plain(b"b", first=1)
    retried.attempts = [3]
    busy = plain(b"", first=2)
    busy.statuses = [Status.BUSY]
    found = decoded(encoded([plain(b"a"), retried, busy]))
    assert [item for batch in found for item in items(batch)] == [
        Item(0, b"a"),
        Item(1, b"b", Status.OK, 3),
        Item(2, b"", Status.BUSY),
    ]


@given(FAILURES)
def test_failures_round_trip(failure: Failure) -> None:
    assert decode_failure(encode_failure(failure)) == failure


def test_long_failure_texts_are_truncated_in_the_middle() -> None:
    """The limit is in bytes. The end is kept because it is the most informative part."""
    failure = Failure("HANDLER_RAISED", "E" * 500, "t" * 20_000 + "end", "\u00e9" * 40_000 + "last line")
    back = decode_failure(encode_failure(failure))
    assert len(back.text.encode()) <= TEXT_BYTES and back.text.endswith("end") and back.text.startswith("t")
    assert len(back.remote_traceback.encode()) <= TRACEBACK_BYTES and back.remote_traceback.endswith("last line")
    assert len(back.kind) == 200


def test_traceback_within_the_limit_is_not_cut() -> None:
    trace = f'  File "app.py", line 1, in load\nKeyError: {"k" * 20_000}\n'
    assert decode_failure(encode_failure(Failure("HANDLER_RAISED", "KeyError", "", trace))).remote_traceback == trace


@pytest.mark.parametrize("text", ["k" * 20_000, "a row\n" * 10_000, "\u20ac" * 7_000])
def test_last_exception_of_a_chain_with_long_messages_keeps_its_frames(text: str) -> None:
    trace = "\nThe above exception was the direct cause of the following exception:\n\n".join(
        f'Traceback (most recent call last):\n  File "app.py", line {line}, in load\n    raise\nError{line}: {text}\n'
        for line in range(1, 7)
    )
    back = decode_failure(encode_failure(Failure("HANDLER_RAISED", "Error6", text, trace)))
    assert location_in(back.remote_traceback) == "app.py, line 6" and "Error6: " in back.remote_traceback


def test_lone_surrogate_in_a_failure_is_replaced() -> None:
    assert decode_failure(encode_failure(Failure("HANDLER_RAISED", "E", "a\ud800b"))).text == "a?b"


@given(st.binary(max_size=60))
def test_any_bytes_decode_to_a_failure(payload: bytes) -> None:
    """Garbage, or a failure from another release, decodes to a failure that says so."""
    assert isinstance(decode_failure(payload), Failure)


@settings(max_examples=scaled(300))
@given(CONTROLS)
def test_control_messages_round_trip(control: Control) -> None:
    assert Codec().decode((encode_control(control),)) == control


def test_cancel_travels_inside_a_ping() -> None:
    """That is where 0.16.0 looks for it."""
    _, body = unpack(encode_control(Cancel(HEADER.job, (3,))))
    control = palm_pb2.Control.FromString(body)
    assert control.WhichOneof("body") == "ping"
    control.ping.ClearField("cancel")
    assert control.ping == palm_pb2.Ping(), "a cancellation ends no job"


def test_headers_are_interned_by_their_bytes() -> None:
    """The second frame of a job parses no header."""
    sender, receiver = Codec(), Codec()
    first, second = (receiver.decode(encoded([plain(b"x")], sender)[0]) for _ in range(2))
    assert isinstance(first, list) and isinstance(second, list)
    assert first[0].header is second[0].header


def test_header_interning_is_bounded() -> None:
    """Evicted headers are parsed again."""
    sender, receiver = Codec(), Codec()
    for number in range(MAX_CACHED_HEADERS + 50):
        header = Header(JobId(HEADER.job.client, 7, number), HEADER.route, 0)
        contents = receiver.decode(encoded([plain(b"x", header=header)], sender)[0])
        assert isinstance(contents, list) and contents[0].header == header
    assert len(sender._bytes_of) == len(receiver._header_of) == MAX_CACHED_HEADERS


@pytest.mark.parametrize("stages", [1, MAX_STAGES])
def test_longest_route_round_trips(stages: int) -> None:
    """The route has 256 stages with maximum-length names, in both a table and a single."""
    route = (Stage("s" * 128, "f" * 128),) * stages
    header = Header(JobId(Peer("p" * 64), 2**64 - 1, 2**64 - 1), route, stages - 1, True, bytes(16))
    assert rows(decoded(encoded([plain(b"x", header=header)]))) == rows([plain(b"x", header=header)])
    two = plain(b"x", b"y", header=header)
    assert rows(decoded(encoded([two]))) == rows([plain(b"x", b"y", header=header)])


@settings(max_examples=scaled(100), deadline=None)
@given(batches(), st.booleans(), st.booleans())
def test_single_message_fast_path_agrees_with_the_general_codec(batch: Batch, is_plain: bool, is_large: bool) -> None:
    """The shortcuts for one message either decline, or give the same frame and the same batch."""
    batch = select_messages(batch, [0])
    if is_plain:
        payload = bytes(MAX_TABLE_BYTES + 1 if is_large else 3)
        batch = Batch(batch.header, batch.watermark, [int(batch.sequences[0])], [payload], batch.remaining)
        batch.metadata = None if is_large else {batch.sequences[0]: b"metadata"}
    [frame] = Codec()._encode_frames([deepcopy(batch)])
    reader = Codec()
    [general] = reader.decode(frame)
    assert Codec().encode_single_fast(batch) in ((frame,) if is_plain else (frame, None))
    assert reader.decode_single_fast(frame) in ((general,) if is_plain and not batch.header.task else (general, None))
    assert reader.decode_single_fast((frame[0][:-1] + bytes([frame[0][-1] ^ 1]), *frame[1:])) is None
    assert reader.decode_single_fast((frame[0], b"another payload")) is None
