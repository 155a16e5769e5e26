"""At-most-once messages in a client's node."""

from __future__ import annotations

import pytest

from palm.core.effect import Send
from palm.core.event import BatchReceived, ControlReceived, InstancesListed, InstanceUp
from palm.core.message import Has, Status, Welcome, WhoHas
from palm.testing.harness import Item
from tests.core.client_jobs import ONE, TWO, ready, report_lost, two_stages
from tests.core.nodes import Client, batch_of, instance_of, peer_of


def test_at_most_once_message_is_never_resent() -> None:
    """If its instance is lost, its outcome is reported as unknown."""
    client = ready(at_most_once=True)
    client.offer(b"a", b"b")
    client.answer(0)
    client.down()
    client.up("one", 1)
    client.alive(60, peer_of("one", 1))
    assert client.delivered() == [Item(0, b"r0"), Item(1, b"", Status.UNKNOWN_FATE)]
    assert [item.sequence for item in client.sent()] == [0, 1]
    assert client.ledger().failed == 1


def test_unanswered_at_most_once_message_fails_after_a_bounded_time() -> None:
    """It waits as long as three resends would take, or longer while an instance confirms that it has the message."""
    for seconds, in_flight, confirms in ((34.5, 0, False), (34.5, 1, False), (100, 1, True)):
        client = ready(at_most_once=True)
        client.offer(b"a")
        answered = 0
        for _ in range(round(seconds * 2)):
            client.alive(0.5, ONE, in_flight=in_flight)
            queries = sum(isinstance(control, WhoHas) for control in client.controls_sent_to(ONE))
            if confirms and queries > answered:
                client.post(ControlReceived(ONE, Has(7, 1, (0,))))
                answered = queries
        assert client.delivered() == []
        client.alive(0.5, ONE, in_flight=in_flight)
        assert client.delivered() == ([] if confirms else [Item(0, b"", Status.UNKNOWN_FATE)])
        assert len(client.sent()) == 1


@pytest.mark.parametrize("at_most_once", [False, True])
def test_replaced_leaders_messages_are_resent_unless_at_most_once(
    at_most_once: bool,
) -> None:
    """The silent leader may still answer."""
    client = Client()
    for index in range(2):
        leader = instance_of("one", index, kind="ButterflyServer", role="leader", term=5 + index)
        client.post(InstanceUp(leader), ControlReceived(leader.peer, Welcome(1)), InstancesListed("one"))
        if not index:
            client.open(at_most_once=at_most_once)
            client.offer(b"a")
        client.advance(3)
    assert len(client.sent()) == (1 if at_most_once else 2)


def test_rejected_at_most_once_message_may_go_to_another_instance() -> None:
    """AWAY and a bounce both prove that it did not run."""
    client = ready(instances=2, at_most_once=True)
    client.offer(b"a")
    [send] = client.of(Send)
    client.answer(0, peer=send.peer, statuses=[Status.AWAY], payloads=[b""])
    assert [other.peer for other in client.of(Send)[1:]] == [peer_of("one", 1 if send.peer == ONE else 0)]


def test_at_most_once_message_lost_at_a_later_stage_has_an_unknown_outcome() -> None:
    """The other messages continue."""
    client = Client()
    client.up("one"), client.up("two")
    client.open(["one.f", "two.g"], at_most_once=True)
    client.offer(b"a", b"b")
    client.down("two")
    report_lost(client, 0)
    assert client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)]


def test_one_at_most_once_function_makes_the_whole_job_at_most_once() -> None:
    """It can be at any stage, or on an instance that joins later."""
    client = Client()
    client.up("one"), client.up("two", once=("g",))
    client.open(["one.f", "two.g"])
    client.offer(b"a")
    [send] = client.of(Send)
    assert send.batch.header.at_most_once
    client.down()
    client.up("one", 1)
    assert client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)]

    client = ready()
    client.offer(b"a")
    client.up("one", 1, once=("f",))
    client.down()
    assert client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)]


def test_duplicate_rejection_of_an_at_most_once_message_is_ignored() -> None:
    """The attempt number shows that the message has been resent since."""
    client = ready(instances=3, at_most_once=True)
    client.offer(b"a")
    [first] = client.of(Send)
    client.answer(0, peer=first.peer, statuses=[Status.AWAY], payloads=[b""])
    client.answer(0, peer=first.peer, statuses=[Status.AWAY], payloads=[b""])
    assert [item.attempt for item in client.sent()] == [1, 2]


def test_at_most_once_message_rejected_by_a_later_stage_returns_to_the_same_instance() -> None:
    """That instance has the result cached, and another would run it again."""
    client = two_stages(b"a", at_most_once=True)
    [first] = client.of(Send)
    client.answer(0, peer=TWO, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.alive(0.5, ONE, peer_of("one", 1), TWO)
    assert [send.peer for send in client.of(Send)] == [first.peer] * 2
    result = client.node.jobs[1].header.at_stage(2)
    client.post(
        BatchReceived(TWO, batch_of(0, header=result, payloads=[b"two.g"], statuses=[Status.BUSY], attempts=[2]))
    )
    client.down("one", 0 if first.peer == ONE else 1)
    client.alive(2, TWO)
    assert client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)] and len(client.of(Send)) == 2
