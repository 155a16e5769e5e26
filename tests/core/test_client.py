"""The node of a client, one behaviour at a time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.client.jobs import JobState
from palm.core.client.window import MIN_WINDOW
from palm.core.effect import Deliver, Demand, Dial, Ended, Follow, Ready, Send, SendControl
from palm.core.event import Cancelled, ControlReceived, InstanceDown, InstanceUp, Listed, SourceEnded, Taken
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Over, Ping, Pong, Refused, Status, Welcome
from palm.core.peers.links import Links
from palm.errors import NoSuchFunction
from palm.observe.ledger import Ledger
from palm.testing.harness import Item
from tests.core.cast import Client, instance_of, latest_ping, peer_of
from tests.core.client_jobs import ONE, TWO, S, ready, sent_by_peer

# -- opening ----------------------------------------------------------------------------------------------------------


def test_a_job_follows_the_servers_of_its_route_and_waits_for_all() -> None:
    """Follow each once; Ready and Demand come with the last missing server."""
    client = Client()
    client.open(["one.f", "two.g", "one.f"])
    assert client.of(Follow) == [Follow("one"), Follow("two")]
    client.up("one")
    assert client.of(Ready) == [] and client.node.missing(1) == ["two"]
    client.up("two")
    assert client.of(Ready) == [Ready(1)] and len(client.of(Demand)) == 1 and client.node.missing(1) == []
    assert {dial.peer for dial in client.of(Dial)} == {ONE, TWO}


def test_a_job_for_an_unknown_function_is_refused_with_the_nearest_name() -> None:
    """Before its first message, saying what exists."""
    client = Client()
    client.up("one", functions=("resize", "thumb"))
    client.open("one.resise")
    [ended] = client.of(Ended)
    assert isinstance(ended.error, NoSuchFunction)
    assert "did you mean 'resize'?" in str(ended.error) and "resize, thumb" in str(ended.error)
    assert client.of(Demand) == [] and client.node.jobs == {}


def test_branches_behind_a_server_that_does_not_split_are_refused() -> None:
    """Each message would go along all of them, or none."""
    client = Client()
    client.up("one")
    client.open(["one.f", [["one.f"], ["one.g"]]])  # type: ignore[list-item]
    [ended] = client.of(Ended)
    assert "branches start after one.f, which is a RegisteredServer" in str(ended.error)


def test_a_job_waits_for_a_server_that_nobody_runs_yet() -> None:
    """That there is none now is no reason to refuse it."""
    client = Client()
    client.open()
    client.post(Listed("one"))
    assert client.of(Ended) == [] and client.of(Ready) == []


def test_a_job_is_not_refused_before_the_registry_has_told_all_it_holds() -> None:
    """The instance that has the function may be the second on the list."""
    client = Client()
    client.open("one.new")
    client.post(InstanceUp(instance_of("one", 0, functions=("old",))))
    assert client.of(Ended) == []
    client.post(InstanceUp(instance_of("one", 1, functions=("old", "new"))), Listed("one"))
    assert client.of(Ready) == [Ready(1)] and client.of(Ended) == []


@pytest.mark.parametrize("function", ["_ping", "_store"])
def test_a_function_that_no_record_lists_is_no_reason_to_refuse_a_job(function: str) -> None:
    """Every server has some, and a store its own."""
    client = Client()
    client.up("one", functions=())
    client.open(f"one.{function}")
    client.open("one.f", number=2)
    assert client.of(Ready) == [Ready(1)]
    [ended] = client.of(Ended)
    assert ended.number == 2 and "it lists none" in str(ended.error)


def test_a_job_makes_progress_while_an_instance_says_that_it_works() -> None:
    """A function may take long; only where nobody has work does a caller that waits for so long give up."""
    client = Client()
    one = client.up()
    client.open()
    client.offer(b"a")
    began = client.now
    client.alive(2, one)
    assert client.node.progress_at(1, client.now) == began
    client.alive(1, one, in_flight=1)
    assert client.node.progress_at(1, client.now) == client.now
    client.answer(0)
    client.alive(2, one)
    client.offer(b"b")
    assert client.node.progress_at(1, client.now) == client.now, "only its source was slow"


def test_only_instances_that_list_the_function_are_sent_to() -> None:
    """While a new release rolls in, instances differ."""
    client = Client()
    client.up("one", 0, functions=("g",))
    other = client.up("one", 1, functions=("f", "g"))
    client.open()
    client.offer(b"a", b"b")
    assert sent_by_peer(client) == {other: [0, 1]}


# -- sending ----------------------------------------------------------------------------------------------------------


def test_large_payloads_leave_when_those_before_them_have_arrived() -> None:
    """One is on its way to each instance, so what another job sends there has only that one before it. The answer to a
    ping says that it has arrived."""
    client = ready(instances=2, window_bytes=64 << 20)
    two = peer_of("one", 1)
    client.offer(*[bytes(3 << 20)] * 5)
    client.alive(3, two)
    assert sent_by_peer(client) == {ONE: [0], two: [1, 2, 3, 4]}
    client.forget()
    client.offer(*[bytes(3 << 20)] * 2)
    client.open(number=2)
    client.offer(b"small", number=2)
    assert [len(send.batch.payloads[0]) for send in client.of(Send)] == [3 << 20, 5]


def test_a_small_message_does_not_wait_for_the_large_ones_of_another_job() -> None:
    """It adds nothing to what is on its way."""
    client = ready(window_bytes=64 << 20)
    client.offer(bytes(5 << 20), b"next")
    client.open(number=2)
    client.offer(b"small", number=2)
    assert [item.payload[-5:] for item in client.sent()] == [bytes(5), b"small"]


def test_more_may_be_on_its_way_where_it_arrives_soon() -> None:
    """Up to 16 MiB, and 4 MiB again once something needs longer than a quarter of a second."""
    client = ready(window_bytes=128 << 20)
    client.offer(*[bytes(1 << 20)] * 100)
    assert list(map(type, client.effects)) == [Send, SendControl, Send, SendControl], (
        "more may go when the first half is there"
    )
    on_its_way = []
    for arrived_after_s in (0.01, 0.01, 0.01, 0.3, 0.3):
        ping = latest_ping(client, ONE)
        client.forget()
        client.advance(arrived_after_s)
        client.post(ControlReceived(ONE, Pong(ping)))
        on_its_way.append(len(sent_by_peer(client)[ONE]))
    assert on_its_way == [8, 16, 16, 4, 4]


def test_small_payloads_behind_a_large_one_fill_only_what_it_leaves() -> None:
    """What another job sends there has no more than 4 MiB before it."""
    client = ready(window_bytes=64 << 20)
    client.offer(bytes(3 << 20), *[bytes(1 << 19)] * 10)
    assert sum(len(item.payload) for item in client.sent()) == 4 << 20


def test_messages_are_shared_out_among_instances() -> None:
    """Equal shares, the least loaded first."""
    client = ready(instances=2)
    client.offer(*[b"x"] * 10)
    assert sorted(map(len, sent_by_peer(client).values())) == [5, 5]


def test_who_is_the_only_one_gets_all_before_it_has_spoken() -> None:
    """There is nobody else to leave them to."""
    client = Client()
    client.open()
    client.post(InstanceUp(instance_of("one")), Listed("one"))
    client.offer(*[b"x"] * 9)
    assert sent_by_peer(client) == {ONE: [*range(9)]}


def test_who_can_run_nothing_now_gets_messages_only_where_all_are_like_that() -> None:
    """No child process starts there; it may be the last to recover."""
    both = {ONE, peer_of("one", 1)}
    for unable, available_for in (({ONE}, both - {ONE}), (both, both)):
        client = ready(instances=2)
        client.post(*(ControlReceived(peer, Pong(1, unable=("f",))) for peer in sorted(unable)))
        client.offer(b"a", b"b")
        assert set(sent_by_peer(client)) == available_for


def test_nothing_is_known_of_a_job_that_was_never_opened() -> None:
    """Or that its caller has closed."""
    client = Client()
    assert client.node.progress_at(1, client.now) is None and client.node.missing(1) == []


def test_a_job_that_has_nothing_under_way_stands_still_for_no_time() -> None:
    """It waits for its own source. Else it does since something last ended."""
    client = ready()
    client.advance(100)
    assert client.node.progress_at(1, client.now) == client.now
    client.offer(b"a")
    begun = client.now
    client.advance(100)
    assert client.node.progress_at(1, client.now) == begun


def test_a_new_client_asks_who_has_spoken() -> None:
    """A record may lead to nobody: of several instances the first to say a word gets the message."""
    client = Client()
    client.open()
    client.post(*(InstanceUp(instance_of("one", index)) for index in range(3)), Listed("one"))
    client.offer(b"a")
    assert client.of(Send) == []
    client.post(ControlReceived(peer_of("one", 1), Welcome(1)))
    assert [send.peer for send in client.of(Send)] == [peer_of("one", 1)]


def test_a_new_client_leaves_others_their_share_until_the_next_beat() -> None:
    """The first to speak does not get all; who has said nothing by then gets nothing."""
    client = Client()
    client.open()
    client.post(*(InstanceUp(instance_of("one", index)) for index in range(3)), Listed("one"))
    client.offer(*[b"x"] * 9)
    for index in (2, 0):
        client.post(ControlReceived(peer_of("one", index), Welcome(1)))
    assert {peer: len(sent) for peer, sent in sent_by_peer(client).items()} == {
        peer_of("one", 2): 3,
        peer_of("one", 0): 2,
    }
    client.advance(0.5)
    sent = sent_by_peer(client)
    assert peer_of("one", 1) not in sent and sum(map(len, sent.values())) == 9


def test_who_waits_for_room_waits_for_those_that_have_spoken() -> None:
    """One that is silent has room, and gets nothing: what waits goes on once another has some."""
    client = Client()
    client.open(window=2 * MAX_IN_FLIGHT)
    client.post(*(InstanceUp(instance_of("one", index)) for index in range(2)), Listed("one"))
    client.post(ControlReceived(peer_of("one", 0), Welcome(1)))
    client.advance(0.5)
    client.offer(*[b"x"] * 2 * MAX_IN_FLIGHT)
    full = pytest.approx(MAX_IN_FLIGHT, rel=1 / 16)
    assert {peer: len(sent) for peer, sent in sent_by_peer(client).items()} == {peer_of("one", 0): full}
    client.post(ControlReceived(peer_of("one", 1), Welcome(1)))
    assert [len(sent) for sent in sent_by_peer(client).values()] == [full, full]


def test_the_deadline_is_sent_as_remaining_time() -> None:
    """A message that waits for an instance has less of it left when it goes."""
    client = Client()
    client.up()
    client.open(deadline_s=10)
    client.advance(3)
    client.forget()
    client.offer(b"x")
    assert client.sent() == []
    client.advance(4)
    client.post(ControlReceived(ONE, Pong(1)))
    [send] = client.of(Send)
    assert send.batch.remaining == 6 * S


def test_every_batch_carries_the_watermark() -> None:
    """Below it everything has ended."""
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.answer(0, 2)
    client.forget()
    client.offer(b"d")
    assert client.of(Send)[0].batch.watermark == 1
    client.answer(1)
    client.offer(b"e")
    assert client.of(Send)[1].batch.watermark == 3


# -- answers ----------------------------------------------------------------------------------------------------------


def test_results_are_delivered_once() -> None:
    """A late answer of another attempt is dropped and counted, also within one batch."""
    client = ready()
    client.offer(b"a", b"b")
    client.answer(0, 0)
    client.answer(0, 1)
    client.answer(0)
    assert client.delivered() == [Item(0, b"r0"), Item(1, b"r1")]
    assert client.node.jobs[1].counts.duplicates == 3


def test_an_answer_nobody_asked_for_is_dropped() -> None:
    """Of a job that is not there, of another life, or of a sequence that was never sent."""
    client = ready()
    client.offer(b"a")
    job = client.node.jobs[1]
    client.answer(7)
    job.id = job.id._replace(incarnation=8)
    client.answer(0)
    assert client.delivered() == [] and client.node.stale == 1 and job.counts.duplicates == 1


def test_failures_and_expiries_are_delivered_as_such() -> None:
    """Each ends its message, in its own column of the ledger."""
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.answer(0, 1, 2, statuses=[Status.OK, Status.FAILED, Status.EXPIRED], payloads=[b"r", b"why", b""])
    assert [(item.sequence, item.status) for item in client.delivered()] == [(0, 0), (1, 1), (2, 2)]
    assert client.ledger() == Ledger(sent=3, failed=1, expired=1, in_flight=1)
    client.post(Taken(1, 3, 1, 1))
    assert client.ledger() == Ledger(sent=3, delivered=1, failed=1, expired=1) and client.ledger().adds_up


def test_a_job_ends_once_its_source_has_and_every_message() -> None:
    """Ended comes after the last outcome, once, and every instance of the route is told."""
    client = Client()
    client.up("one"), client.up("two")
    client.open(["one.f", "two.g"])
    client.offer(b"a", b"b")
    client.answer(0)
    client.post(SourceEnded(1))
    assert client.of(Ended) == []
    client.answer(1)
    assert isinstance(client.effects[-1], Ended) and client.of(Ended) == [Ended(1)]
    assert client.told(ONE)[-1] == client.told(TWO)[-1] == Over(7, 1)
    client.answer(1)
    assert len(client.of(Ended)) == 1


def test_an_empty_job_ends_at_once() -> None:
    """A source without payloads is no error."""
    client = ready()
    client.post(SourceEnded(1))
    assert client.of(Ended) == [Ended(1)]


# -- deadlines and cancelling -----------------------------------------------------------------------------------------


def test_a_deadline_ends_what_is_in_flight() -> None:
    """At its time, as expired; the answer that comes later is dropped."""
    client = ready(deadline_s=3)
    client.offer(b"a", b"b")
    client.answer(0)
    client.advance(2.999)
    assert client.delivered() == [Item(0, b"r0")]
    client.advance(0.001)
    assert client.delivered() == [Item(0, b"r0"), Item(1, b"", Status.EXPIRED)]
    client.answer(1)
    assert len(client.delivered()) == 2 and client.ledger() == Ledger(sent=2, expired=1, in_flight=1)


def test_a_deadline_ends_what_waits_for_an_instance() -> None:
    """And it is not sent when one appears at last."""
    client = ready(deadline_s=3)
    client.down()
    client.offer(b"a")
    client.advance(3)
    assert client.delivered() == [Item(0, b"", Status.EXPIRED)]
    client.forget()
    client.up("one", 1)
    assert client.sent() == []


def test_cancelling_ends_everything_that_has_not() -> None:
    """What is in flight has failed, Ended follows, the servers are told, late answers are dropped."""
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.answer(1)
    client.post(Cancelled(1))
    assert [(item.sequence, item.status) for item in client.delivered()] == [
        (1, Status.OK),
        (0, Status.CANCELLED),
        (2, Status.CANCELLED),
    ]
    assert client.of(Ended) == [Ended(1)] and client.told(ONE)[-1] == Over(7, 1)
    client.answer(0)
    client.offer(b"late")
    client.post(Cancelled(1))
    assert len(client.delivered()) == 3 and len(client.of(Ended)) == 1
    assert client.ledger() == Ledger(sent=3, failed=2, in_flight=1)


def test_a_job_that_still_waits_for_its_servers_can_be_cancelled() -> None:
    """Nothing was sent: it just ends."""
    client = Client()
    client.open()
    client.post(Cancelled(1))
    assert client.of(Ended) == [Ended(1)]
    client.up()
    assert client.of(Ready) == [] and client.of(Demand) == []


def test_a_cancelled_suspect_makes_room_for_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """The quarantine of an instance ends with the message, whichever way that ends: also of another job."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = ready()
    client.open(number=2)
    client.offer(b"a")
    client.offer(b"b", number=2)
    client.down()
    client.forget()
    other = client.up("one", 1)
    assert [item.payload for item in client.sent_to(other)] == [b"a"]
    client.post(Cancelled(1))
    client.alive(0.5, other)
    assert [item.payload for item in client.sent_to(other)] == [b"a", b"b"]


