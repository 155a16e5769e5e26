"""Messages that must not run twice, in the node of a client."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.effect import Send
from palm.core.event import BatchReceived, ControlReceived, InstanceUp, Listed
from palm.core.message import Status, Welcome
from palm.testing.harness import Item
from tests.core.cast import Client, batch_of, instance_of, peer_of
from tests.core.client_jobs import ONE, TWO, ready, report_lost, two_stages


def test_an_at_most_once_message_is_never_sent_again() -> None:
    """Whose instance is lost has an unknown fate: said, not guessed."""
    client = ready(at_most_once=True)
    client.offer(b"a", b"b")
    client.answer(0)
    client.down()
    client.up("one", 1)
    client.alive(60, peer_of("one", 1))
    assert client.delivered() == [Item(0, b"r0"), Item(1, b"", Status.UNKNOWN_FATE)]
    assert [item.sequence for item in client.sent()] == [0, 1]
    assert client.ledger().failed == 1


def test_a_silent_end_of_an_at_most_once_message_has_a_bound() -> None:
    """No answer from idle instances for as long as others would have been sent again in three times: its fate is
    unknown. While they work, it waits."""
    for seconds, in_flight in ((34.5, 0), (100, 1)):
        client = ready(at_most_once=True)
        client.offer(b"a")
        client.alive(seconds, ONE, in_flight=in_flight)
        assert client.delivered() == []
        client.alive(0.5, ONE, in_flight=in_flight)
        assert client.delivered() == ([] if in_flight else [Item(0, b"", Status.UNKNOWN_FATE)])
        assert len(client.sent()) == 1


@pytest.mark.parametrize("at_most_once", [False, True])
def test_what_a_replaced_leader_may_have_run_goes_to_the_next_one_unless_it_must_not_run_twice(
    at_most_once: bool,
) -> None:
    """The silent one may answer yet."""
    client = Client()
    for index in range(2):
        leader = replace(instance_of("one", index), kind="ButterflyServer", role="leader", term=5 + index)
        client.post(InstanceUp(leader), ControlReceived(leader.peer, Welcome(1)), Listed("one"))
        if not index:
            client.open(at_most_once=at_most_once)
            client.offer(b"a")
        client.advance(3)
    assert len(client.sent()) == (1 if at_most_once else 2)


def test_an_at_most_once_message_that_was_not_taken_may_go_elsewhere() -> None:
    """AWAY and a bounce are definite: it was not run."""
    client = ready(instances=2, at_most_once=True)
    client.offer(b"a")
    [send] = client.of(Send)
    client.answer(0, peer=send.peer, statuses=[Status.AWAY], payloads=[b""])
    assert [other.peer for other in client.of(Send)[1:]] == [peer_of("one", 1 if send.peer == ONE else 0)]


def test_at_most_once_with_a_lost_later_stage_has_an_unknown_fate() -> None:
    """Of what went there; the rest goes on."""
    client = Client()
    client.up("one"), client.up("two")
    client.open(["one.f", "two.g"], at_most_once=True)
    client.offer(b"a", b"b")
    client.down("two")
    report_lost(client, 0)
    assert client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)]


def test_a_function_of_the_route_makes_the_job_at_most_once() -> None:
    """Of any stage, as the registry shows it: also of an instance that comes when the job runs."""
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


def test_a_second_copy_of_an_answer_that_turned_it_away_is_not_heeded() -> None:
    """An at-most-once message went to another instance since, which may run it: the attempt tells."""
    client = ready(instances=3, at_most_once=True)
    client.offer(b"a")
    [first] = client.of(Send)
    client.answer(0, peer=first.peer, statuses=[Status.AWAY], payloads=[b""])
    client.answer(0, peer=first.peer, statuses=[Status.AWAY], payloads=[b""])
    assert [item.attempt for item in client.sent()] == [1, 2]


def test_an_at_most_once_message_turned_away_by_a_later_stage_goes_only_where_it_was() -> None:
    """The first stage has run it, and answers from memory; another instance would run it again."""
    client = two_stages(b"a", at_most_once=True)
    [first] = client.of(Send)
    client.answer(0, peer=TWO, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.alive(0.5, ONE, peer_of("one", 1), TWO)
    assert [send.peer for send in client.of(Send)] == [first.peer] * 2
    result = client.node.jobs[1].header.at(2)
    client.post(
        BatchReceived(TWO, batch_of(0, header=result, payloads=[b"two.g"], statuses=[Status.BUSY], attempts=[2]))
    )
    client.down("one", 0 if first.peer == ONE else 1)
    client.alive(2, TWO)
    assert client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)] and len(client.of(Send)) == 2
