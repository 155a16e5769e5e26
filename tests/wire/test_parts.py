"""Parts, route shapes and empty answers on the wire."""

from __future__ import annotations

from functools import reduce

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.core.delivery.parts import FanOut, PartRanges, Path, concatenate_ids, divide, item_at, path_of, ranges_of
from palm.core.message import Batch, Header, JobId, Peer, Status
from palm.core.route import Stage, parse_route
from palm.errors import BadFrame
from palm.wire import palm_pb2 as pb
from palm.wire.codec import Codec
from palm.wire.frame import Body, pack
from palm.wire.part_paths import decode_paths, encode_paths_field
from tests.support.examples import scaled

JOB = JobId(Peer("client-000000000"), 7, 1)
LINEAR = (Stage("a", "f"), Stage("b", "g"))
BRANCHING = parse_route(["a.f", {"x": ["b.g"], "y": ["c.h", "d.i"]}, "e.j"])


@st.composite
def steps(draw: st.DrawFn) -> FanOut:
    parts = draw(st.integers(1, 65_536))
    return FanOut(draw(st.integers(0, 255)), draw(st.integers(0, 2**64 - 1)), draw(st.integers(0, parts - 1)), parts)


paths: st.SearchStrategy[Path] = st.lists(steps(), min_size=1, max_size=5).map(tuple)
items = st.builds(item_at, st.integers(0, 2**63), paths)


@settings(max_examples=scaled(100))
@given(st.lists(items, min_size=1, max_size=300), st.booleans(), st.integers(0, 40))
def test_parts_keep_their_paths(parts: list[int], branching: bool, plain: int) -> None:
    """This holds in tables and singles, next to whole messages, and when a table is split."""
    header = Header(JOB, BRANCHING if branching else LINEAR, 1, parts=True)
    whole = Header(JOB, header.route, 1)
    batches = [Batch(whole, 0, list(range(plain)), [b"x"] * plain)] if plain else []
    batches.append(Batch(header, 3, list(parts), [b"y"] * len(parts), None, None, [Status.EMPTY] * len(parts)))
    receiver, found = Codec(), []
    for frame in Codec().encode(batches):
        contents = receiver.decode(frame)
        assert isinstance(contents, list)
        found += contents
    assert [item for batch in found if batch.header == header for item in batch.sequences] == parts
    assert sum(len(batch) for batch in found if batch.header == whole) == plain


def test_route_keeps_its_branches() -> None:
    (frame,) = Codec().encode([Batch(Header(JOB, BRANCHING, 0), 0, [1], [b"x"])])
    (batch,) = Codec().decode(frame)  # type: ignore[misc]  # a frame of one batch
    route = batch.header.route
    assert route == BRANCHING and route.after == BRANCHING.after and route.branches == BRANCHING.branches  # type: ignore[attr-defined]  # it has branches
    assert route != LINEAR and tuple(BRANCHING) != BRANCHING


def test_messages_without_parts_have_no_column_for_them() -> None:
    """The common case pays nothing for the feature."""
    (frame,) = Codec().encode([Batch(Header(JOB, LINEAR, 0), 0, [1, 2], [b"x", b"y"])])
    table = pb.Table.FromString(frame[0][12:])
    assert not table.part and not pb.Message.FromString(table.header[0]).shape


def header(**fields: object) -> bytes:
    good = {"pipeline": "1", "client": JOB.client, "incarnation": 7, "route": ["a.f", "b.g"], "function": "a.f"}
    return pb.Message(**(good | fields)).SerializeToString()  # type: ignore[arg-type] fields are passed by name


GOOD = {"stage": [0], "fork": [1], "place": [0], "parts": [2]}


@pytest.mark.parametrize(
    "wrong",
    [
        {"stage": []},
        {"fork": []},
        {"place": [2]},
        {"parts": [0]},
        {"parts": [65_537]},
        {"stage": [256]},
        {"fork": [1] * 257, "stage": [0] * 257, "place": [0] * 257, "parts": [2] * 257},
    ],
)
def test_invalid_path_is_a_bad_frame(wrong: dict[str, list[int]]) -> None:
    """The cases are columns of unequal length, an index out of range, and excessive depth."""
    single = pb.Single(header=header(parts=True), sequence=1, attempt=1, part=pb.Path(**(GOOD | wrong)))
    with pytest.raises(BadFrame):
        Codec().decode((pack(Body.SINGLE, single.SerializeToString()),))