# -- hearts and words -------------------------------------------------------------------------------------------------


def test_heartbeats_name_the_open_jobs() -> None:
    """What is not among them is over, also where the word Over was lost."""
    client = ready()
    client.open(number=2)
    client.post(SourceEnded(1))
    client.forget()
    client.advance(0.5)
    assert client.told(ONE) == [Ping(1, open_jobs=(2,), next_job=3)]


def test_heartbeats_say_up_to_where_all_has_ended_if_a_sink_waits_for_its_order() -> None:
    """What has ended elsewhere holds up nothing there."""
    client = ready()
    client.offer(b"a", b"b")
    client.answer(0)
    for watermark in ((), (1,)):
        client.forget()
        client.advance(0.5)
        assert [word.watermark for word in client.told(ONE) if isinstance(word, Ping)] == [watermark]
        client.post(InstanceUp(replace(instance_of("one"), join="order")))


def test_a_leader_that_a_job_waits_for_is_named_to_the_others_of_its_server() -> None:
    """They may elect another one. Who only keeps the store of equal instances is waited for by who asks the store."""
    two = peer_of("one", 1)
    for role, function, named in (("leader", "f", ONE), ("keeper", "f", ""), ("keeper", "_store", ONE)):
        client = Client()
        client.up("one", 1)
        client.post(
            InstanceUp(replace(instance_of("one"), role=role, term=5)), ControlReceived(ONE, Welcome(1)), Listed("one")
        )
        client.open(f"one.{function}")
        client.offer(b"a", b"b")
        client.alive(3, two)
        assert [word.unheard for word in client.told(two) if isinstance(word, Ping)][-1] == named


