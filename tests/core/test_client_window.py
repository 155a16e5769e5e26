"""How much a client takes from its source, and what it does when servers turn messages away."""

from __future__ import annotations

import pytest

from palm.core.client.node import MAX_WINDOWS_AHEAD
from palm.core.client.window import MIN_WINDOW, WINDOW, Unset
from palm.core.effect import Demand, Send
from palm.core.event import ControlReceived, Offered, Opened, SourceEnded, Taken
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Pong, Status
from palm.core.route import parse_route
from palm.core.scheduling.send_window import SendWindow
from palm.testing.harness import Item
from tests.core.cast import Client, peer_of
from tests.core.client_jobs import ONE, TWO, S, ready, sent_by_peer, two_stages


def send_window(client: Client) -> SendWindow:
    """Return the window for the first job at the first instance."""
    return client.node.instances()[0].window(client.node.jobs[1].header)


# -- the window -------------------------------------------------------------------------------------------------------


def test_demand_never_exceeds_the_window() -> None:
    """Asked for, in flight and not taken together are the window; taking frees it."""
    client = ready(window=8)
    client.open(number=2, window=8)
    assert client.demanded(2) == 8
    client.offer(*[b"x"] * 8, number=2)
    client.answer(*range(8), number=2)
    assert client.demanded(2) == 8, "answered and not taken still counts"
    client.post(Taken(2, 5, 5, 10))
    assert client.demanded(2) == 13


def test_the_default_window_grows_while_messages_are_quick() -> None:
    """Not that which a caller has chosen."""
    for window, grows in ((WINDOW, True), (int(WINDOW), False)):
        client = ready(window=window)
        job = client.node.jobs[1]
        while job.sent < 4 * WINDOW:
            some = range(job.sent, job.sent + job.usage.demanded)
            client.offer(*[b"x"] * len(some))
            client.answer(*some)
            client.post(Taken(1, len(some), len(some), 0))
        assert (job.usage.demanded > WINDOW) == grows


def test_a_window_passes_with_what_its_caller_has_taken() -> None:
    """Neither what is under way has passed, nor results that nobody takes."""
    client = ready(window=Unset(4))
    job = client.node.jobs[1]
    client.offer(*[b"x"] * 4)
    client.offer(b"x")
    client.answer(*range(5))
    client.offer(b"x")
    assert job.window.size == 4
    client.post(Taken(1, 5, 5, 10))
    client.offer(b"x")
    assert job.window.size == 8


def test_a_source_is_asked_only_while_its_messages_can_go_and_it_has_some() -> None:
    """Calls come unasked."""
    client = Client()
    client.open()
    client.post(
        Opened(
            number=2,
            route=parse_route("one.f"),
            window=8,
            window_bytes=8,
            deadline=None,
            at_most_once=False,
            endless=True,
        )
    )
    assert client.of(Demand) == []
    client.up()
    assert client.demanded(1) and not client.demanded(2)
    client.offer(b"a")
    client.post(SourceEnded(1))
    client.forget()
    client.alive(1, ONE)
    assert client.of(Demand) == []


def test_one_stuck_message_holds_the_others_back_in_time() -> None:
    """What servers remember is what is above the watermark, which it pins: the job waits for it, and then goes on."""
    client = ready(window=MIN_WINDOW)
    job = client.node.jobs[1]
    client.offer(*[b"x"] * MIN_WINDOW)
    client.answer(*range(1, MIN_WINDOW))
    client.post(Taken(1, MIN_WINDOW - 1, MIN_WINDOW - 1, 0))
    while job.usage.demanded:
        first, wanted = job.sent, job.usage.demanded
        client.offer(*[b"x"] * wanted)
        client.answer(*range(first, first + wanted))
        client.post(Taken(1, wanted, wanted, 0))
    assert (MAX_WINDOWS_AHEAD - 1) * MIN_WINDOW < job.sent <= MAX_WINDOWS_AHEAD * MIN_WINDOW and job.watermark == 0
    client.answer(0)
    assert job.usage.demanded > 0


