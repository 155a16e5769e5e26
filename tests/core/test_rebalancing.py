"""Messages that wait behind a long one are shared anew with an idle instance."""

from __future__ import annotations

from dataclasses import replace

from palm.core.effect import Abandon, SendControl
from palm.core.event import ControlReceived, Finished, InstanceUp
from palm.core.message import GiveBack, Peer, Pong, Status
from tests.core.cast import CLIENT, JOB, OTHER_CLIENT, Client, Server, instance_of, latest_ping, peer_of
from tests.core.client_jobs import ONE, ready, sent_by_peer

IDLE = peer_of("one", 1)


def beat(client: Client, peer: Peer, *, in_flight: int = 0, busy_us: int = 0) -> None:
    busy_in = "f" if busy_us else ""
    pong = Pong(latest_ping(client, peer), in_flight=in_flight, busy_us=busy_us, busy_in=busy_in)
    client.post(ControlReceived(peer, pong))


def asked(
    client: Client, *, busy: int, busy_us: int = 1_000_000, idle: int = 0, at: Peer = ONE
) -> list[tuple[int, ...]]:
    """For which messages the client asks the instance `at` at the next heartbeat. `busy` and `idle` are in flight."""
    for link in client.node.instances():
        if link.instance.peer == at:
            beat(client, at, in_flight=busy, busy_us=busy_us)
        else:
            beat(client, link.instance.peer, in_flight=idle)
    client.forget()
    client.advance(0.5)
    words = [(tell.peer, tell.control) for tell in client.of(SendControl) if isinstance(tell.control, GiveBack)]
    assert {peer for peer, _ in words} <= {at}
    return [word.sequences for _, word in words]


def waiting(count: int = 5, *, instances: int = 2, **job: object) -> Client:
    """A client with so many messages at its first instance. The second one is new."""
    client = ready(**job)
    client.offer(*[b"x"] * count)
    if instances > 1:
        client.up("one", 1)
    client.advance(0.5)
    return client


def test_an_idle_instance_gets_its_share_of_what_waits() -> None:
    """The last of them, as these have hardly begun. What is given back goes there at once, and nothing is asked for
    any more."""
    client = waiting()
    assert asked(client, busy=5) == [(2, 3, 4)]
    client.answer(2, 3, 4, statuses=[Status.BUSY] * 3, payloads=[b""] * 3)
    assert [item.sequence for item in client.sent_to(IDLE)] == [2, 3, 4] and not client.sent_to(ONE)
    assert asked(client, busy=2) == []


def test_one_message_behind_that_of_another_client_is_moved_too() -> None:
    """It does not go back to where it waited, although the client has nothing at either instance."""
    client = waiting(1)
    assert asked(client, busy=2) == [(0,)]
    client.answer(0, statuses=[Status.BUSY], payloads=[b""])
    client.advance(0.1)
    assert [item.sequence for item in client.sent_to(IDLE)] == [0] and not client.sent_to(ONE)


def test_nothing_is_asked_for_without_need() -> None:
    """Where messages end, where none waits, where nobody is idle, and where there is no other instance."""
    assert asked(waiting(), busy=5, busy_us=900_000) == []
    assert asked(waiting(1), busy=1) == []
    assert asked(waiting(), busy=5, idle=1) == []
    assert asked(waiting(instances=1), busy=5) == []
    client = waiting(instances=1)
    client.up("one", 1, functions=("g",))
    client.advance(0.5)
    assert asked(client, busy=5) == [], "who is idle has another function"
    client = waiting()
    client.up("two"), client.open("two.f", number=2), client.offer(b"x", number=2)
    assert asked(client, busy=5, idle=1) == []
    client.forget()
    beat(client, IDLE, in_flight=2, busy_us=1_000_000)
    beat(client, ONE, in_flight=5, busy_us=1_000_000)
    client.advance(0.5)
    assert not [tell for tell in client.of(SendControl) if isinstance(tell.control, GiveBack)], "both are busy"


def test_a_sink_keeps_what_it_has() -> None:
    """All messages of a job go to the same one, so these would come back to it for ever."""
    client = ready(instances=2)
    client.post(*(InstanceUp(replace(instance_of("one", index), kind="SinkServer")) for index in range(2)))
    client.offer(*[b"x"] * 5)
    [its] = sent_by_peer(client)
    client.advance(0.5)
    assert asked(client, busy=5, at=Peer(its)) == []


def test_what_may_be_at_a_later_stage_of_the_same_server_stays() -> None:
    """It would be sent again from the first stage on."""
    assert asked(waiting(route=["one.f", "one.g"]), busy=5) == []


def test_an_instance_gives_back_what_has_not_begun() -> None:
    """It answers BUSY for that. Messages that nobody but their client may ask for stay."""
    server = Server()
    server.receive(0, 1, 2)
    server.post(ControlReceived(OTHER_CLIENT, GiveBack(7, 1, (1, 2))))
    assert server.of(Abandon) == []
    server.post(ControlReceived(CLIENT, GiveBack(7, 1, (1, 2))))
    assert server.of(Abandon) == [Abandon(JOB, frozenset({1, 2}), is_over=False)]
    server.advance(2)
    server.post(Finished(0, [2], [b""], [Status.CANCELLED]))
    assert [(item.sequence, item.status) for item in server.sent_to(CLIENT)] == [(2, Status.BUSY)]
    assert server.node.pong(1, server.now).busy_us == 2_000_000, "what is given back is no progress"