def test_hostile_records_do_not_stop_a_client() -> None:
    """One peer under two names, leaving under each: the first stays, and its messages with it."""
    client = ready()
    client.offer(b"a")
    client.post(InstanceUp(type(instance_of("x"))(server="two", peer=ONE, address="sim://x:1", functions=("f",))))
    client.forget()
    client.post(InstanceDown("two", ONE), InstanceUp(instance_of("one")))
    assert client.of(Deliver) == [] and client.of(Send) == []
    client.answer(0)
    assert client.delivered() == [Item(0, b"r0")]


@pytest.mark.parametrize(
    ("arrange", "said"),
    [
        (lambda client: client.down(), "no live instance of one"),
        (
            lambda client: (client.answer(0, 1), client.post(Taken(1, 2, 2, 4))),
            "its source has not produced the next message",
        ),
        (lambda client: client.answer(0, 1), "2 results are ready, but the caller is not reading them"),
        (lambda client: client.alive(1, ONE, in_flight=2), "is idle, last heard"),
        (lambda client: client.advance(4), "was last heard 4.0 s ago"),
        (
            lambda client: client.post(ControlReceived(ONE, Pong(1, 3, busy_us=2_000_000, busy_in="f"))),
            "is busy in f for 2.0 s",
        ),
    ],
)
def test_a_wait_can_be_described(arrange: object, said: str) -> None:
    """Which stage, which instance, how long, and what to do."""
    client = ready()
    client.offer(b"a", b"b")
    assert callable(arrange)
    arrange(client)
    assert said in client.node.describe(1, client.now)