def test_a_slow_caller_holds_back_bytes_too() -> None:
    """Payloads and untaken results count against the window's bytes."""
    client = ready(window=64, window_bytes=1_000)
    client.offer(b"x" * 100, b"x")
    client.forget()
    client.answer(0, 1, payloads=[b"y" * 950, b""], statuses=[Status.OK, Status.EMPTY])
    assert client.demanded() == 0 and client.node.jobs[1].usage.held_bytes == 950
    client.post(Taken(1, 2, 2, 950))
    assert client.node.jobs[1].usage.held_bytes == 0


def test_a_slow_source_of_large_payloads_is_not_asked_for_more_than_fits() -> None:
    """What was asked for and has not come is counted, however often the clock ticks meanwhile."""
    client = Client()
    client.up()
    client.open(window=64, window_bytes=1_000)
    client.offer(b"x" * 100)
    client.answer(0)
    client.post(Taken(1, 1, 1, 2))
    client.alive(10, ONE)
    job = client.node.jobs[1]
    assert job.usage.demanded * 100 <= 1_600, "the first few are asked for slow_start_limit"
    client.offer(*[b"x" * 100] * job.usage.demanded)
    assert client.node.jobs[1].usage.demanded == 0


def test_what_a_source_withholds_is_asked_for_again_once_there_is_room() -> None:
    """It stops where its payloads fill the window's bytes, however many it was asked for slow_start_limit."""
    client = Client()
    client.up()
    client.open(window=64, window_bytes=1_000)
    client.alive(1, ONE)
    assert client.of(Demand) == [Demand(1, MIN_WINDOW, until_bytes=1_000)]
    client.forget()
    client.post(Offered(1, [b"x" * 400] * 3, withheld=MIN_WINDOW - 3))
    client.answer(0, 1, 2)
    assert client.of(Demand) == [Demand(1, 2, until_bytes=1_200 + 1_000 - 6)]


# -- turned away ------------------------------------------------------------------------------------------------------


def test_what_an_instance_turns_away_waits_until_it_has_room() -> None:
    """Each result makes room for one more message, which is sent as the same attempt."""
    client = ready(window=64)
    client.offer(*[b"x"] * 16)
    client.forget()
    client.answer(*range(4, 16), statuses=[Status.BUSY] * 12, payloads=[b""] * 12)
    assert client.sent() == []
    client.answer(0)
    assert [(item.sequence, item.attempt) for item in client.sent_to(ONE)] == [(4, 1)]


def test_one_overload_is_answered_by_one_step_back() -> None:
    """The limit falls to what the instance has kept."""
    client = ready(window=256)
    client.offer(*[b"x"] * 16)
    client.forget()
    for sequence in range(4):
        client.answer(sequence, statuses=[Status.BUSY], payloads=[b""])
    assert send_window(client).limit == 12


def test_all_jobs_on_a_route_share_what_an_instance_takes() -> None:
    """Together they send it no more than that; then one after another has its turn, and a job elsewhere waits for
    none."""
    client = Client()
    client.up("one"), client.up("two")
    for number in range(1, 31):
        client.open(number=number, window=1_000)
        client.offer(b"x", number=number)
        client.offer(*[b"x"] * 999, number=number)
    assert len(client.sent()) == send_window(client).out == 16_000 < MAX_IN_FLIGHT
    client.open(["two.g"], number=31)
    client.forget()
    client.offer(b"x", number=31)
    assert len(client.sent_to(TWO)) == 1
    client.forget()
    client.answer(*range(600), number=1)
    assert client.sent() == [], "less than a sixteenth of the window is free"
    client.answer(*range(600, 1_000), number=1)
    assert {send.batch.header.job.number for send in client.of(Send)} == {17, 18, 19}


