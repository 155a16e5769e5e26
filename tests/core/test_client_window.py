"""How much a client reads from its source, and how it handles rejections."""

from __future__ import annotations

import pytest

from palm.core.client.lifecycle import MAX_WINDOWS_AHEAD
from palm.core.client.window import MIN_WINDOW, WINDOW, Unset
from palm.core.effect import Demand, Send
from palm.core.event import Consumed, ControlReceived, InstanceDown, JobSpec, Offered, Opened, SourceEnded
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Pong, Status
from palm.core.route import parse_route
from palm.core.scheduling.send_window import SendWindow
from palm.testing.harness import Item
from tests.core.client_jobs import ONE, TWO, S, ready, sent_by_peer, two_stages
from tests.core.nodes import Client, peer_of


def send_window(client: Client) -> SendWindow:
    """Return the window for the first job at the first instance."""
    return client.node.instances()[0].window(client.node.jobs[1].header)


# -- the window -------------------------------------------------------------------------------------------------------


def test_demand_never_exceeds_the_window() -> None:
    """Requested, in-flight and unconsumed messages all count, and consuming frees room."""
    client = ready(window=8)
    client.open(number=2, window=8)
    assert client.demanded(2) == 8
    client.offer(*[b"x"] * 8, number=2)
    client.answer(*range(8), number=2)
    assert client.demanded(2) == 8, "unconsumed results still count"
    client.post(Consumed(2, 5, 5, 10))
    assert client.demanded(2) == 13


def test_default_window_grows_while_messages_are_fast() -> None:
    """A window chosen by the caller does not."""
    for window, grows in ((WINDOW, True), (int(WINDOW), False)):
        client = ready(window=window)
        job = client.node.jobs[1]
        while job.sent < 4 * WINDOW:
            some = range(job.sent, job.sent + job.usage.demanded)
            client.offer(*[b"x"] * len(some))
            client.answer(*some)
            client.post(Consumed(1, len(some), len(some), 0))
        assert (job.usage.demanded > WINDOW) == grows


@pytest.mark.parametrize(("window", "size", "first_request"), [(1024, 1024, 8), (WINDOW, 4096, 1024)])
def test_grown_window_is_refilled_a_quarter_at_a_time(window, size, first_request) -> None:
    """Any other window is refilled at once, so that slow functions keep their full concurrency."""
    client = ready(window=window)
    job = client.node.jobs[1]
    while len(job.open_messages) < size:
        some = range(job.sent, job.sent + job.usage.demanded)
        client.offer(*[b"x"] * len(some))
        if len(some) < size:
            client.answer(*some)
            client.post(Consumed(1, len(some), len(some), 0))
    assert job.window.size == size and not job.usage.demanded
    for first in some[::8]:
        client.answer(*range(first, first + 8))
        client.post(Consumed(1, 8, 8, 0))
        if job.usage.demanded:
            break
    assert job.usage.demanded == first_request


def test_window_advances_only_with_consumed_results() -> None:
    client = ready(window=Unset(4))
    job = client.node.jobs[1]
    client.offer(*[b"x"] * 4)
    client.offer(b"x")
    client.answer(*range(5))
    client.offer(b"x")
    assert job.window.size == 4
    client.post(Consumed(1, 5, 5, 10))
    client.offer(b"x")
    assert job.window.size == 8


