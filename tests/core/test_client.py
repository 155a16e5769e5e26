"""The basic behaviour of a client's node."""

from __future__ import annotations

import pytest

from palm.core.client.jobs import JobState
from palm.core.client.window import MIN_WINDOW
from palm.core.effect import Deliver, Demand, Dial, Ended, Ready, Send, SendControl, WatchServer
from palm.core.event import Cancelled, Consumed, ControlReceived, InstanceDown, InstancesListed, InstanceUp, SourceEnded
from palm.core.ledger import Ledger
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Over, Ping, Pong, Refused, Status, Welcome
from palm.core.peers.links import Links
from palm.core.scheduling.send_window import UNTRIED_LIMIT
from palm.errors import NoSuchFunction
from palm.testing.harness import Item
from tests.core.client_jobs import ONE, TWO, S, ready, sent_by_peer
from tests.core.nodes import Client, instance_of, latest_ping, peer_of, published

# -- opening ----------------------------------------------------------------------------------------------------------


def test_job_watches_the_servers_of_its_route_and_waits_for_all() -> None:
    """`Ready` and `Demand` follow the last missing server."""
    client = Client()
    client.open(["one.f", "two.g", "one.f"])
    assert client.of(WatchServer) == [WatchServer("one"), WatchServer("two")]
    client.up("one")
    assert client.of(Ready) == [] and client.node.missing_servers(1) == ["two"]
    client.up("two")
    assert client.of(Ready) == [Ready(1)] and len(client.of(Demand)) == 1 and client.node.missing_servers(1) == []
    assert {dial.peer for dial in client.of(Dial)} == {ONE, TWO}


def test_job_for_an_unknown_function_is_rejected_with_a_suggestion() -> None:
    """This happens before its first message."""
    client = Client()
    client.up("one", functions=("resize", "thumb"))
    client.open("one.resise")
    [ended] = client.of(Ended)
    assert isinstance(ended.error, NoSuchFunction)
    assert "did you mean 'resize'?" in str(ended.error) and "resize, thumb" in str(ended.error)
    assert client.of(Demand) == [] and client.node.jobs == {}


def test_branches_after_a_server_that_cannot_split_are_rejected() -> None:
    client = Client()
    client.up("one")
    client.open(["one.f", [["one.f"], ["one.g"]]])  # type: ignore[list-item]
    [ended] = client.of(Ended)
    assert "branches cannot start after one.f, which is a RegisteredServer" in str(ended.error)


def test_job_waits_for_a_server_that_is_not_running_yet() -> None:
    client = Client()
    client.open()
    client.post(InstancesListed("one"))
    assert client.of(Ended) == [] and client.of(Ready) == []


def test_job_is_not_rejected_before_the_registry_listing_is_complete() -> None:
    """The instance that has the function may be listed second."""
    client = Client()
    client.open("one.new")
    client.post(InstanceUp(instance_of("one", 0, functions=("old",))))
    assert client.of(Ended) == []
    client.post(InstanceUp(instance_of("one", 1, functions=("old", "new"))), InstancesListed("one"))
    assert client.of(Ready) == [Ready(1)] and client.of(Ended) == []


@pytest.mark.parametrize("function", ["_ping", "_store"])
def test_built_in_functions_need_not_be_listed_in_the_registry(function: str) -> None:
    """Every server has some, and a store has its own."""
    client = Client()
    client.up("one", functions=())
    client.open(f"one.{function}")
    client.open("one.f", number=2)
    assert client.of(Ready) == [Ready(1)]
    [ended] = client.of(Ended)
    assert ended.number == 2 and "it lists none" in str(ended.error)


def test_job_counts_as_progressing_while_an_instance_reports_work() -> None:
    """A function may be slow, so a caller times out only if no instance has work."""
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


def test_messages_go_only_to_instances_that_list_the_function() -> None:
    """Instances differ during a rolling deploy."""
    client = Client()
    client.up("one", 0, functions=("g",))
    other = client.up("one", 1, functions=("f", "g"))
    client.open()
    client.offer(b"a", b"b")
    assert sent_by_peer(client) == {other: [0, 1]}


# -- sending ----------------------------------------------------------------------------------------------------------


