"""How a client resends messages after timeouts and lost instances."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.client.resending import MAX_ATTEMPTS
from palm.core.delivery.quarantine import ISOLATE_AT_DEATHS, MAX_DEATHS, MAX_SUSPECTS
from palm.core.effect import Send
from palm.core.event import Bounced, Cancelled, ControlReceived, InstancesListed, InstanceUp
from palm.core.ledger import Ledger
from palm.core.message import (
    DeadLetterPayload,
    Death,
    Failure,
    Has,
    LostMessages,
    Pong,
    Refused,
    Status,
    Welcome,
    WhoHas,
)
from palm.testing.harness import Item
from tests.core.client_jobs import ONE, TWO, S, ready, report_lost, sent_by_peer, two_stages
from tests.core.nodes import BEGIN, JOB, Client, batch_of, instance_of, latest_ping, peer_of

# -- retries ----------------------------------------------------------------------------------------------------------


def test_unanswered_message_is_resent_after_5_10_and_20_seconds() -> None:
    """It keeps its id and payload, and gets the next attempt number."""
    client = ready()
    client.offer(b"a")
    seen = []
    for _ in range(160):
        client.alive(0.5, ONE)
    for step in client.steps:
        seen += [((step.now - BEGIN) / S, effect.batch.attempts) for effect in step.effects if isinstance(effect, Send)]
    assert seen == [(0, None), (5, [2]), (15, [3]), (35, [4]), (55, [5]), (75, [6])]
    assert set(client.sent()) == {Item(0, b"a", 0, attempt) for attempt in range(1, 7)}
    assert client.node.jobs[1].counts.retries == 5


def test_message_that_an_instance_holds_is_not_resent() -> None:
    """The others are resent on time, and so is this one once no instance holds it."""
    client = ready()
    client.offer(b"waits", b"lost")
    for _ in range(160):
        asked = len(client.controls_sent_to(ONE))
        client.alive(0.5, ONE)
        if any(isinstance(said, WhoHas) for said in client.controls_sent_to(ONE)[asked:]):
            client.post(ControlReceived(ONE, Has(7, 1, (0,))))
    assert [item.sequence for item in client.sent()] == [0, 1, 1, 1, 1, 1, 1]
    times = [(step.now - BEGIN) / S for step in client.steps for one in step.effects if isinstance(one, Send)]
    assert times == [0, 5, 15, 35, 55, 75]
    client.forget()
    client.alive(20, ONE)
    assert {item.sequence for item in client.sent()} == {0, 1}
    client.answer(0)
    assert client.node.instances()[0].outstanding == 1


def test_reports_about_a_previous_client_incarnation_are_ignored() -> None:
    """This covers `Has` and bounces."""
    client = ready()
    client.offer(b"a")
    client.alive(4, ONE)
    client.post(ControlReceived(ONE, Has(6, 1, (0,))), ControlReceived(ONE, Has(7, 9, (0,))))
    header = client.node.jobs[1].header
    for job in (JOB._replace(incarnation=6), JOB._replace(number=9)):
        client.post(Bounced(ONE, batch_of(0, header=replace(header, job=job)), "unreachable"))
    client.alive(1, ONE)
    assert client.sent() == [Item(0, b"a"), Item(0, b"a", 0, 2)]


def test_retry_goes_to_the_same_instance_while_it_is_usable() -> None:
    """That instance has the dedup entry. A suspected one is skipped."""
    client = ready(instances=3)
    client.offer(b"a", b"b", b"c")
    at = {sequence: peer for peer, sequences in sent_by_peer(client).items() for sequence in sequences}
    peers = [peer_of("one", index) for index in range(3)]
    client.forget()
    client.alive(5, *peers)
    assert {sequence: peer for peer, (sequence,) in sent_by_peer(client).items()} == at
    client.forget()
    client.alive(10, *(peer for peer in peers if peer != at[0]))
    again = {sequence: peer for peer, sequences in sent_by_peer(client).items() for sequence in sequences}
    assert again[1] == at[1] and again[2] == at[2] and again[0] != at[0]


def test_instance_that_bounces_a_retry_may_have_crashed_on_the_first_attempt() -> None:
    client = ready(instances=2)
    client.offer(b"a")
    client.alive(5, ONE, peer_of("one", 1))
    first, again = client.of(Send)
    assert first.peer == again.peer
    client.post(Bounced(again.peer, again.batch, "unreachable"))
    client.down("one", 0 if first.peer == ONE else 1)
    assert client.node.jobs[1].deaths.for_message(0) == (Death("one", first.peer),)


def test_message_that_idle_instances_never_answer_is_dead_lettered() -> None:
    """This happens only while no instance on the route has work."""
    client = ready()
    client.offer(b"a")
    client.alive(400, ONE, in_flight=1)
    assert client.delivered() == []
    client.alive(60, ONE)
    [(sequence, failure, status, _)] = client.delivered()
    assert (sequence, status) == (0, Status.DEAD_LETTERED)
    assert isinstance(failure, DeadLetterPayload) and failure.payload == b"a"
    assert isinstance(failure.failure, Failure) and "no answer to 12 attempts" in failure.failure.text
    assert client.ledger() == Ledger(sent=1, dead_lettered=1)


def test_message_gets_all_its_attempts_before_it_is_dead_lettered() -> None:
    client = ready()
    client.offer(b"a")
    client.alive(300, ONE)
    assert client.sent()[-1].attempt == MAX_ATTEMPTS and len(client.sent()) == MAX_ATTEMPTS


def test_suspected_instance_gets_nothing_until_it_responds() -> None:
    """New messages wait, and are sent at its first sign of life."""
    client = ready()
    client.advance(3)
    client.offer(b"a")
    assert client.sent() == []
    client.post(ControlReceived(ONE, Pong(1)))
    assert client.sent_to(ONE) == [Item(0, b"a")]


def test_message_that_may_be_in_transit_is_not_resent() -> None:
    """There is no other instance, and a duplicate would slow the link. It is rechecked every second."""
    client = ready()
    client.offer(b"a")
    client.advance(12)
    assert len(client.steps) < 50
    client.post(ControlReceived(ONE, Pong(latest_ping(client, ONE))))
    client.answer(0)
    client.alive(6, ONE)
    assert client.sent() == [Item(0, b"a")]


def test_message_lost_in_transit_is_resent_once_that_is_known() -> None:
    """The instance responds again and does not hold it."""
    client = ready()
    client.offer(b"a")
    client.advance(12)
    client.alive(3, ONE)
    assert client.sent() == [Item(0, b"a"), Item(0, b"a", 0, 2)]


def test_answer_counts_as_a_sign_of_life() -> None:
    client = ready()
    client.offer(b"a")
    client.advance(3)
    client.offer(b"b")
    assert client.sent() == [Item(0, b"a")]
    client.answer(0)
    assert client.sent() == [Item(0, b"a"), Item(1, b"b")]


def test_instance_that_refuses_the_connection_is_not_used() -> None:
    """Another process has its address, so its messages go elsewhere."""
    client = ready(instances=2)
    client.post(ControlReceived(ONE, Refused("NOT_ME", "this is another")))
    client.offer(b"a", b"b", b"c")
    assert sent_by_peer(client) == {peer_of("one", 1): [0, 1, 2]}
    assert "refused the connection: this is another" in client.node.describe(1, client.now)


def test_client_repeats_its_hello_if_the_server_has_forgotten_it() -> None:
    """The messages follow."""
    client = ready()
    client.post(ControlReceived(ONE, Refused("STRANGER", "")))
    assert [type(word).__name__ for word in client.controls_sent_to(ONE)] == ["Hello"]


# -- loss -------------------------------------------------------------------------------------------------------------


def test_messages_of_a_lost_instance_are_resent_at_once() -> None:
    """The registry's report makes the timeout unnecessary."""
    client = ready(instances=2)
    client.offer(b"a", b"b")
    lost = sent_by_peer(client)[ONE]
    client.forget()
    client.down("one", 0)
    assert sent_by_peer(client) == {peer_of("one", 1): lost} and client.sent()[0].attempt == 2


