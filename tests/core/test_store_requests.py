"""What clients of a store are told, and which of them: none twice, and none for ever."""

from __future__ import annotations

import pytest

from palm.core.message import Status
from palm.core.store import key_value, requests
from palm.core.store.replica import SnapshotChunk, State
from palm.core.store.requests import HOLD_TIMEOUT_NS
from palm.core.store_data.protocol import Code, Op, Origin, Request
from palm.core.store_data.rows import Position
from tests.core.shelf import EPOCH, ME, NEAR, TERM, Shelf, counting, in_service, member

GET, SET = Request(Op.GET, "a"), Request(Op.SET, "a", b"x")
WATCH = Request(Op.WATCH, "", after=2, epoch=EPOCH)


def codes(shelf: Shelf) -> list[Code | None]:
    """What was answered since the last look; None for a status alone."""
    said, shelf.primary.requests.responses = shelf.primary.requests.responses, []
    return [None if one.reply is None else one.reply.code for one in said]


def test_a_request_that_no_store_can_serve_is_refused_at_once() -> None:
    """Also while it serves nobody."""
    shelf = Shelf()
    shelf.ask(Request(Op.GET, ""))
    assert codes(shelf) == [Code.REFUSED]


def test_so_many_requests_may_wait_and_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """For the store, for other copies, and for news, in all."""
    monkeypatch.setattr(requests, "MAX_PENDING_REQUESTS", 3)
    for shelf, kinds in ((Shelf(), (SET, GET, SET)), (in_service(NEAR), (SET, WATCH._replace(after=9), GET))):
        for request in kinds:
            shelf.ask(request)
            assert shelf.answers == 0
        shelf.ask()
        assert [one.status for one in shelf.primary.requests.responses] == [Status.BUSY]


def test_a_watch_without_news_is_answered_once_after_its_time() -> None:
    """So that its client knows that the store is there."""
    shelf = in_service()
    shelf.ask(WATCH)
    shelf.turn(HOLD_TIMEOUT_NS - 1)
    assert codes(shelf) == []
    shelf.turn(1)
    assert codes(shelf) == [Code.OK]
    shelf.turn(HOLD_TIMEOUT_NS)
    assert codes(shelf) == []


def test_a_read_that_saw_a_write_which_the_disk_refused_is_made_again() -> None:
    """Its client hears what is there, and the writer that nothing was written."""
    shelf = Shelf(disk="disk-0")
    assert shelf.find(counting(member(ME, disk="disk-0"))) == []
    shelf.ask(SET)
    shelf.ask(GET)
    [persist] = shelf.copy.write()
    assert codes(shelf) == [] and not shelf.copy.written(persist.ticket, "it is full")
    shelf.primary.on_write_failed("it is full", shelf.now)
    shelf.turn()
    said = {one.pending.request.op: one.reply for one in shelf.primary.requests.responses}
    assert said[Op.SET] and said[Op.SET].code == Code.REFUSED
    assert said[Op.GET] and said[Op.GET].value == b""


def test_a_late_copy_of_a_write_that_its_caller_is_through_with_does_nothing() -> None:
    """Neither is it written again, nor answered."""
    shelf = in_service()
    shelf.ask(SET)
    [first] = shelf.primary.requests.responses
    shelf.primary.ask(first.pending._replace(sequence=200, floor=200))
    shelf.turn()
    assert codes(shelf) == [Code.OK, Code.OK]
    shelf.primary.ask(first.pending)
    shelf.turn()
    assert codes(shelf) == [] and shelf.copy.store.position == Position(5, 4)


def test_only_the_latest_refusals_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    """The memory is bounded. Whoever asks so late is served as if for the first time."""
    monkeypatch.setattr(requests, "MAX_PENDING_REQUESTS", 1)
    shelf = in_service()
    most = key_value.MAX_STORE_BYTES
    monkeypatch.setattr(key_value, "MAX_STORE_BYTES", shelf.copy.store.bytes)
    shelf.ask(SET)
    shelf.ask(SET)
    first, second = (one.pending for one in shelf.primary.requests.responses)
    monkeypatch.setattr(key_value, "MAX_STORE_BYTES", most)
    for pending in (second, first):
        shelf.primary.ask(pending)
        shelf.turn()
    assert codes(shelf) == [Code.REFUSED, Code.REFUSED, Code.REFUSED, Code.OK]


def test_replica_of_an_older_release_gets_a_snapshot_and_blocks_only_new_operations() -> None:
    shelf = in_service(NEAR)
    others, increment = shelf.primary.others, Request(Op.INCREMENT, "n", b"1")
    shelf.ask(increment)
    old = State(TERM, NEAR.peer, False, Position(EPOCH, 2), EPOCH, extended=False)
    shelf.primary.on_answer(NEAR.peer, others.by_peer[NEAR.peer].number, old, shelf.now)
    shelf.turn()
    assert isinstance(others.commands[-1].command, SnapshotChunk)
    shelf.ask(increment)
    shelf.ask(SET)
    shelf.say(NEAR, 4)
    assert codes(shelf) == [Code.OK, Code.REFUSED, Code.OK]


def test_increment_is_remembered_until_its_message_ends_or_the_table_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_value, "MAX_INCREMENTS", 2)
    shelf = in_service()

    def increment(sequence: int, watermark: int = 0) -> bytes | str:
        shelf.ask(Request(Op.INCREMENT, "n", b"1", origin=Origin(NEAR.peer, sequence, watermark, None, sequence)))
        reply = shelf.primary.requests.responses.pop().reply
        assert reply is not None
        return reply.value or reply.text

    assert [increment(sequence) for sequence in (0, 1, 0, 1, 2, 1, 0)] == [b"1", b"2", b"1", b"2", b"3", b"2", b"4"]
    assert increment(3, watermark=3) == b"5"
    assert "has already ended" in str(increment(0))