def test_consecutive_messages_are_spread_even_if_the_instances_have_been_fast() -> None:
    """The next ones may be slow, and would wait at one instance until they are recalled."""
    client = ready(instances=2, window=4096)
    client.offer(b"a", b"b")
    for peer, sequences in sent_by_peer(client).items():
        client.answer(*sequences, peer=peer)
    for link in client.node.instances():
        window = link.window(client.node.jobs[1].header)
        window.slots, window.limit = 1, 2000
    client.forget()
    client.offer(*[b"c"] * 2000)
    assert [len(set(sequences) & set(range(2, 258))) for sequences in sent_by_peer(client).values()] == [128, 128]


def test_large_payload_waits_until_the_previous_one_has_arrived() -> None:
    """So another job's message is behind at most one. A pong confirms the arrival."""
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


def test_small_message_does_not_wait_for_another_jobs_large_ones() -> None:
    """It does not count towards the bytes in transit."""
    client = ready(window_bytes=64 << 20)
    client.offer(bytes(5 << 20), b"next")
    client.open(number=2)
    client.offer(b"small", number=2)
    assert [item.payload[-5:] for item in client.sent()] == [bytes(5), b"small"]


def test_limit_on_bytes_in_transit_grows_on_a_fast_link() -> None:
    """It reaches 16 MiB, and returns to 4 MiB once data takes over 250 ms."""
    client = ready(window_bytes=128 << 20)
    client.warm_up()
    client.offer(*[bytes(1 << 20)] * 100)
    assert list(map(type, client.effects)) == [Send, SendControl, Send, SendControl], (
        "more may be sent once the first half has arrived"
    )
    on_its_way = []
    for arrived_after_s in (0.01, 0.01, 0.01, 0.3, 0.3):
        ping = latest_ping(client, ONE)
        client.forget()
        client.advance(arrived_after_s)
        client.post(ControlReceived(ONE, Pong(ping)))
        on_its_way.append(len(sent_by_peer(client)[ONE]))
    assert on_its_way == [8, 16, 16, 4, 4]


def test_small_payloads_after_a_large_one_fill_only_the_remaining_room() -> None:
    """Another job's message is behind at most 4 MiB."""
    client = ready(window_bytes=64 << 20)
    client.offer(bytes(3 << 20), *[bytes(1 << 19)] * 10)
    assert sum(len(item.payload) for item in client.sent()) == 4 << 20


def test_messages_are_divided_among_instances() -> None:
    """The shares are equal, and the least loaded instance goes first."""
    client = ready(instances=2)
    client.offer(*[b"x"] * 10)
    assert sorted(map(len, sent_by_peer(client).values())) == [5, 5]


def test_only_instance_gets_messages_before_it_has_responded() -> None:
    client = Client()
    client.open()
    client.post(InstanceUp(instance_of("one")), InstancesListed("one"))
    client.offer(*[b"x"] * 9)
    assert sent_by_peer(client) == {ONE: [*range(9)]}


def test_unable_instance_gets_messages_only_if_all_are_unable() -> None:
    """It cannot start a child process, but may recover."""
    both = {ONE, peer_of("one", 1)}
    for unable, available_for in (({ONE}, both - {ONE}), (both, both)):
        client = ready(instances=2)
        client.post(*(ControlReceived(peer, Pong(1, unable=("f",))) for peer in sorted(unable)))
        client.offer(b"a", b"b")
        assert set(sent_by_peer(client)) == available_for


def test_unknown_job_has_no_state() -> None:
    """The same applies to a closed job."""
    client = Client()
    assert client.node.progress_at(1, client.now) is None and client.node.missing_servers(1) == []


def test_job_with_nothing_in_flight_is_never_stalled() -> None:
    """It is waiting for its own source."""
    client = ready()
    client.advance(100)
    assert client.node.progress_at(1, client.now) == client.now
    client.offer(b"a")
    begun = client.now
    client.advance(100)
    assert client.node.progress_at(1, client.now) == begun


def test_new_client_sends_to_the_first_instance_that_responds() -> None:
    """A registry record may belong to a dead instance."""
    client = Client()
    client.open()
    client.post(*(InstanceUp(instance_of("one", index)) for index in range(3)), InstancesListed("one"))
    client.offer(b"a")
    assert client.of(Send) == []
    client.post(ControlReceived(peer_of("one", 1), Welcome(1)))
    assert [send.peer for send in client.of(Send)] == [peer_of("one", 1)]