def test_suspects_go_in_groups_after_one_death_and_alone_after_two() -> None:
    """Harmless messages must not reach a third death."""
    client = ready()
    client.offer(*[b""] * (MAX_SUSPECTS + 2))
    client.down()
    second = client.up("one", 1)
    assert [item.sequence for item in client.sent_to(second)] == list(range(MAX_SUSPECTS))
    client.answer(0, peer=second)
    assert client.sent_to(second)[-1] == Item(MAX_SUSPECTS, b"", 0, 2)
    client.down("one", 1)
    third = client.up("one", 2)
    for sequence in range(1, MAX_SUSPECTS + 1):
        assert [item.sequence for item in client.sent_to(third)] == list(range(1, sequence + 1))
        client.answer(sequence, peer=third)


def test_suspect_that_is_cancelled_while_waiting_is_skipped() -> None:
    """The next one takes its slot."""
    client = ready()
    client.offer(*[b""] * (MAX_SUSPECTS + 2))
    client.down()
    second = client.up("one", 1)
    client.post(Cancelled(1, (MAX_SUSPECTS,)))
    client.answer(0, peer=second)
    assert [item.sequence for item in client.sent_to(second)] == [*range(MAX_SUSPECTS), MAX_SUSPECTS + 1]


def test_instance_that_returns_gets_its_suspect_again() -> None:
    """It only lost its lease, and there is no other instance."""
    client = ready()
    client.offer(b"a")
    for _ in range(2):
        client.down()
        client.up()
    assert [item.attempt for item in client.sent_to(ONE)] == [1, 2, 3]


