"""Each store request is answered at most once, and none waits forever."""

from __future__ import annotations

import pytest

from palm.core.message import Status
from palm.core.store import key_value, requests
from palm.core.store.requests import HOLD_TIMEOUT_NS
from palm.core.store_data.protocol import Code, Op, Origin, StoreRequest
from palm.core.store_data.rows import Position
from tests.core.store_primary import EPOCH, NEAR, OWN, PrimaryHarness, in_service, member, record_of

GET, SET = StoreRequest(Op.GET, "a"), StoreRequest(Op.SET, "a", b"x")
WATCH = StoreRequest(Op.WATCH, "", after=2, epoch=EPOCH)


def codes(harness: PrimaryHarness) -> list[Code | None]:
    """Return the reply codes since the last call, with None for an answer that has only a status."""
    said, harness.primary.requests.responses = harness.primary.requests.responses, []
    return [None if one.reply is None else one.reply.code for one in said]


def test_invalid_request_is_refused_at_once() -> None:
    """This holds even while the store is not serving."""
    harness = PrimaryHarness()
    harness.send_request(StoreRequest(Op.GET, ""))
    assert codes(harness) == [Code.REFUSED]


def test_number_of_waiting_requests_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit covers requests waiting for the store, for replicas and for changes."""
    monkeypatch.setattr(requests, "MAX_PENDING_REQUESTS", 3)
    for harness, kinds in (
        (PrimaryHarness(), (SET, GET, SET)),
        (in_service(NEAR), (SET, WATCH._replace(after=9), GET)),
    ):
        for request in kinds:
            harness.send_request(request)
            assert harness.answer_count == 0
        harness.send_request()
        assert [one.status for one in harness.primary.requests.responses] == [Status.BUSY]


def test_idle_watch_is_answered_once_at_its_timeout() -> None:
    """This shows the client that the store is alive."""
    harness = in_service()
    harness.send_request(WATCH)
    harness.advance(HOLD_TIMEOUT_NS - 1)
    assert codes(harness) == []
    harness.advance(1)
    assert codes(harness) == [Code.OK]
    harness.advance(HOLD_TIMEOUT_NS)
    assert codes(harness) == []


def test_read_that_saw_a_refused_write_is_repeated() -> None:
    """The reader gets the actual value, and the writer is told that nothing was written."""
    harness = PrimaryHarness(disk="disk-0")
    assert harness.find(record_of(member(OWN, disk="disk-0"))) == []
    harness.send_request(SET)
    harness.send_request(GET)
    [persist] = harness.replica.start_write()
    assert codes(harness) == [] and not harness.replica.on_written(persist.write_id, "it is full")
    harness.primary.on_write_failed("it is full", harness.now)
    harness.advance()
    said = {one.pending.request.op: one.reply for one in harness.primary.requests.responses}
    assert said[Op.SET] and said[Op.SET].code == Code.REFUSED
    assert said[Op.GET] and said[Op.GET].value == b""


def test_late_duplicate_of_a_completed_write_is_ignored() -> None:
    """It is neither applied nor answered."""
    harness = in_service()
    harness.send_request(SET)
    [first] = harness.primary.requests.responses
    harness.primary.on_request(first.pending._replace(sequence=200, floor=200))
    harness.advance()
    assert codes(harness) == [Code.OK, Code.OK]
    harness.primary.on_request(first.pending)
    harness.advance()
    assert codes(harness) == [] and harness.replica.store.position == Position(5, 4)


def test_only_the_latest_refusals_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request older than those is treated as new."""
    monkeypatch.setattr(requests, "MAX_PENDING_REQUESTS", 1)
    harness = in_service()
    most = key_value.MAX_STORE_BYTES
    monkeypatch.setattr(key_value, "MAX_STORE_BYTES", harness.replica.store.bytes)
    harness.send_request(SET)
    harness.send_request(SET)
    first, second = (one.pending for one in harness.primary.requests.responses)
    monkeypatch.setattr(key_value, "MAX_STORE_BYTES", most)
    for pending in (second, first):
        harness.primary.on_request(pending)
        harness.advance()
    assert codes(harness) == [Code.REFUSED, Code.REFUSED, Code.REFUSED, Code.OK]


def test_increment_is_remembered_until_its_message_ends_or_the_table_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_value, "MAX_INCREMENTS", 2)
    harness = in_service()

    def increment(sequence: int, watermark: int = 0) -> bytes | str:
        harness.send_request(
            StoreRequest(Op.INCREMENT, "n", b"1", origin=Origin(NEAR.peer, sequence, watermark, None, sequence))
        )
        reply = harness.primary.requests.responses.pop().reply
        assert reply is not None
        return reply.value or reply.text

    assert [increment(sequence) for sequence in (0, 1, 0, 1, 2, 1, 0)] == [b"1", b"2", b"1", b"2", b"3", b"2", b"4"]
    assert increment(3, watermark=3) == b"5"
    assert "has already ended" in str(increment(0))