def test_new_client_reserves_each_instances_share_until_the_next_heartbeat() -> None:
    """An instance that is still silent by then gets nothing."""
    client = Client()
    client.open()
    client.post(*(InstanceUp(instance_of("one", index)) for index in range(3)), InstancesListed("one"))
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


def test_waiting_messages_do_not_go_to_an_instance_that_never_responded() -> None:
    """They are sent once a responsive instance has room."""
    client = Client()
    client.open(window=2 * MAX_IN_FLIGHT)
    client.post(*(InstanceUp(instance_of("one", index)) for index in range(2)), InstancesListed("one"))
    client.post(ControlReceived(peer_of("one", 0), Welcome(1)))
    client.advance(0.5)
    client.offer(*[b"x"] * 2 * MAX_IN_FLIGHT)
    assert {peer: len(sent) for peer, sent in sent_by_peer(client).items()} == {peer_of("one", 0): UNTRIED_LIMIT}
    client.answer(0)
    full = pytest.approx(MAX_IN_FLIGHT, rel=1 / 16)
    assert {peer: len(sent) for peer, sent in sent_by_peer(client).items()} == {peer_of("one", 0): full}
    client.post(ControlReceived(peer_of("one", 1), Welcome(1)))
    client.answer(sent_by_peer(client)[peer_of("one", 1)][0], peer=peer_of("one", 1))
    assert [len(sent) for sent in sent_by_peer(client).values()] == [full, full]


def test_deadline_is_sent_as_remaining_time() -> None:
    """The time spent waiting for an instance is subtracted."""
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
    """All messages below it have ended."""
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
    """A late answer to another attempt is dropped and counted, even within one batch."""
    client = ready()
    client.offer(b"a", b"b")
    client.answer(0, 0)
    client.answer(0, 1)
    client.answer(0)
    assert client.delivered() == [Item(0, b"r0"), Item(1, b"r1")]
    assert client.node.jobs[1].counts.duplicates == 3


def test_unexpected_answer_is_dropped() -> None:
    """It names an unknown job, another incarnation or an unsent sequence number."""
    client = ready()
    client.offer(b"a")
    job = client.node.jobs[1]
    client.answer(7)
    job.id = job.id._replace(incarnation=8)
    client.answer(0)
    assert client.delivered() == [] and job.counts.duplicates == 1


def test_failures_and_expiries_are_delivered_with_their_status() -> None:
    """Each is counted in its own column of the ledger."""
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.answer(0, 1, 2, statuses=[Status.OK, Status.FAILED, Status.EXPIRED], payloads=[b"r", b"why", b""])
    assert [(item.sequence, item.status) for item in client.delivered()] == [(0, 0), (1, 1), (2, 2)]
    assert client.ledger() == Ledger(sent=3, failed=1, expired=1, in_flight=1)
    client.post(Consumed(1, 3, 1, 1))
    assert client.ledger() == Ledger(sent=3, delivered=1, failed=1, expired=1) and client.ledger().adds_up


def test_job_ends_after_its_source_and_all_its_messages() -> None:
    """`Ended` comes once, after the last outcome, and every instance on the route is told."""
    client = Client()
    client.up("one"), client.up("two")
    client.open(["one.f", "two.g"])
    client.offer(b"a", b"b")
    client.answer(0)
    client.post(SourceEnded(1))
    assert client.of(Ended) == []
    client.answer(1)
    assert isinstance(client.effects[-1], Ended) and client.of(Ended) == [Ended(1)]
    assert client.controls_sent_to(ONE)[-1] == client.controls_sent_to(TWO)[-1] == Over(7, 1)
    client.answer(1)
    assert len(client.of(Ended)) == 1


def test_empty_job_ends_at_once() -> None:
    """An empty source is not an error."""
    client = ready()
    client.post(SourceEnded(1))
    assert client.of(Ended) == [Ended(1)]


# -- deadlines and cancelling -----------------------------------------------------------------------------------------


def test_deadline_expires_a_message_in_flight() -> None:
    """A later answer is dropped."""
    client = ready(deadline_s=3)
    client.offer(b"a", b"b")
    client.answer(0)
    client.advance(2.999)
    assert client.delivered() == [Item(0, b"r0")]
    client.advance(0.001)
    assert client.delivered() == [Item(0, b"r0"), Item(1, b"", Status.EXPIRED)]
    client.answer(1)
    assert len(client.delivered()) == 2 and client.ledger() == Ledger(sent=2, expired=1, in_flight=1)


