"""Any input decodes to either a `BadFrame` error or a batch that satisfies its invariants."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.core.control import LiveResults
from palm.core.message import (
    Batch,
    Control,
    Frame,
    Ping,
    Status,
)
from palm.core.text.names import is_name
from palm.errors import BadFrame
from palm.wire import palm_pb2 as pb
from palm.wire.codec import MAX_RECEIVED_ITEMS, MAX_TIME_US, Codec
from palm.wire.control import encode_control
from palm.wire.frame import MAX_BODY_BYTES, VERSION, Body, pack, unpack
from palm.wire.header import is_peer
from palm.wire.live import encode_live
from tests.support.examples import ALL, scaled
from tests.wire.shapes import CONTROLS, WIRE_STATUSES, batches

GOOD = pb.Message(
    pipeline="1", client="client-000000000", stage=0, function="one.f", incarnation=7, route=["one.f", "two.g"]
)
HEADER = GOOD.SerializeToString()


def read(frame: Frame) -> list[Batch] | Control | None:
    """Decode a frame, or return None for a `BadFrame`. Any other exception fails the test."""
    try:
        return Codec().decode(frame)
    except BadFrame:
        return None


def check(contents: list[Batch] | Control | None) -> None:
    """Check the invariants of decoded batches, and that they can be forwarded unchanged."""
    if not isinstance(contents, list):
        assert contents is None or isinstance(contents, Control)
        if isinstance(contents, LiveResults):
            assert read(encode_live(contents)) == contents
        elif contents is not None:
            encode_control(contents)
        return
    for batch in contents:
        count = len(batch.sequences)
        assert 0 < count <= MAX_RECEIVED_ITEMS and len(batch.payloads) == count
        attempts, statuses = batch.attempts or [1] * count, batch.statuses or [0] * count
        assert len(attempts) == len(statuses) == count
        assert all(1 <= attempt <= 1_000_000 for attempt in attempts) and set(statuses) <= set(WIRE_STATUSES)
        assert all(isinstance(payload, bytes) for payload in batch.payloads)
        assert all(0 <= sequence < 2**64 for sequence in batch.sequences) and 0 <= batch.watermark < 2**64
        assert batch.remaining is None or 0 <= batch.remaining <= MAX_TIME_US * 1_000
        header = batch.header
        assert is_peer(header.job.client) and 0 <= header.stage <= len(header.route)
        assert header.route and all(is_name(stage.server) and is_name(stage.function) for stage in header.route)
        assert len(header.trace) in (0, 16)
    list(Codec().encode(contents))


def table(**fields: Any) -> pb.Table:
    good: dict[str, Any] = {
        "header": [HEADER],
        "run_header": [0],
        "run_count": [2],
        "run_watermark": [0],
        "run_remaining_us": [0],
        "sequence": [0, 1],
        "payload": [b"a", b"b"],
    }
    return pb.Table(**(good | fields))


def single(**fields: Any) -> pb.Single:
    good: dict[str, Any] = {"header": HEADER, "sequence": 1, "attempt": 1, "payload": b"a"}
    return pb.Single(**(good | fields))


def header(**fields: Any) -> bytes:
    message = pb.Message.FromString(HEADER)
    for name, value in fields.items():
        if name == "route":
            del message.route[:]
            message.route.extend(value)
        else:
            setattr(message, name, value)
    return message.SerializeToString()


@settings(max_examples=scaled(2_000), deadline=None)
@given(st.sampled_from([1, 2, 3, 4, 0, 255]), st.binary(max_size=200), st.none() | st.binary(max_size=20))
def test_random_bodies_are_bad_frames_or_good_batches(kind: int, body: bytes, second: bytes | None) -> None:
    """Protobuf accepts many random bodies after a valid prefix, so the later checks must catch them."""
    envelope = pack(kind, body)  # type: ignore[arg-type]
    check(read((envelope,) if second is None else (envelope, second)))


@settings(max_examples=scaled(1_000), deadline=None)
@given(st.binary(max_size=100))
@example(b"")
@example(b"PM")
@example(b"GET / HTTP/1.1\r\n\r\n")
def test_random_envelopes_are_bad_frames(envelope: bytes) -> None:
    """Random bytes do not match the magic, version, length and checksum."""
    with pytest.raises(BadFrame):
        Codec().decode((envelope,))


@settings(max_examples=400 if ALL else 30, deadline=None)
@given(st.lists(batches(), min_size=1, max_size=3), st.data())
def test_flipped_bit_is_a_bad_frame(given_batches: list[Batch], data: st.DataObject) -> None:
    envelope = bytearray(data.draw(st.sampled_from(list(Codec().encode(given_batches))))[0])
    bit = data.draw(st.integers(0, 8 * len(envelope) - 1))
    envelope[bit // 8] ^= 1 << bit % 8
    # The checksum does not cover the kind byte, so a flip there may give another valid kind of body.
    contents = read((bytes(envelope),))
    assert contents is None or bit // 8 == 3
    check(contents)


@settings(max_examples=scaled(400), deadline=None)
@given(st.lists(batches(), min_size=1, max_size=3) | CONTROLS, st.data())
def test_truncated_or_extended_frame_is_a_bad_frame(contents: list[Batch] | Control, data: st.DataObject) -> None:
    envelope = next(iter(Codec().encode(contents)))[0] if isinstance(contents, list) else encode_control(contents)
    cut = data.draw(st.integers(0, len(envelope) - 1))
    assert read((envelope[:cut],)) is None and read((envelope + b"x",)) is None


@settings(max_examples=1_000 if ALL else 125, deadline=None)
@given(st.lists(batches(), min_size=1, max_size=3) | CONTROLS, st.data())
def test_modified_body_with_a_valid_checksum_is_validated(contents: list[Batch] | Control, data: st.DataObject) -> None:
    """An attacker who can compute checksums still cannot produce a batch that violates its invariants."""
    envelope = next(iter(Codec().encode(contents)))[0] if isinstance(contents, list) else encode_control(contents)
    kind, body = unpack(envelope)
    changed = bytearray(body)
    for _ in range(data.draw(st.integers(1, 3))):
        if changed:
            changed[data.draw(st.integers(0, len(changed) - 1))] = data.draw(st.integers(0, 255))
    check(read((pack(Body(kind), bytes(changed)),)))


@pytest.mark.parametrize(
    "body",
    [
        table(sequence=[0]),
        table(payload=[b"a"]),
        table(run_count=[1]),
        table(run_count=[3]),
        table(run_count=[2, 0], run_header=[0, 0], run_watermark=[0, 0], run_remaining_us=[0, 0]),
        table(run_count=[2**32 - 1]),
        table(run_header=[1]),
        table(run_header=[]),
        table(run_watermark=[]),
        table(run_remaining_us=[0, 0]),
        table(attempt=[1]),
        table(attempt=[1, 1_000_001]),
        table(attempt=[0, 1]),
        table(status=[0]),
        table(status=[0, 8]),
        table(status=[0, 16]),
        table(header=[b""]),
        table(header=[b"\xff\xff"]),
        table(
            sequence=range(MAX_RECEIVED_ITEMS + 1),
            payload=[b""] * (MAX_RECEIVED_ITEMS + 1),
            run_count=[MAX_RECEIVED_ITEMS + 1],
        ),
        single(status=8),
        single(status=9),
        single(status=9, span=4_097),
        single(span=1),
        single(status=9, span=1, payload=b"\xff"),
        single(status=9, span=1, payload=pb.Fold(key=[b"a"], value=[b"b"]).SerializeToString()),
        single(status=9, span=1, payload=pb.Fold(failed_key=[b"a"], failed_first=[0]).SerializeToString()),
        table(status=[0, 9], payload=[b"a", b""]),
        table(status=[0, 9], payload=[b"a", b""], span=[1, 1]),
        table(status=[0, 9], payload=[b"a", b""], span=[0]),
        table(run_count=[129], sequence=range(129), payload=[b""] * 129, status=[9] * 129, span=[1] * 129),
        single(header=header(form=3)),
        single(header=header(form=1)),
        single(status=-1),
        single(status=2**31 - 1),
        single(attempt=1_000_001),
        single(frame_bytes=3),
        single(header=b""),
        single(header=header(client="short")),
        single(header=header(client="x" * 65)),
        single(header=header(client="client 000000000")),
        single(header=header(pipeline="")),
        single(header=header(pipeline="-1")),
        single(header=header(pipeline="1" * 21)),
        single(header=header(pipeline="\u0661")),
        single(header=header(stage=-1)),
        single(header=header(stage=3)),
        single(header=header(route=[])),
        single(header=header(route=["one.f"] * 257)),
        single(header=header(route=["one"])),
        single(header=header(route=["one.f.g"])),
        single(header=header(route=["../etc.f"])),
        single(header=header(trace=b"short")),
        single(header=header(payload=bytes(200_000))),
        pb.Control(),
        pb.Control(over=pb.Over(pipeline="x")),
        pb.Control(early=pb.Early(pipeline="1")),
        pb.Control(early=pb.Early(pipeline="1", first=65_536, result=[b""])),
        pb.Control(over=pb.Over(pipeline="1" * 21)),
        pb.Control(refused=pb.Refused(why=99)),  # type: ignore[arg-type]  # an open enum takes any number
    ],
)
def test_invalid_body_is_a_bad_frame(body: pb.Table | pb.Single | pb.Control) -> None:
    """Mismatched columns, out-of-range values and invalid headers are rejected before a batch is built."""
    kind = {pb.Table: Body.TABLE, pb.Single: Body.SINGLE, pb.Control: Body.CONTROL}[type(body)]
    with pytest.raises(BadFrame):
        Codec().decode((pack(kind, body.SerializeToString()),))


def test_baseline_bodies_are_valid() -> None:
    """The other tests therefore fail only because of the field that they change."""
    assert read((pack(Body.TABLE, table().SerializeToString()),)) is not None
    assert read((pack(Body.SINGLE, single().SerializeToString()),)) is not None
    whole = single(status=Status.UNKNOWN_FATE, attempt=1_000_000)
    assert read((pack(Body.SINGLE, whole.SerializeToString()),)) is not None
    assert read((pack(Body.TABLE, table(status=[0, 6], attempt=[1, 1_000_000]).SerializeToString()),)) is not None


def test_second_part_must_be_announced() -> None:
    """A control message, ordinary table or small single with a second part is rejected."""
    assert read((encode_control(Ping(1)), b"more")) is None
    assert read((pack(Body.TABLE, table().SerializeToString()), b"more")) is None
    assert read((pack(Body.SINGLE, single().SerializeToString()), b"more")) is None


def test_large_payload_must_have_the_announced_length() -> None:
    envelope = pack(Body.SINGLE, single(payload=b"", frame_bytes=4).SerializeToString())
    assert read((envelope, b"abc")) is not None
    assert read((envelope,)) is None and read((envelope, b"ab")) is None and read((envelope, b"abcd")) is None


def test_concatenated_payloads_must_have_the_announced_lengths() -> None:
    envelope = pack(Body.TABLE, table(payload=[], payload_bytes=[1, 2]).SerializeToString())
    assert read((envelope, b"abc")) is not None
    assert read((envelope,)) is None and read((envelope, b"ab")) is None and read((envelope, b"abcd")) is None


def test_long_headers_are_not_cached() -> None:
    """A hostile peer could otherwise fill the memory with them."""
    codec = Codec()
    for number in range(50):
        long = header(pipeline=str(number), route=["s" * 100 + ".f"] * 200)
        codec.decode((pack(Body.SINGLE, single(header=long).SerializeToString()),))
    assert sum(map(len, codec._header_of)) < 64 * 1024


def test_unknown_fields_are_ignored() -> None:
    """A later release may add fields."""
    more = single().SerializeToString() + b"\xfa\x7f\x03new"
    [batch] = Codec().decode((pack(Body.SINGLE, more),))  # type: ignore[misc]
    assert isinstance(batch, Batch) and batch.sequences == [1]


def test_prefix_is_checked_before_the_body() -> None:
    """The magic, version, length and checksum each have their own error, and none quotes the bytes."""
    good = pack(Body.SINGLE, b"secret-bytes")
    for envelope, error_text in (
        (good[:5], "too short"),
        (b"XX" + good[2:], "not a PALM frame"),
        (good[:2] + bytes([VERSION + 1]) + good[3:], f"wire version {VERSION + 1}"),
        (good + b"x", "announces 12 bytes of body, but there are 13"),
        (good[:-1] + b"X", "checksum"),
    ):
        with pytest.raises(BadFrame, match=error_text) as caught:
            unpack(envelope)
        assert "secret" not in str(caught.value)
    assert unpack(good) == (Body.SINGLE, b"secret-bytes")


def test_body_over_the_limit_is_rejected() -> None:
    """The limit is far above the size that coalescing produces."""
    with pytest.raises(BadFrame, match="announces"):
        unpack(pack(Body.TABLE, bytes(MAX_BODY_BYTES + 1)))