def test_a_wait_is_counted() -> None:
    """What has ended and was not taken is not in flight."""
    client = ready(instances=3)
    client.offer(b"a", b"b")
    client.answer(0)
    said = client.node.describe(1, client.now)
    assert said.startswith("1 of 2 messages in flight; ")
    client.down("one", 0), client.down("one", 1), client.down("one", 2)
    client.up("one", 3)
    assert client.node.describe(1, client.now).startswith("1 of 2 messages in flight, 2 sent again; ")


def test_instances_that_have_nothing_of_a_job_do_not_explain_it() -> None:
    """Only the one that is at work on its message does."""
    client = ready()
    client.offer(b"a")
    idle = client.up("one", 1)
    client.alive(0.5, ONE, idle)
    client.post(ControlReceived(ONE, Pong(2, 1, busy_us=2_000_000, busy_in="f")))
    said = client.node.describe(1, client.now)
    assert said.startswith(f"1 of 1 messages in flight; one: {ONE} on sim://{ONE}:1 is busy in f")
    assert idle not in said


def test_who_is_there_and_says_nothing_is_called_stuck() -> None:
    """Where the link below the frames is up: with what to do about it."""
    client = ready()
    client.offer(b"a")
    client.advance(4)
    said = client.node.describe(1, client.now, is_up=lambda peer: peer == ONE)
    assert "is stuck: its process is running, but has not responded for 4.0 s" in said and "process=True" in said