def test_death_is_undone_if_the_instance_responds_again() -> None:
    """Its messages are sent together, unless another instance also died with them."""
    client = ready(instances=2)
    client.offer(*[b""] * (4 * MAX_SUSPECTS))
    had = sent_by_peer(client)
    client.down("one", 1), client.down()
    client.forget()
    client.up()
    assert set(had[ONE]) < set(sent_by_peer(client)[ONE]) and len(client.sent()) == 3 * MAX_SUSPECTS
    job = client.node.jobs[1]
    assert {sequence for sequence in job.open_messages if job.deaths.for_message(sequence)} == set(
        had[peer_of("one", 1)]
    )


def test_death_at_a_later_stage_is_undone_if_the_instance_responds_again() -> None:
    """The quarantined messages are released."""
    client = two_stages(*(b"%d" % number for number in range(MAX_SUSPECTS + 3)))
    client.down("two")
    client.forget()
    report_lost(client, *range(MAX_SUSPECTS + 3))
    assert len(client.sent()) == MAX_SUSPECTS
    client.up("two")
    assert sorted(item.sequence for item in client.sent()) == list(range(MAX_SUSPECTS + 3))


def test_suspects_are_resent_in_sequence_order() -> None:
    """An ordered sink may be waiting for the first."""
    client = ready()
    client.offer(b"a", b"b")
    client.down()
    client.up("one", 1)
    client.offer(b"c")
    client.down("one", 1)
    last = client.up("one", 2)
    for sequence in range(3):
        client.answer(sequence, peer=last)
    assert [item.sequence for item in client.sent_to(last)] == [0, 1, 2]