@pytest.mark.parametrize("answers", [True, False])
def test_an_instance_that_was_busy_is_given_more_again(answers: bool) -> None:
    """By its answers, and in time without them."""
    client = ready(window=64)
    client.offer(b"a", b"b", b"c")
    client.answer(2, statuses=[Status.BUSY], payloads=[b""])
    assert send_window(client).limit == 2
    client.forget()
    client.answer(0) if answers else client.alive(0.5, ONE)
    assert [item.sequence for item in client.sent()] == [2]


def test_pauses_double_while_it_stays_busy_and_begin_again_after_an_answer() -> None:
    """50 ms, 100 ms, ... 3.2 s, where the instance has taken nothing; an answer puts them back."""
    client = ready()
    client.offer(b"a")
    pauses = []
    for _ in range(9):
        client.forget()
        client.answer(0, statuses=[Status.BUSY], payloads=[b""])
        begin = client.now
        while not client.sent():
            client.alive(0, ONE)
            client.advance(0.01)
            client.post(ControlReceived(ONE, Pong(1, in_flight=1)))
        pauses.append(round((client.now - begin) / S, 2))
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 3.2, 3.2]
    client.answer(0)
    client.offer(b"b")
    client.forget()
    client.answer(1, statuses=[Status.BUSY], payloads=[b""])
    client.advance(0.05)
    assert [item.sequence for item in client.sent()] == [1]


def test_away_goes_to_another_at_once() -> None:
    """The draining instance gets nothing new, whatever its record says."""
    client = ready(instances=2)
    client.offer(b"a")
    [send] = client.of(Send)
    other = peer_of("one", 1 if send.peer == ONE else 0)
    client.forget()
    client.answer(0, peer=send.peer, statuses=[Status.AWAY], payloads=[b""])
    assert sent_by_peer(client) == {other: [0]}
    client.forget()
    client.offer(b"b", b"c")
    assert sent_by_peer(client) == {other: [1, 2]}
    assert client.node.jobs[1].window.size == 64


def test_away_of_the_last_instance_waits_for_another() -> None:
    """Nobody to go to: it goes with whoever appears, after a pause."""
    client = ready()
    client.offer(b"a")
    client.forget()
    client.answer(0, statuses=[Status.AWAY], payloads=[b""])
    assert client.sent() == []
    other = client.up("one", 1)
    client.alive(0.5, other)
    assert client.sent_to(other) == [Item(0, b"a")]


def test_many_answers_of_one_overload_of_a_later_stage_are_one_pause() -> None:
    """It does not double with each of them."""
    client = two_stages(*[b"x"] * 4)
    for sequence in range(4):
        client.answer(sequence, peer=TWO, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.forget()
    client.advance(0.05)
    assert len(client.sent()) == 4


def test_away_of_a_later_stage_is_no_hot_loop() -> None:
    """The stage before it has to hear of the draining first: the client gives it a moment."""
    client = Client()
    client.up("one"), client.up("two", 0), client.up("two", 1)
    client.open(["one.f", "two.g"])
    client.offer(b"a")
    client.forget()
    client.answer(0, peer=TWO, statuses=[Status.AWAY], payloads=[b"two.g"])
    assert client.sent() == []
    client.advance(0.05)
    assert client.sent_to(ONE) == [Item(0, b"a")]


@pytest.mark.parametrize("at_most_once", [False, True])
def test_a_server_that_is_on_the_route_twice_is_a_later_stage_too(at_most_once: bool) -> None:
    """Its word for the later stage: wait a moment, and run nothing of the first stage again that must not run twice."""
    client = Client()
    client.up("one", 0), client.up("one", 1), client.up("two")
    client.open(["one.f", "two.g", "one.f"], at_most_once=at_most_once)
    client.offer(b"a")
    [send] = client.of(Send)
    client.answer(0, peer=send.peer, statuses=[Status.AWAY], payloads=[b"one.f"])
    assert len(client.sent()) == 1
    client.advance(0.05)
    if at_most_once:
        assert len(client.sent()) == 1 and client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)]
    else:
        assert len(client.sent()) == 2 and client.of(Send)[1].peer != send.peer