def test_deadline_expires_a_message_that_is_waiting_for_an_instance() -> None:
    """It is not sent when an instance appears."""
    client = ready(deadline_s=3)
    client.down()
    client.offer(b"a")
    client.advance(3)
    assert client.delivered() == [Item(0, b"", Status.EXPIRED)]
    client.forget()
    client.up("one", 1)
    assert client.sent() == []


def test_cancelling_a_job_ends_all_open_messages() -> None:
    """They fail, `Ended` follows, the servers are told, and late answers are dropped."""
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.answer(1)
    client.post(Cancelled(1))
    assert [(item.sequence, item.status) for item in client.delivered()] == [
        (1, Status.OK),
        (0, Status.CANCELLED),
        (2, Status.CANCELLED),
    ]
    assert client.of(Ended) == [Ended(1)] and client.controls_sent_to(ONE)[-1] == Over(7, 1)
    client.answer(0)
    client.offer(b"late")
    client.post(Cancelled(1))
    assert len(client.delivered()) == 3 and len(client.of(Ended)) == 1
    assert client.ledger() == Ledger(sent=3, failed=2, in_flight=1)


def test_job_can_be_cancelled_while_it_waits_for_its_servers() -> None:
    client = Client()
    client.open()
    client.post(Cancelled(1))
    assert client.of(Ended) == [Ended(1)]
    client.up()
    assert client.of(Ready) == [] and client.of(Demand) == []


def test_cancelled_suspect_makes_room_for_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """The slot is freed however the message ends, and any job may use it."""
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


# -- heartbeats and descriptions --------------------------------------------------------------------------------------


def test_heartbeats_list_the_open_jobs() -> None:
    """Servers can drop the others even if `Over` was lost."""
    client = ready()
    client.open(number=2)
    client.post(SourceEnded(1))
    client.forget()
    client.advance(0.5)
    assert client.controls_sent_to(ONE) == [Ping(1, open_jobs=(2,), next_job=3)]


def test_heartbeats_carry_watermarks_if_the_route_has_an_ordered_sink() -> None:
    """Messages that ended elsewhere then do not block the sink."""
    client = ready()
    client.offer(b"a", b"b")
    client.answer(0)
    for watermark in ((), (1,)):
        client.forget()
        client.advance(0.5)
        assert [word.watermark for word in client.controls_sent_to(ONE) if isinstance(word, Ping)] == [watermark]
        client.post(InstanceUp(instance_of("one", join="order")))


def test_unreachable_leader_is_reported_to_its_servers_other_instances() -> None:
    """A store primary is reported only by clients that are using the store."""
    two = peer_of("one", 1)
    for role, function, named in (("leader", "f", ONE), ("keeper", "f", ""), ("keeper", "_store", ONE)):
        client = Client()
        client.up("one", 1)
        client.post(
            InstanceUp(instance_of("one", role=role, term=5)),
            ControlReceived(ONE, Welcome(1)),
            InstancesListed("one"),
        )
        client.open(f"one.{function}")
        client.offer(b"a", b"b")
        client.alive(3, two)
        assert [word.unheard for word in client.controls_sent_to(two) if isinstance(word, Ping)][-1] == named


def test_hostile_records_do_not_break_a_client() -> None:
    """One peer appears under two server names. The first record and its messages are kept."""
    client = ready()
    client.offer(b"a")
    client.post(InstanceUp(published(server="two", peer=ONE, address="sim://x:1", functions=("f",))))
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
            lambda client: (client.answer(0, 1), client.post(Consumed(1, 2, 2, 4))),
            "its source has not produced the next message",
        ),
        (lambda client: client.answer(0, 1), "2 results are ready, but the caller is not reading them"),
        (lambda client: client.alive(1, ONE, in_flight=2), "is idle, and last responded"),
        (lambda client: client.advance(4), "has not responded for 4.0 s"),
        (
            lambda client: client.post(ControlReceived(ONE, Pong(1, 3, busy_us=2_000_000, busy_in="f"))),
            "is busy in f for 2.0 s",
        ),
    ],
)
def test_wait_is_described(arrange: object, said: str) -> None:
    """The description names the stage, the instance, the duration and a remedy."""
    client = ready()
    client.offer(b"a", b"b")
    assert callable(arrange)
    arrange(client)
    assert said in client.node.describe(1, client.now)