@pytest.mark.parametrize(("is_there", "sent"), [(False, [0, 2, 2, 1]), (True, [0, 2, 1, 2])])
def test_unanswered_suspect_makes_way_for_an_earlier_one(
    is_there: bool, sent: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ordered sink may be holding it until the earlier one arrives."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = ready(instances=3)
    client.offer(b"a", b"b", b"c")
    here, second, third = (next(link for link, held in sent_by_peer(client).items() if n in held) for n in range(3))
    indices = {peer_of("one", index): index for index in range(3)}
    client.down("one", indices[third]), client.down("one", indices[second])
    client.answer(0, peer=here)
    assert [item.sequence for item in client.sent_to(here)] == [0, 2]
    client.alive(4.5, here)
    client.post(*[ControlReceived(here, Has(7, 1, (2,)))] * is_there)
    client.alive(5.5, here)
    assert [item.sequence for item in client.sent_to(here)] == sent


def test_suspects_use_every_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    """So the others do not wait for the slowest one."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.down()
    client.forget()
    client.up("one", 1), client.up("one", 2)
    assert sorted(map(len, sent_by_peer(client).values())) == [1, 1]


def test_message_that_kills_three_instances_is_dead_lettered_and_others_are_delivered() -> None:
    """Deaths are counted per message."""
    client = ready()
    client.offer(b"b", b"poison", b"c")
    client.down()
    deaths, index = 1, 0
    while client.node.jobs[1].open_messages:
        index += 1
        here = client.up("one", index)
        while has := [item for item in client.sent_to(here) if item.sequence in client.node.jobs[1].open_messages]:
            if any(item.payload == b"poison" for item in has):
                if deaths >= ISOLATE_AT_DEATHS:
                    client.post(ControlReceived(here, Has(7, 1, (1,), alone=True)))
                client.down("one", index)
                deaths += 1
                break
            client.answer(has[0].sequence, peer=here)
    assert deaths == MAX_DEATHS
    first, (_, failure, status, _), last = sorted(client.delivered())
    assert (first, status, last) == (Item(0, b"r0"), Status.DEAD_LETTERED, Item(2, b"r2"))
    assert (
        isinstance(failure, DeadLetterPayload) and failure.payload == b"poison" and isinstance(failure.failure, Failure)
    )
    assert failure.failure.text.startswith("3 instances of one died while they had this")
    assert client.ledger() == Ledger(sent=3, dead_lettered=1, in_flight=2)


def test_suspect_can_be_resent_to_the_silent_instance_that_holds_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not wait for the slot that it occupies itself."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = ready()
    client.offer(b"a", b"b")
    client.down()
    here, other = client.up("one", 1), client.up("one", 2)
    client.alive(12, other)
    client.alive(1, here, other)
    assert [(item.sequence, item.attempt) for item in client.sent_to(here)] == [(0, 2), (0, 3)]


def test_resent_message_lists_the_instances_that_died_with_it() -> None:
    """These include workers reported by a leader, and an instance that it was moved from."""
    client = ready()
    client.offer(b"a", b"b")
    worker = peer_of("one", 7)
    client.post(ControlReceived(peer_of("one"), LostMessages(7, 1, "one", worker, (0,), True, kept=True)))
    assert client.node.jobs[1].counts.retries == 0, "the leader reassigns the message"
    client.down()
    here = client.up("one", 1)
    client.answer(0, peer=here)
    batches = [effect.batch for effect in client.of(Send) if effect.peer == here]
    assert [batch.deaths for batch in batches] == [
        (Death("one", worker), Death("one", peer_of("one"))),
        (Death("one", peer_of("one")),),
    ]


def test_batch_of_several_messages_lists_no_deaths() -> None:
    """They would count against all of the messages."""
    client = Client()
    client.up("one"), client.up("two")
    client.open(["one.f", "two.g"])
    client.offer(b"a", b"b")
    client.post(ControlReceived(TWO, LostMessages(7, 1, "two", peer_of("two", 7), (0,), True, kept=True)))
    client.forget()
    client.down("one", silent=False)
    client.up("one", 1)
    [send] = client.of(Send)
    assert (list(send.batch.sequences), send.batch.deaths) == ([0, 1], ())


def test_instances_that_lose_their_leases_together_do_not_count_as_deaths() -> None:
    """They were still responding, so their messages are not suspects."""
    client = ready()
    client.offer(b"a")
    for index in range(2 * MAX_DEATHS):
        client.up("one", index + 1)
        client.down("one", index, silent=False)
    assert client.ledger() == Ledger(sent=1, in_flight=1) and not client.node.jobs[1].queue.suspects


def test_drained_instance_does_not_count_as_a_death() -> None:
    """Its messages are resent together."""
    client = ready()
    client.offer(b"a", b"b")
    client.up("one", 0, draining=True)
    for index in range(5):
        client.down("one", index)
        client.up("one", index + 1)
        client.post(InstanceUp(instance_of("one", index + 1, draining=True)))
    assert client.delivered() == []
    assert [item.sequence for item in client.sent_to(peer_of("one", 3))] == [0, 1]


def test_messages_lost_at_a_later_stage_are_resent_at_once() -> None:
    """The open ones go to the same first-stage instance, which has their results cached."""
    client = two_stages(b"a", b"b", b"c")
    before = sent_by_peer(client)
    client.answer(1, peer=TWO)
    client.forget()
    client.down("two")
    assert client.sent() == []
    report_lost(client, 0, 1)
    [(peer, sequences)] = sent_by_peer(client).items()
    assert sequences == [0] and 0 in before[peer]


def test_messages_forwarded_by_a_drained_first_stage_are_not_resent() -> None:
    """They are at the next stage, and none gets an unknown outcome."""
    client = two_stages(b"a", b"b", at_most_once=True)
    for index in (0, 1):
        client.post(InstanceUp(instance_of("one", index, draining=True)))
        client.down("one", index)
    client.up("one", 2)
    assert client.delivered() == [] and len(client.node.jobs[1].open_messages) == 2
    client.answer(0, 1, peer=TWO)
    assert client.ledger().failed == 0 and len(client.delivered()) == 2


def test_timeout_resends_what_a_drained_first_stage_did_not_forward() -> None:
    """Nothing can still be in transit from an instance that is gone."""
    client = two_stages(b"a")
    for index in (0, 1):
        client.post(InstanceUp(instance_of("one", index, draining=True)))
        client.down("one", index, silent=False)
    client.forget()
    client.alive(6, client.up("one", 2), TWO)
    assert [item.sequence for item in client.sent()] == [0]


def test_messages_of_a_former_leader_are_resent_when_it_leaves() -> None:
    """Its record says worker by then."""
    client = Client()
    client.post(InstanceUp(instance_of("one", role="alone")), ControlReceived(ONE, Welcome(1)), InstancesListed("one"))
    client.open()
    client.offer(b"a")
    client.post(InstanceUp(instance_of("one", role="worker")))
    client.down("one")
    client.forget()
    client.up("one", 1)
    assert [item.sequence for item in client.sent()] == [0]


def test_messages_are_resent_when_a_later_stages_silent_leader_is_replaced() -> None:
    """Earlier stages may still reach it. Other jobs are unaffected."""
    client = Client()
    client.up("one")
    client.post(InstanceUp(instance_of("two", role="leader", term=3)), InstancesListed("two"))
    client.open("one.f")
    client.open(["one.f", "two.g"], number=2)
    client.offer(b"a")
    client.offer(b"b", number=2)
    client.alive(3, ONE)
    client.forget()
    client.post(InstanceUp(instance_of("two", 1, role="leader", term=5)))
    assert client.sent_to(ONE) == [Item(0, b"b", 0, 2)]


@pytest.mark.parametrize("why", ["no answer", "another leads"])
def test_message_moved_from_a_silent_instance_counts_its_death(why: str) -> None:
    """It counts once the instance is known to be dead."""
    client = Client()
    client.up("one")
    if why == "another leads":
        client.post(InstanceUp(instance_of("one", role="alone", term=3)))
    client.open("one.f")
    client.offer(b"a")
    client.alive(2)
    client.up("one", 1)
    if why == "another leads":
        client.post(InstanceUp(instance_of("one", 1, role="leader", term=5)))
    else:
        client.alive(6, peer_of("one", 1))
    assert client.sent_to(peer_of("one", 1)) == [Item(0, b"a", 0, 2)]
    client.down("one")
    assert client.node.jobs[1].deaths.for_message(0) == (Death("one", ONE),)


def test_message_that_an_instance_rejected_does_not_count_its_death() -> None:
    """This holds even if the instance received it twice."""
    client = Client()
    client.up("one")
    client.open("one.f")
    client.offer(b"a")
    client.alive(6, ONE)
    assert client.sent_to(ONE) == [Item(0, b"a", 0, 1), Item(0, b"a", 0, 2)]
    client.up("one", 1)
    client.answer(0, statuses=[Status.AWAY], payloads=[b""])
    client.down("one")
    assert client.sent_to(peer_of("one", 1)) == [Item(0, b"a", 0, 2)]
    assert client.node.jobs[1].deaths.for_message(0) == ()


def test_messages_of_a_lost_leader_are_resent_and_are_not_suspects() -> None:
    """The leader ran none of them."""
    client = two_stages(*[b"x"] * 40)
    client.forget()
    report_lost(client, *range(40), suspect=False)
    assert len(client.sent()) == 40 and not client.node.jobs[1].deaths


def test_later_stage_suspects_go_in_groups_and_then_alone() -> None:
    """New messages wait for a moment while an isolated suspect runs."""
    client = two_stages(*[b"x"] * 40)
    client.forget()
    report_lost(client, *range(40))
    assert [item.sequence for item in client.sent()] == list(range(16))
    client.forget()
    report_lost(client, *range(16), 20, instance=1)
    assert [item.sequence for item in client.sent()] == [0]
    assert len(client.node.jobs[1].deaths.for_message(20)) == 1, "the message was waiting in the client"
    client.offer(b"new")
    assert [item.sequence for item in client.sent()] == [0], "a new message might crash the suspect's instance"
    client.alive(1, ONE, peer_of("one", 1))
    assert [item.sequence for item in client.sent()] == [0, 40]


def test_message_lost_at_a_later_stage_goes_to_the_instance_that_cached_its_result() -> None:
    """Other instances would run it again."""
    client = two_stages(*[b"x"] * 4)
    two = peer_of("one", 1)
    had = sent_by_peer(client)
    client.answer(*had[ONE])
    client.forget()
    report_lost(client, had[two][0])
    assert sent_by_peer(client) == {two: had[two][:1]}
    client.answer(*had[two])
    assert not any(link.outstanding for link in client.node.instances())


def test_message_cancelled_while_waiting_is_not_sent() -> None:
    client = two_stages(b"a")
    client.answer(0, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.forget()
    client.post(Cancelled(1, (0,)))
    client.alive(2, ONE, TWO)
    assert client.of(Send) == []


def test_who_has_queries_are_split_into_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A frame has a size limit, and a job does not."""
    monkeypatch.setattr("palm.core.client.resending.MAX_REPORTED", 2)
    client = ready()
    client.offer(*[b"x"] * 5)
    client.alive(4, ONE)
    assert [word.sequences for word in client.controls_sent_to(ONE) if isinstance(word, WhoHas)] == [
        (0, 1),
        (2, 3),
        (4,),
    ]


def test_waiting_message_that_is_reported_lost_is_sent_once() -> None:
    """A later stage rejected one part, and the dead instance held another."""
    client = two_stages(b"a")
    client.answer(0, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.forget()
    report_lost(client, 0)
    client.alive(2, ONE, TWO)
    assert [item.sequence for item in client.sent()] == [0]


def test_message_waiting_for_room_that_is_reported_lost_is_sent_once() -> None:
    """It was waiting as a first-stage suspect or behind large payloads."""
    client = two_stages(*[b""] * (2 * MAX_SUSPECTS + 4))
    client.down("one", 0), client.down("one", 1)
    here = client.up("one", 2)
    client.forget()
    report_lost(client, 2 * MAX_SUSPECTS + 3)
    assert [item.sequence for item in client.sent()] == [2 * MAX_SUSPECTS + 3]
    client.answer(*range(MAX_SUSPECTS), peer=here)
    client.answer(*range(MAX_SUSPECTS, 2 * MAX_SUSPECTS), peer=here)
    assert [item.sequence for item in client.sent()] == [
        2 * MAX_SUSPECTS + 3,
        *range(MAX_SUSPECTS, 2 * MAX_SUSPECTS + 3),
    ]

    client = two_stages(*[bytes(3 << 20)] * 2, window_bytes=64 << 20)
    [waits] = sent_by_peer(client)[peer_of("one", 1)]
    client.down("one", 1, silent=False)
    client.forget()
    report_lost(client, waits)
    client.alive(1, ONE, TWO)
    assert [item.sequence for item in client.sent()] == [waits]
    client.answer(0, 1)
    assert not any(link.outstanding for link in client.node.instances())


def test_loss_report_for_a_server_that_is_not_a_later_stage_is_ignored() -> None:
    client = two_stages(b"a")
    client.forget()
    client.post(*(ControlReceived(ONE, LostMessages(7, 1, server, TWO, (0,), False)) for server in ("one", "three")))
    client.post(*(ControlReceived(ONE, LostMessages(*job, "two", TWO, (0,), False)) for job in ((6, 1), (7, 2))))
    assert client.sent() == [], "reports for another job or client incarnation are ignored too"


def test_loss_report_from_a_silent_instance_counts_as_a_sign_of_life() -> None:
    """Messages that were waiting for it are sent at once."""
    client = ready()
    client.advance(4)
    client.offer(b"a")
    assert client.sent() == []
    client.post(ControlReceived(ONE, LostMessages(7, 9, "two", TWO, (0,), False)))
    assert client.sent_to(ONE) == [Item(0, b"a")]


def test_requests_to_a_silent_primary_are_resent_to_the_next_one() -> None:
    """The store deduplicates writes."""
    client = Client()
    for index in range(2):
        client.forget()
        keeper = instance_of("one", index, role="keeper", term=5 + index)
        client.post(InstanceUp(keeper), ControlReceived(keeper.peer, Welcome(1)), InstancesListed("one"))
        if not index:
            client.open("one._store")
            client.offer(b"set")
        assert [item.payload for item in client.sent_to(keeper.peer)] == [b"set"]
        client.advance(2)
        client.forget()
        client.post(
            InstanceUp(replace(keeper, leader_unreachable_by_client="x")), ControlReceived(keeper.peer, Welcome(1))
        )
        assert client.sent() == [], "the primary has not changed"
        client.advance(2)


def test_death_reported_several_times_counts_once() -> None:
    """Two first-stage instances had the message, and one report is duplicated."""
    client = two_stages(b"a")
    for _ in range(MAX_DEATHS):
        report_lost(client, 0)
    assert client.delivered() == [] and len(client.node.jobs[1].deaths.by_message[0]["two"]) == 1


def test_message_that_kills_three_later_stage_instances_is_dead_lettered_with_their_names() -> None:
    """No other message is, although some were present at two of the deaths."""
    client = two_stages(*[b"x"] * 40)
    client.forget()
    report_lost(client, *range(40))
    for instance in (1, 2):
        under_way = [item.sequence for item in client.sent() if item.sequence in client.node.jobs[1].open_messages]
        client.forget()
        while 7 not in under_way:
            client.answer(*under_way, peer=TWO)
            under_way = [item.sequence for item in client.sent()]
            client.forget()
        if instance == ISOLATE_AT_DEATHS:
            client.post(ControlReceived(client.up("two", instance), Has(7, 1, (7,), alone=True)))
        report_lost(client, *under_way, instance=instance)
    for _ in range(40):
        client.answer(*[item.sequence for item in client.sent()], peer=TWO)
    ends = {item.sequence: item for item in client.delivered()}
    assert [sequence for sequence, item in ends.items() if item.status] == [7] and not client.node.jobs[1].open_messages
    buried = ends[7].payload
    assert isinstance(buried, DeadLetterPayload) and isinstance(buried.failure, Failure)
    assert all(peer_of("two", each) in buried.failure.text for each in range(3))
    assert (buried.failure.server, buried.failure.function) == ("two", "g")


def test_bounced_message_goes_to_another_instance_at_once() -> None:
    """It counts neither as a death nor as an attempt."""
    client = ready(instances=2)
    client.offer(b"a")
    [send] = client.of(Send)
    client.forget()
    client.post(Bounced(send.peer, send.batch, "unreachable"))
    [again] = client.of(Send)
    assert again.peer != send.peer and client.sent() == [Item(0, b"a")]
    for peer in (send.peer, again.peer):
        client.down("one", [ONE, peer_of("one", 1)].index(peer))
    client.up("one", 2)
    assert client.of(Send)[-1].batch.deaths == (Death("one", again.peer),)


def test_message_bounced_by_the_only_instance_waits_for_it() -> None:
    """The instance is suspected until it responds, which prevents a busy loop."""
    client = ready()
    client.offer(b"a")
    [send] = client.of(Send)
    client.forget()
    client.post(Bounced(ONE, send.batch, "full"))
    assert client.sent() == []
    client.post(ControlReceived(ONE, Pong(1)))
    assert client.sent() == [Item(0, b"a")]
