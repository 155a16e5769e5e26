"""At-most-once messages and cached results in a server's node."""

from __future__ import annotations

import pytest

from palm.core.effect import Invoke
from palm.core.event import ControlReceived, Finished
from palm.core.message import (
    Header,
    Over,
    Status,
)
from palm.core.server import dedup_tables as dedup_tables
from palm.testing.harness import Item
from tests.core.nodes import BOTH, CLIENT, FIRST, JOB, Server

ONCE = Header(JOB, FIRST, 0, at_most_once=True)


def test_duplicate_of_a_rejected_attempt_is_not_run() -> None:
    """The client may have sent the message elsewhere. A later attempt does run."""
    server = Server(max_in_flight=1)
    server.receive(0, header=ONCE)
    server.receive(1, header=ONCE)
    server.finish(0)
    server.receive(1, header=ONCE)
    assert server.invoked() == [0]
    server.receive(1, header=ONCE, attempts=[2])
    assert server.invoked() == [0, 1]


def test_copy_of_a_finished_attempt_is_neither_forwarded_again_nor_rejected() -> None:
    """Either could make it run a second time: at another instance of the next stage, or under the next leader."""
    server, header = Server(), Header(JOB, BOTH, 0, at_most_once=True)
    server.up("two")
    server.receive(0, header=header)
    server.finish()
    assert len(server.sent()) == 1
    for leads in (True, False):
        server.forget()
        server.node.state.accepts_from_clients = leads
        server.receive(0, header=header)
        assert server.sent() == []


def test_rejection_carries_the_attempt_number() -> None:
    """The client uses it to recognize a duplicate rejection."""
    server = Server(max_in_flight=1)
    server.receive(0, header=ONCE)
    server.receive(1, header=ONCE, attempts=[3])
    assert server.sent_to(CLIENT) == [Item(1, b"", Status.BUSY, 3)]
    worker = Server()
    worker.node.state.accepts_from_clients = False
    worker.receive(1, header=ONCE, attempts=[3])
    assert worker.sent_to(CLIENT) == [Item(1, b"", Status.BUSY, 3)]


def test_repeat_keeps_its_attempt_on_the_way_to_the_next_stage() -> None:
    """That stage rejected the first attempt."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=Header(JOB, BOTH, 0, at_most_once=True))
    server.finish()
    two = server.up("two")
    server.receive(0, header=Header(JOB, BOTH, 0, at_most_once=True), attempts=[2])
    assert [item.attempt for item in server.sent_to(two)] == [1, 2]


def test_message_rejected_elsewhere_continues_with_its_later_attempt() -> None:
    """The client ignores rejections of earlier attempts."""
    server = Server()
    two = server.up("two")
    server.receive(0, header=Header(JOB, BOTH, 0, at_most_once=True), attempts=[2])
    server.finish()
    assert [item.attempt for item in server.sent_to(two)] == [2]


@pytest.mark.parametrize("at_most_once", [False, True])
def test_only_the_latest_large_results_are_cached_for_a_client(
    at_most_once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An evicted result is recomputed. At-most-once results are never evicted."""
    monkeypatch.setattr(dedup_tables, "MAX_CACHED_BYTES", 3 * dedup_tables.LARGE_RESULT_BYTES)
    server = Server()
    header = Header(JOB, FIRST, 0, at_most_once=at_most_once)
    server.receive(*range(5), header=header)
    [invoke] = server.of(Invoke)
    server.post(Finished(invoke.invoke_id, list(range(5)), [b"x" * dedup_tables.LARGE_RESULT_BYTES] * 5, None))
    server.forget()
    server.receive(0, 4, header=header)
    assert server.invoked() == ([] if at_most_once else [0])
    assert [item.sequence for item in server.sent_to(CLIENT)] == ([0, 4] if at_most_once else [4])
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    assert not server.node._tables._large