def test_source_is_read_only_while_the_job_is_ready_and_the_source_is_open() -> None:
    """Single calls are never requested."""
    client = Client()
    client.open()
    client.post(
        Opened(
            2,
            JobSpec(
                route=parse_route("one.f"), window=8, window_bytes=8, deadline=None, at_most_once=False, endless=True
            ),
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


def test_one_stuck_message_eventually_pauses_the_job() -> None:
    """It pins the watermark, which limits the servers' dedup tables. The job resumes when it ends."""
    client = ready(window=MIN_WINDOW)
    job = client.node.jobs[1]
    client.offer(*[b"x"] * MIN_WINDOW)
    client.answer(*range(1, MIN_WINDOW))
    client.post(Consumed(1, MIN_WINDOW - 1, MIN_WINDOW - 1, 0))
    while job.usage.demanded:
        first, wanted = job.sent, job.usage.demanded
        client.offer(*[b"x"] * wanted)
        client.answer(*range(first, first + wanted))
        client.post(Consumed(1, wanted, wanted, 0))
    assert (MAX_WINDOWS_AHEAD - 1) * MIN_WINDOW < job.sent <= MAX_WINDOWS_AHEAD * MIN_WINDOW and job.watermark == 0
    client.answer(0)
    assert job.usage.demanded > 0


def test_slow_caller_applies_backpressure_in_bytes() -> None:
    """Payloads and unconsumed results count against the byte limit."""
    client = ready(window=64, window_bytes=1_000)
    client.offer(b"x" * 100, b"x")
    client.forget()
    client.answer(0, 1, payloads=[b"y" * 950, b""], statuses=[Status.OK, Status.EMPTY])
    assert client.demanded() == 0 and client.node.jobs[1].usage.held_bytes == 950
    client.post(Consumed(1, 2, 2, 950))
    assert client.node.jobs[1].usage.held_bytes == 0


def test_slow_source_of_large_payloads_is_not_asked_for_more_than_fits() -> None:
    """Requested payloads count, however many ticks pass."""
    client = Client()
    client.up()
    client.open(window=64, window_bytes=1_000)
    client.offer(b"x" * 100)
    client.answer(0)
    client.post(Consumed(1, 1, 1, 2))
    client.alive(10, ONE)
    job = client.node.jobs[1]
    assert job.usage.demanded * 100 <= 1_600, "slow start requests the first few payloads"
    client.offer(*[b"x" * 100] * job.usage.demanded)
    assert client.node.jobs[1].usage.demanded == 0


def test_withheld_payloads_are_requested_again_once_there_is_room() -> None:
    """The source stops at the byte limit, whatever count was requested."""
    client = Client()
    client.up()
    client.open(window=64, window_bytes=1_000)
    client.alive(1, ONE)
    assert client.of(Demand) == [Demand(1, MIN_WINDOW, until_bytes=1_000)]
    client.forget()
    client.post(Offered(1, [b"x" * 400] * 3, withheld=MIN_WINDOW - 3))
    client.answer(0, 1, 2)
    assert client.of(Demand) == [Demand(1, 2, until_bytes=1_200 + 1_000 - 6)]


# -- rejections -------------------------------------------------------------------------------------------------------


def test_rejected_message_waits_until_the_instance_has_room() -> None:
    """Each result makes room for one message, which keeps its attempt number."""
    client = ready(window=64)
    client.offer(*[b"x"] * 16)
    client.forget()
    client.answer(*range(4, 16), statuses=[Status.BUSY] * 12, payloads=[b""] * 12)
    assert client.sent() == []
    client.answer(0)
    assert [(item.sequence, item.attempt) for item in client.sent_to(ONE)] == [(4, 1)]


def test_one_overload_shrinks_the_send_window_once() -> None:
    """The limit falls to what the instance accepted."""
    client = ready(window=256)
    client.offer(*[b"x"] * 16)
    client.forget()
    for sequence in range(4):
        client.answer(sequence, statuses=[Status.BUSY], payloads=[b""])
    assert send_window(client).limit == 12


def test_jobs_on_one_route_share_the_send_window() -> None:
    """They take turns, and a job on another route does not wait."""
    client = Client()
    client.up("one"), client.up("two")
    client.warm_up()
    for number in range(1, 31):
        client.open(number=number, window=1_000)
        client.offer(b"x", number=number)
        client.offer(*[b"x"] * 999, number=number)
    assert len(client.sent()) == send_window(client).in_flight == 16_000 < MAX_IN_FLIGHT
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
def test_send_window_recovers_after_busy(answers: bool) -> None:
    """It grows with answers, and over time without them."""
    client = ready(window=64)
    client.offer(b"a", b"b", b"c")
    client.answer(2, statuses=[Status.BUSY], payloads=[b""])
    assert send_window(client).limit == 2
    client.forget()
    client.answer(0) if answers else client.alive(0.5, ONE)
    assert [item.sequence for item in client.sent()] == [2]


def test_backoff_doubles_while_the_instance_is_busy_and_resets_after_an_answer() -> None:
    """It runs from 50 ms to 3.2 s while the instance accepts nothing."""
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


def test_message_rejected_by_a_draining_instance_goes_to_another_at_once() -> None:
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


def test_message_rejected_by_the_last_draining_instance_waits_for_another() -> None:
    """It is sent when an instance appears."""
    client = ready()
    client.offer(b"a")
    client.forget()
    client.answer(0, statuses=[Status.AWAY], payloads=[b""])
    assert client.sent() == []
    other = client.up("one", 1)
    client.alive(0.5, other)
    assert client.sent_to(other) == [Item(0, b"a")]


def test_many_rejections_from_one_later_stage_overload_cause_one_backoff() -> None:
    """The delay does not double for each of them."""
    client = two_stages(*[b"x"] * 4)
    for sequence in range(4):
        client.answer(sequence, peer=TWO, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.forget()
    client.advance(0.05)
    assert len(client.sent()) == 4


def test_draining_later_stage_does_not_cause_a_busy_loop() -> None:
    """The client pauses, so that the previous stage can learn of the drain."""
    client = Client()
    client.up("one"), client.up("two", 0), client.up("two", 1)
    client.open(["one.f", "two.g"])
    client.offer(b"a")
    client.forget()
    client.answer(0, peer=TWO, statuses=[Status.AWAY], payloads=[b"two.g"])
    assert client.sent() == []
    client.advance(0.05)
    assert client.sent_to(ONE) == [Item(0, b"a")]


@pytest.mark.parametrize("has_exited", [False, True])
@pytest.mark.parametrize("at_most_once", [False, True])
def test_second_visit_to_a_server_counts_as_a_later_stage(at_most_once: bool, has_exited: bool) -> None:
    """The client pauses, and then resends to the draining instance, which has cached the first stage's result. If that
    instance has exited, an at-most-once first stage is not rerun.
    """
    client = Client()
    client.up("one", 0), client.up("one", 1), client.up("two")
    client.open(["one.f", "two.g", "one.f"], at_most_once=at_most_once)
    client.offer(b"a")
    [send] = client.of(Send)
    client.answer(0, peer=send.peer, statuses=[Status.AWAY], payloads=[b"one.f"])
    assert len(client.sent()) == 1
    if has_exited:
        client.post(InstanceDown("one", send.peer))
    client.advance(0.05)
    if not has_exited:
        assert [again.peer for again in client.of(Send)] == [send.peer] * 2 and client.delivered() == []
    elif at_most_once:
        assert len(client.sent()) == 1 and client.delivered() == [Item(0, b"", Status.UNKNOWN_FATE)]
    else:
        assert len(client.sent()) == 2 and client.of(Send)[1].peer != send.peer
