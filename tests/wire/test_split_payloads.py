"""Multiple results and message parts on the wire between a worker and its leader."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.delivery.parts import FanOut, item_at
from palm.core.message import (
    Batch,
    Direction,
    Failure,
    Frame,
    Header,
    JobId,
    Joined,
    PartFailed,
    Payload,
    Peer,
    Split,
    Status,
    TaskKind,
)
from palm.core.route import Stage
from palm.errors import BadFrame
from palm.wire import palm_pb2 as pb
from palm.wire.codec import Codec
from palm.wire.frame import Body, pack
from tests.support.examples import scaled

JOB = JobId(Peer("client-000000000"), 7, 1)
ROUTE = tuple(Stage(name, "f") for name in "abcd")
PLAIN = Header(JOB, ROUTE, 1)
ANSWER = PLAIN.with_direction(Direction.FROM_WORKER, 5)
GATHER = PLAIN.with_direction(Direction.TO_WORKER, 5).with_task(TaskKind.GATHER, 0)
PART = item_at(3, (FanOut(1, 9, 0, 1),))

forks = st.integers(0, 2**64 - 1)
payloads = st.binary(max_size=20)
routed = st.lists(st.tuples(st.integers(2, 4), payloads), min_size=1, max_size=9)
splits = st.builds(lambda fork, pairs: Split(fork, *zip(*pairs, strict=True)), forks, routed)
reasons = st.sampled_from(["HANDLER_RAISED", "TIMED_OUT"])
texts = st.text(max_size=200)  # longer texts are truncated
failed = st.builds(PartFailed, st.integers(0, 65_535), reasons, texts, texts)
joined = st.lists(payloads | st.none() | failed, min_size=1, max_size=9).map(tuple)


def round_trip(header: Header, payloads: list[Payload], statuses: list[int] | None) -> list[Payload]:
    receiver, found = Codec(), []
    for frame in Codec().encode([Batch(header, 0, list(range(len(payloads))), list(payloads), None, None, statuses)]):
        contents = receiver.decode(frame)
        assert isinstance(contents, list)
        found += [payload for batch in contents for payload in batch.payloads]
    return found


@settings(max_examples=scaled(100))
@given(st.lists(splits, min_size=1, max_size=200))
def test_multiple_results_keep_their_stages_and_execution(results: list[Split]) -> None:
    """This holds for both tables and singles."""
    assert round_trip(ANSWER, list(results), [Status.MANY] * len(results)) == results


@settings(max_examples=scaled(100))
@given(st.lists(joined, min_size=1, max_size=20))
def test_parts_keep_their_indexes_on_the_way_to_gather(messages: list[Joined]) -> None:
    """This covers parts with results, parts without, and failed parts."""
    assert round_trip(GATHER, list(messages), None) == messages


def test_large_multipart_message_round_trips() -> None:
    """The message gets its own frame."""
    large = Split(1, (2, 2), (bytes(100_000), b""))
    assert round_trip(ANSWER, [large], [Status.MANY]) == [large]


def test_failed_part_text_is_truncated() -> None:
    """Every part of a message may fail, so each text must be short."""
    (back,) = round_trip(GATHER, [(PartFailed(0, "HANDLER_RAISED", "E", "x" * 9_999),)], None)
    assert back == (PartFailed(0, "HANDLER_RAISED", "E", "x" * 1_024),)


def test_leader_decodes_part_failures() -> None:
    """The failure of a whole message stays encoded, because only the client reads it."""
    failure = Failure("HANDLER_RAISED", "ValueError", "no", "", "a", "f", "i", 1)
    part = Header(JOB, ROUTE, 1, parts=True).with_direction(Direction.FROM_WORKER, 5).with_task(TaskKind.PART, PART)
    (frame,) = Codec().encode([Batch(part, 0, [PART], [failure], None, None, [Status.FAILED])])
    (batch,) = Codec().decode(frame)  # type: ignore[misc]  # a frame of one batch
    assert batch.payloads == [failure]
    assert isinstance(round_trip(ANSWER, [failure], [Status.FAILED])[0], bytes)


def raw(split: bytes | pb.Split, header: Header = ANSWER, status: int = Status.MANY) -> Frame:
    body = split if isinstance(split, bytes) else split.SerializeToString()
    (frame,) = Codec().encode([Batch(header, 0, [1], [body], None, None, [status] if status else None)])
    return frame


@pytest.mark.parametrize(
    "frame",
    [
        raw(b"\xff"),
        raw(pb.Split(fork=1)),
        raw(pb.Split(fork=1, stage=[2], result=[b"", b""])),
        raw(pb.Split(fork=1, stage=[2, 1], result=[b"", b""])),
        raw(pb.Split(fork=1, stage=[5], result=[b""])),
        raw(pb.Split(fork=1, stage=[2] * 65_537, result=[b""] * 65_537)),
        raw(pb.Split(fork=1, stage=[2], result=[b""]), ANSWER.with_task(TaskKind.SCATTER, 0)),
        raw(pb.Split(fork=1, stage=[2], result=[b""]), ANSWER.with_task(TaskKind.PART, 0)),
        raw(pb.Split(fork=1, stage=[2], result=[b""]), PLAIN),
        raw(pb.Split(fork=1, stage=[2], result=[b""]), PLAIN.with_direction(Direction.TO_WORKER, 5)),
        raw(b"\xff", GATHER, 0),
        raw(b"", GATHER, 0),
        raw(pb.Joined(result=[b""] * 65_537).SerializeToString(), GATHER, 0),
        raw(pb.Joined(result=[b""], none=[1]).SerializeToString(), GATHER, 0),
        raw(pb.Joined(result=[b""], none=[0] * 2).SerializeToString(), GATHER, 0),
        raw(pb.Joined(result=[b""], failed=[pb.PartFailed(place=1)]).SerializeToString(), GATHER, 0),
        raw(pb.Joined(result=[b""], failed=[pb.PartFailed(part=65_536)]).SerializeToString(), GATHER, 0),
        raw(pb.Joined(result=[b""], failed=[pb.PartFailed(reason=99)]).SerializeToString(), GATHER, 0),  # type: ignore[arg-type]  # on purpose
        raw(pb.Joined(result=[b""], failed=[pb.PartFailed()] * 2).SerializeToString(), GATHER, 0),
        raw(pb.Joined(result=[b""]).SerializeToString(), GATHER, Status.EMPTY),
    ],
)
def test_invalid_worker_or_leader_message_is_a_bad_frame(frame: Frame) -> None:
    """The cases are impossible counts, stages and indexes, and forms used in the wrong position."""
    with pytest.raises(BadFrame):
        Codec().decode(frame)


@pytest.mark.parametrize("fields", [{"task": 4, "leg": 1}, {"task": 1}])
def test_invalid_or_misdirected_task_is_a_bad_frame(fields: dict[str, int]) -> None:
    """Messages from clients never carry a task."""
    good = {"pipeline": "1", "client": JOB.client, "incarnation": 7, "route": ["a.f"], "function": "a.f"}
    header = pb.Message(**(good | fields)).SerializeToString()  # type: ignore[arg-type] fields are passed by name
    single = pb.Single(header=header, sequence=1, attempt=1)
    with pytest.raises(BadFrame):
        Codec().decode((pack(Body.SINGLE, single.SerializeToString()),))