def encoded(parts: list[int]) -> list[bytes]:
    return pb.Table.FromString(encode_paths_field(pb.Table.PART_FIELD_NUMBER, parts)).part[:]


def canonical(part: int) -> pb.Path:
    stages, forks, positions, counts = zip(*path_of(part), strict=True)
    return pb.Path(stage=stages, fork=forks, place=positions, parts=counts)


@settings(max_examples=scaled(100))
@given(st.lists(items, min_size=1, max_size=5))
@example([item_at(1, (FanOut(0, 1, 0, 24), FanOut(1, 2, 0, 20_000)))])  # ends with what looks like a padded position
def test_paths_are_ordinary_protobuf_in_both_directions(parts: list[int]) -> None:
    assert [pb.Path.FromString(path) for path in encoded(parts)] == list(map(canonical, parts))
    assert decode_paths(list(map(int, parts)), [canonical(part).SerializeToString() for part in parts]) == parts


def test_consecutive_parts_travel_as_ranges_in_the_same_columns() -> None:
    """A range may end before its split does, and two messages may come from one execution."""
    pieces = [divide(4, 0, 9, 300, range(290, 300)), divide(5, 0, 9, 300, range(140)), divide(6, 0, 9, 300)]
    ranges = reduce(concatenate_ids, [*pieces, divide(pieces[0][3], 1, 8, 65_536, range(65_500, 65_536))])
    header = Header(JOB, LINEAR, 1, parts=True)
    frames = [next(Codec().encode([Batch(header, 0, ids, [b""] * len(ids))])) for ids in (ranges, list(ranges))]
    assert pb.Table.FromString(frames[0][0][12:]) == pb.Table.FromString(frames[1][0][12:])
    for (batch,) in map(Codec().decode, frames):
        assert isinstance(batch.sequences, PartRanges) and batch.sequences.ranges == ranges.ranges


@pytest.mark.parametrize("index", [0, 1, 9, 10, 18, 19])
@pytest.mark.parametrize("intruder", [divide(4, 0, 9, 20)[7], divide(5, 0, 9, 20)[9], divide(4, 0, 8, 20)[9]])
def test_range_is_not_assumed_from_its_ends(index: int, intruder: int) -> None:
    parts = list(divide(4, 0, 9, 20))
    parts[index] = intruder
    for ids in (parts, PartRanges(ranges_of(parts), 20)):
        frames = Codec().encode([Batch(Header(JOB, LINEAR, 1, parts=True), 0, ids, [b""] * 20)])
        assert list(Codec().decode(*frames)[0].sequences) == parts


def test_range_of_parts_under_a_header_for_whole_messages_is_a_bad_frame() -> None:
    codec, parts = Codec(), Header(JOB, LINEAR, 0, parts=True)
    codec._bytes_of[parts] = header()
    with pytest.raises(BadFrame, match="never split"):
        Codec().decode(*codec.encode([Batch(parts, 0, divide(4, 0, 9, 20), [b""] * 20)]))


def test_padded_position_is_checked_too() -> None:
    with pytest.raises(BadFrame):
        decode_paths([1], encoded([item_at(1, (FanOut(0, 1, 2, 2),))]))


@pytest.mark.parametrize(
    "single",
    [
        pb.Single(header=header(parts=True), sequence=1, attempt=1),
        pb.Single(header=header(), sequence=1, attempt=1, part=pb.Path(**GOOD)),
        pb.Single(header=header(shape=".[.|.]"), sequence=1, attempt=1),
        pb.Single(header=header(shape="[.|."), sequence=1, attempt=1),
        pb.Single(header=header(shape=".[:.|.]"), sequence=1, attempt=1),
        pb.Single(header=header(shape=".[" * 5000), sequence=1, attempt=1),
    ],
)
def test_missing_path_or_mismatched_shape_is_a_bad_frame(single: pb.Single) -> None:
    with pytest.raises(BadFrame):
        Codec().decode((pack(Body.SINGLE, single.SerializeToString()),))