def test_description_counts_messages_in_flight() -> None:
    """Finished but unconsumed messages are not included."""
    client = ready(instances=3)
    client.offer(b"a", b"b")
    client.answer(0)
    said = client.node.describe(1, client.now)
    assert said.startswith("1 of 2 messages in flight; ")
    client.down("one", 0), client.down("one", 1), client.down("one", 2)
    client.up("one", 3)
    assert client.node.describe(1, client.now).startswith("1 of 2 messages in flight, 2 resent; ")


def test_description_leaves_out_instances_without_messages_of_the_job() -> None:
    client = ready()
    client.offer(b"a")
    idle = client.up("one", 1)
    client.alive(0.5, ONE, idle)
    client.post(ControlReceived(ONE, Pong(2, 1, busy_us=2_000_000, busy_in="f")))
    said = client.node.describe(1, client.now)
    assert said.startswith(f"1 of 1 messages in flight; one: {ONE} on sim://{ONE}:1 is busy in f")
    assert idle not in said


def test_connected_but_silent_instance_is_described_as_stuck() -> None:
    """The description suggests a remedy."""
    client = ready()
    client.offer(b"a")
    client.advance(4)
    said = client.node.describe(1, client.now, is_up=lambda peer: peer == ONE)
    assert "is stuck: its process is running, but has not responded for 4.0 s" in said and "process=True" in said


def test_window_starts_small_until_the_first_result() -> None:
    """It grows over time, so that a slow function still gets enough work."""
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


def test_opening_a_job_does_not_revisit_hundreds_of_waiting_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    client, looks, of = Client(), [0], Links.for_server
    monkeypatch.setattr(Links, "for_server", lambda links, server: looks.append(1) or of(links, server))  # type: ignore[func-returns-value]  # None
    for number in range(1, 301):
        client.open(number=number)
    assert len(looks) <= 2 * 300


def test_event_of_one_job_does_not_visit_a_thousand_other_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their messages are still resent on time."""
    client = ready()
    for number in range(2, 1_000):
        client.open(number=number)
    client.offer(b"a", number=2)
    client.alive(1, ONE)
    looked_at: set[int] = set()
    due = JobState.next_timer_at
    monkeypatch.setattr(JobState, "next_timer_at", lambda job: looked_at.add(job.id.number) or due(job))  # type: ignore[func-returns-value]  # None
    client.offer(b"b")
    client.answer(0)
    assert looked_at == {1}
    client.forget()
    client.alive(5, ONE)
    assert [send.batch.header.job.number for send in client.of(Send)] == [2]


def test_description_lists_a_few_instances_with_unhealthy_ones_first() -> None:
    client = ready(instances=5)
    client.offer(*[b"a"] * 5)
    client.post(ControlReceived(peer_of("one", 4), Refused("NOT_ME", "this is another")))
    client.post(ControlReceived(peer_of("one", 3), Pong(1, 1, busy_us=2_000_000, busy_in="f")))
    said = client.node.describe(1, client.now)
    assert said.count(" is idle") == 1 and "refused the connection" in said and "is busy in f" in said
    assert said.endswith("one has 2 more instances")
    client.down("one", 0), client.down("one", 1)
    assert "more instances" not in client.node.describe(1, client.now)


def test_job_cancelled_before_it_starts_leaves_no_state() -> None:
    """A program may ask for a missing server any number of times."""
    client = Client()
    client.open("nobody.there")
    client.open("one.f", number=2)
    client.post(Cancelled(1), Cancelled(2))
    client.node.close(1)
    assert list(client.node.jobs) == list(client.node._starter._unready) == [2]
    client.forget()
    client.up()
    assert not client.of(Ready) and not client.of(Demand)


@pytest.mark.parametrize("idle_s", [9.5, 10, 10.5, 11])
def test_end_of_an_idle_job_is_repeated_by_a_heartbeat_before_the_connection_closes(idle_s: float) -> None:
    """If the `Over` message were the only notice and got lost, the instance would keep the job's state for 30 s."""
    client = ready()
    client.offer(b"a")
    client.answer(0)
    client.alive(idle_s, ONE)
    client.post(SourceEnded(1))
    client.forget()
    client.advance(1)
    assert any(isinstance(sent, Ping) and 1 not in sent.open_jobs for sent in client.controls_sent_to(ONE))