def test_the_window_starts_small_until_a_result_was_seen() -> None:
    """The first few tell how large the others may be; while a slow function is at them, others get work, too."""
    client = Client()
    client.up()
    client.open(window=1_000, window_bytes=100_000)
    assert client.of(Demand) == [Demand(1, MIN_WINDOW, until_bytes=100_000)]
    client.offer(*[b"x"] * MIN_WINDOW)
    assert client.demanded() == MIN_WINDOW
    client.advance(0.05)
    assert client.demanded() == 2 * MIN_WINDOW
    client.answer(0, payloads=[b"y" * 1_000])
    client.offer(*[b"x"] * MIN_WINDOW)
    assert 90 <= client.demanded() <= 100


def test_a_job_that_is_opened_costs_the_same_beside_hundreds_that_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their server is not there yet: none of them is looked at again."""
    client, looks, of = Client(), [0], Links.of
    monkeypatch.setattr(Links, "of", lambda links, server: looks.append(1) or of(links, server))  # type: ignore[func-returns-value]  # None
    for number in range(1, 301):
        client.open(number=number)
    assert len(looks) <= 2 * 300


def test_a_message_of_one_job_costs_the_same_beside_a_thousand_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """None of them is looked at; yet each is sent again in its time."""
    client = ready()
    for number in range(2, 1_000):
        client.open(number=number)
    client.offer(b"a", number=2)
    client.alive(1, ONE)
    looked_at: set[int] = set()
    due = JobState.due
    monkeypatch.setattr(JobState, "due", lambda job: looked_at.add(job.id.number) or due(job))  # type: ignore[func-returns-value]  # None
    client.offer(b"b")
    client.answer(0)
    assert looked_at == {1}
    client.forget()
    client.alive(5, ONE)
    assert [send.batch.header.job.number for send in client.of(Send)] == [2]


def test_of_many_instances_a_few_are_described_those_in_trouble_first() -> None:
    client = ready(instances=5)
    client.offer(*[b"a"] * 5)
    client.post(ControlReceived(peer_of("one", 4), Refused("NOT_ME", "this is another")))
    client.post(ControlReceived(peer_of("one", 3), Pong(1, 1, busy_us=2_000_000, busy_in="f")))
    said = client.node.describe(1, client.now)
    assert said.count(" is idle") == 1 and "refused the connection" in said and "is busy in f" in said
    assert said.endswith("one has 2 more instances")
    client.down("one", 0), client.down("one", 1)
    assert "more instances" not in client.node.describe(1, client.now)


def test_a_job_that_is_given_up_before_it_began_leaves_nothing() -> None:
    """A program may ask for a server that is not there as often as it likes."""
    client = Client()
    client.open("nobody.there")
    client.open("one.f", number=2)
    client.post(Cancelled(1), Cancelled(2))
    client.node.close(1)
    assert list(client.node.jobs) == list(client.node._opening._unready) == [2]
    client.forget()
    client.up()
    assert not client.of(Ready) and not client.of(Demand)
