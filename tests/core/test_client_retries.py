"""What a client sends again: after a time without an answer, and when an instance is lost."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.client.resending import MAX_ATTEMPTS
from palm.core.delivery.lost_messages import MAX_DEATHS
from palm.core.delivery.quarantine import MAX_SUSPECTS
from palm.core.effect import Send
from palm.core.event import Bounced, Cancelled, ControlReceived, InstanceUp, Listed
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
from palm.observe.ledger import Ledger
from palm.testing.harness import Item
from tests.core.cast import BEGIN, JOB, Client, batch_of, instance_of, latest_ping, peer_of
from tests.core.client_jobs import ONE, TWO, S, ready, report_lost, sent_by_peer, two_stages

# -- retries ----------------------------------------------------------------------------------------------------------


def test_without_an_answer_a_message_is_sent_again_after_5_10_and_20_seconds() -> None:
    """Same id and payload, next attempt; not a moment early."""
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


def test_what_an_instance_says_it_has_is_not_sent_again() -> None:
    """It only waits there. The other one is lost, and sent again as early as where nobody is asked; and so is the first
    one where no instance has it any more."""
    client = ready()
    client.offer(b"waits", b"lost")
    for _ in range(160):
        asked = len(client.told(ONE))
        client.alive(0.5, ONE)
        if any(isinstance(said, WhoHas) for said in client.told(ONE)[asked:]):
            client.post(ControlReceived(ONE, Has(7, 1, (0,))))
    assert [item.sequence for item in client.sent()] == [0, 1, 1, 1, 1, 1, 1]
    times = [(step.now - BEGIN) / S for step in client.steps for one in step.effects if isinstance(one, Send)]
    assert times == [0, 5, 15, 35, 55, 75]
    client.forget()
    client.alive(20, ONE)
    assert {item.sequence for item in client.sent()} == {0, 1}
    client.answer(0)
    assert client.node.instances()[0].outstanding == 1


def test_word_of_the_same_message_in_the_clients_life_before_changes_nothing() -> None:
    """Neither that an instance has it, nor that it could not leave."""
    client = ready()
    client.offer(b"a")
    client.alive(4, ONE)
    client.post(ControlReceived(ONE, Has(6, 1, (0,))), ControlReceived(ONE, Has(7, 9, (0,))))
    header = client.node.jobs[1].header
    for job in (JOB._replace(incarnation=6), JOB._replace(number=9)):
        client.post(Bounced(ONE, batch_of(0, header=replace(header, job=job)), "unreachable"))
    client.alive(1, ONE)
    assert client.sent() == [Item(0, b"a"), Item(0, b"a", 0, 2)]


def test_a_retry_goes_to_the_same_instance_while_that_is_usable() -> None:
    """That is where the memory of it is; a suspected one is passed by."""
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


def test_an_instance_whose_second_copy_came_back_may_have_died_with_the_first() -> None:
    """Another one runs it now."""
    client = ready(instances=2)
    client.offer(b"a")
    client.alive(5, ONE, peer_of("one", 1))
    first, again = client.of(Send)
    assert first.peer == again.peer
    client.post(Bounced(again.peer, again.batch, "unreachable"))
    client.down("one", 0 if first.peer == ONE else 1)
    assert client.node.jobs[1].deaths.of(0) == (Death("one", first.peer),)


def test_a_message_that_idle_instances_never_answer_is_dead_lettered() -> None:
    """After so many attempts, and only while nobody on its route works."""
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


def test_dead_letters_take_all_their_attempts() -> None:
    """Not one fewer."""
    client = ready()
    client.offer(b"a")
    client.alive(300, ONE)
    assert client.sent()[-1].attempt == MAX_ATTEMPTS and len(client.sent()) == MAX_ATTEMPTS


def test_nothing_is_sent_to_a_suspect_until_it_is_heard() -> None:
    """What is offered meanwhile waits, and goes with the first sign of life."""
    client = ready()
    client.advance(3)
    client.offer(b"a")
    assert client.sent() == []
    client.post(ControlReceived(ONE, Pong(1)))
    assert client.sent_to(ONE) == [Item(0, b"a")]


def test_what_may_still_be_on_its_way_is_not_sent_again() -> None:
    """Nobody else is there, and a copy would only make a slow link slower. It is looked after once a second."""
    client = ready()
    client.offer(b"a")
    client.advance(12)
    assert len(client.steps) < 50
    client.post(ControlReceived(ONE, Pong(latest_ping(client, ONE))))
    client.answer(0)
    client.alive(6, ONE)
    assert client.sent() == [Item(0, b"a")]


def test_what_was_lost_on_its_way_is_sent_again_once_that_is_known() -> None:
    """The instance is heard again, and has nothing of it."""
    client = ready()
    client.offer(b"a")
    client.advance(12)
    client.alive(3, ONE)
    assert client.sent() == [Item(0, b"a"), Item(0, b"a", 0, 2)]


def test_an_answer_is_a_sign_of_life_too() -> None:
    client = ready()
    client.offer(b"a")
    client.advance(3)
    client.offer(b"b")
    assert client.sent() == [Item(0, b"a")]
    client.answer(0)
    assert client.sent() == [Item(0, b"a"), Item(1, b"b")]


def test_a_refusing_instance_is_not_used() -> None:
    """Another life holds its address: its messages go elsewhere."""
    client = ready(instances=2)
    client.post(ControlReceived(ONE, Refused("NOT_ME", "this is another")))
    client.offer(b"a", b"b", b"c")
    assert sent_by_peer(client) == {peer_of("one", 1): [0, 1, 2]}
    assert "refused the connection: this is another" in client.node.describe(1, client.now)


def test_a_stranger_to_a_server_greets_it_again() -> None:
    """The server forgot us: Hello, and the messages follow."""
    client = ready()
    client.post(ControlReceived(ONE, Refused("STRANGER", "")))
    assert [type(word).__name__ for word in client.told(ONE)] == ["Hello"]


# -- loss -------------------------------------------------------------------------------------------------------------


def test_what_a_lost_instance_held_is_sent_to_another_at_once() -> None:
    """Not after the retry time: the registry says that it is gone."""
    client = ready(instances=2)
    client.offer(b"a", b"b")
    lost = sent_by_peer(client)[ONE]
    client.forget()
    client.down("one", 0)
    assert sent_by_peer(client) == {peer_of("one", 1): lost} and client.sent()[0].attempt == 2


def test_after_a_death_a_few_of_its_messages_go_together_and_after_two_each_alone() -> None:
    """One of them has killed both: the others must not die with a third."""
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


def test_a_suspect_that_ends_while_it_waits_is_passed_over() -> None:
    """Its caller gave it up. The next one takes its place."""
    client = ready()
    client.offer(*[b""] * (MAX_SUSPECTS + 2))
    client.down()
    second = client.up("one", 1)
    client.post(Cancelled(1, (MAX_SUSPECTS,)))
    client.answer(0, peer=second)
    assert [item.sequence for item in client.sent_to(second)] == [*range(MAX_SUSPECTS), MAX_SUSPECTS + 1]


def test_who_comes_back_gets_the_suspect_that_it_had() -> None:
    """It had lost its lease, not its life, and there is nobody else."""
    client = ready()
    client.offer(b"a")
    for _ in range(2):
        client.down()
        client.up()
    assert [item.attempt for item in client.sent_to(ONE)] == [1, 2, 3]


def test_who_is_heard_again_did_not_die_with_anything() -> None:
    """All that it had goes together. What another one died with stays under suspicion."""
    client = ready(instances=2)
    client.offer(*[b""] * (4 * MAX_SUSPECTS))
    had = sent_by_peer(client)
    client.down("one", 1), client.down()
    client.forget()
    client.up()
    assert set(had[ONE]) < set(sent_by_peer(client)[ONE]) and len(client.sent()) == 3 * MAX_SUSPECTS
    job = client.node.jobs[1]
    assert {sequence for sequence in job.open_messages if job.deaths.of(sequence)} == set(had[peer_of("one", 1)])


def test_an_instance_of_a_later_stage_that_is_heard_again_did_not_die_either() -> None:
    """What waited for its turn in quarantine goes on."""
    client = two_stages(*(b"%d" % number for number in range(MAX_SUSPECTS + 3)))
    client.down("two")
    client.forget()
    report_lost(client, *range(MAX_SUSPECTS + 3))
    assert len(client.sent()) == MAX_SUSPECTS
    client.up("two")
    assert sorted(item.sequence for item in client.sent()) == list(range(MAX_SUSPECTS + 3))


def test_suspects_go_in_the_order_sent() -> None:
    """Whoever was lost with them, and at whatever attempt: a sink may wait for the first."""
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
def test_a_suspect_without_an_answer_lets_one_before_it_pass(
    is_there: bool, sent: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may wait for that one, in a sink that takes messages in order. Its instance may say that it has it."""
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
    """One at each, so that the rest does not wait for the slowest."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = ready()
    client.offer(b"a", b"b", b"c")
    client.down()
    client.forget()
    client.up("one", 1), client.up("one", 2)
    assert sorted(map(len, sent_by_peer(client).values())) == [1, 1]


def test_a_message_that_kills_three_instances_is_dead_lettered_and_the_others_flow() -> None:
    """Poison: the deaths are counted by message, and only the killer has them all."""
    client = ready()
    client.offer(b"b", b"poison", b"c")
    client.down()
    deaths, index = 1, 0
    while client.node.jobs[1].open_messages:
        index += 1
        here = client.up("one", index)
        while has := [item for item in client.sent_to(here) if item.sequence in client.node.jobs[1].open_messages]:
            if any(item.payload == b"poison" for item in has):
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


def test_a_suspect_goes_again_to_who_has_it_and_was_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """An instance has so many suspects at a time, and this is one of them: it does not wait for itself to end."""
    monkeypatch.setattr("palm.core.delivery.quarantine.MAX_SUSPECTS", 1)
    client = ready()
    client.offer(b"a", b"b")
    client.down()
    here, other = client.up("one", 1), client.up("one", 2)
    client.alive(12, other)
    client.alive(1, here, other)
    assert [(item.sequence, item.attempt) for item in client.sent_to(here)] == [(0, 2), (0, 3)]


def test_a_message_says_with_whom_it_was_that_died() -> None:
    """Also with a worker, of which its leader has told; and with the one that it was with before it went elsewhere."""
    client = ready()
    client.offer(b"a", b"b")
    worker = peer_of("one", 7)
    client.post(ControlReceived(peer_of("one"), LostMessages(7, 1, "one", worker, (0,), True, kept=True)))
    assert client.node.jobs[1].counts.retries == 0, "its leader goes on with it"
    client.down()
    here = client.up("one", 1)
    client.answer(0, peer=here)
    batches = [effect.batch for effect in client.of(Send) if effect.peer == here]
    assert [batch.deaths for batch in batches] == [
        (Death("one", worker), Death("one", peer_of("one"))),
        (Death("one", peer_of("one")),),
    ]


def test_a_message_that_travels_with_others_names_nobody_who_died() -> None:
    """That would count against the others, too."""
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


def test_instances_that_lose_their_leases_together_are_no_deaths() -> None:
    """The registry forgot them all, and they were heard of a moment ago: a message that is sent from one to the next
    kills nobody, so it is no poison."""
    client = ready()
    client.offer(b"a")
    for index in range(2 * MAX_DEATHS):
        client.up("one", index + 1)
        client.down("one", index, silent=False)
    assert client.ledger() == Ledger(sent=1, in_flight=1) and not client.node.jobs[1].queue.suspects


def test_who_leaves_cleanly_is_no_death() -> None:
    """A drained instance that deregisters takes nothing with it; its messages go on together."""
    client = ready()
    client.offer(b"a", b"b")
    client.up("one", 0, draining=True)
    for index in range(5):
        client.down("one", index)
        client.up("one", index + 1)
        client.post(InstanceUp(instance_of("one", index + 1, draining=True)))
    assert client.delivered() == []
    assert [item.sequence for item in client.sent_to(peer_of("one", 3))] == [0, 1]


def test_what_was_with_a_lost_later_stage_is_asked_for_again_at_once() -> None:
    """Of the same instance of the first stage, which answers from memory; what has ended is not."""
    client = two_stages(b"a", b"b", b"c")
    before = sent_by_peer(client)
    client.answer(1, peer=TWO)
    client.forget()
    client.down("two")
    assert client.sent() == []
    report_lost(client, 0, 1)
    [(peer, sequences)] = sent_by_peer(client).items()
    assert sequences == [0] and 0 in before[peer]


def test_what_a_drained_first_stage_has_handed_on_is_not_asked_for_again() -> None:
    """It is with the next stage; where it is not after all, the retry time finds out. Nothing has an unknown fate."""
    client = two_stages(b"a", b"b", at_most_once=True)
    for index in (0, 1):
        client.post(InstanceUp(instance_of("one", index, draining=True)))
        client.down("one", index)
    client.up("one", 2)
    assert client.delivered() == [] and len(client.node.jobs[1].open_messages) == 2
    client.answer(0, 1, peer=TWO)
    assert client.ledger().failed == 0 and len(client.delivered()) == 2


def test_the_retry_time_finds_what_a_drained_first_stage_did_not_hand_on() -> None:
    """Nothing that is still on its way can come from an instance that is gone."""
    client = two_stages(b"a")
    for index in (0, 1):
        client.post(InstanceUp(instance_of("one", index, draining=True)))
        client.down("one", index, silent=False)
    client.forget()
    client.alive(6, client.up("one", 2), TWO)
    assert [item.sequence for item in client.sent()] == [0]


def test_what_a_former_leader_had_is_sent_again_when_it_is_gone() -> None:
    """Its record says worker by then, and workers have nothing of a client's."""
    client = Client()
    client.post(InstanceUp(replace(instance_of("one"), role="alone")), ControlReceived(ONE, Welcome(1)), Listed("one"))
    client.open()
    client.offer(b"a")
    client.post(InstanceUp(replace(instance_of("one"), role="worker")))
    client.down("one")
    client.forget()
    client.up("one", 1)
    assert [item.sequence for item in client.sent()] == [0]


def test_who_follows_a_silent_leader_is_given_what_may_be_with_that_one() -> None:
    """It is a later stage's, and those before it may hear it still; other jobs go on as they are."""
    client = Client()
    client.up("one")
    client.post(InstanceUp(replace(instance_of("two"), role="leader", term=3)), Listed("two"))
    client.open("one.f")
    client.open(["one.f", "two.g"], number=2)
    client.offer(b"a")
    client.offer(b"b", number=2)
    client.alive(3, ONE)
    client.forget()
    client.post(InstanceUp(replace(instance_of("two", 1), role="leader", term=5)))
    assert client.sent_to(ONE) == [Item(0, b"b", 0, 2)]


@pytest.mark.parametrize("why", ["no answer", "another leads"])
def test_what_went_elsewhere_from_a_silent_instance_may_have_killed_it(why: str) -> None:
    """It counts once that is known to be dead."""
    client = Client()
    client.up("one")
    if why == "another leads":
        client.post(InstanceUp(replace(instance_of("one"), role="alone", term=3)))
    client.open("one.f")
    client.offer(b"a")
    client.alive(2)
    client.up("one", 1)
    if why == "another leads":
        client.post(InstanceUp(replace(instance_of("one", 1), role="leader", term=5)))
    else:
        client.alive(6, peer_of("one", 1))
    assert client.sent_to(peer_of("one", 1)) == [Item(0, b"a", 0, 2)]
    client.down("one")
    assert client.node.jobs[1].deaths.of(0) == (Death("one", ONE),)


def test_what_an_instance_has_refused_did_not_kill_it() -> None:
    """Also where it had lost the message before, and got it again."""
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
    assert client.node.jobs[1].deaths.of(0) == ()


def test_what_a_lost_leader_had_is_asked_for_again_and_not_suspected() -> None:
    """It ran nothing itself: all together, and no death is counted."""
    client = two_stages(*[b"x"] * 40)
    client.forget()
    report_lost(client, *range(40), suspect=False)
    assert len(client.sent()) == 40 and not client.node.jobs[1].deaths


def test_suspects_of_a_later_stage_go_few_at_a_time_and_then_alone() -> None:
    """Sixteen with one death, each with two for itself; others are sent meanwhile as ever."""
    client = two_stages(*[b"x"] * 40)
    client.forget()
    report_lost(client, *range(40))
    assert [item.sequence for item in client.sent()] == list(range(16))
    client.forget()
    report_lost(client, *range(16), 20, instance=1)
    assert [item.sequence for item in client.sent()] == [0]
    assert len(client.node.jobs[1].deaths.of(20)) == 1, "it waited here"
    client.offer(b"new")
    assert [item.sequence for item in client.sent()] == [0], "a new message might crash the suspect's instance"
    client.alive(1, ONE, peer_of("one", 1))
    assert [item.sequence for item in client.sent()] == [0, 40]


def test_what_was_with_a_lost_later_stage_goes_to_who_has_its_answer() -> None:
    """The others would run it again, idle as they are."""
    client = two_stages(*[b"x"] * 4)
    two = peer_of("one", 1)
    had = sent_by_peer(client)
    client.answer(*had[ONE])
    client.forget()
    report_lost(client, had[two][0])
    assert sent_by_peer(client) == {two: had[two][:1]}
    client.answer(*had[two])
    assert not any(link.outstanding for link in client.node.instances())


def test_what_is_given_up_while_it_waits_is_not_sent() -> None:
    """Nor is anything in its place."""
    client = two_stages(b"a")
    client.answer(0, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.forget()
    client.post(Cancelled(1, (0,)))
    client.alive(2, ONE, TWO)
    assert client.of(Send) == []


def test_instances_are_asked_for_some_messages_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A frame has its limit, and a job may have any number of them."""
    monkeypatch.setattr("palm.core.client.resending.MAX_REPORTED", 2)
    client = ready()
    client.offer(*[b"x"] * 5)
    client.alive(4, ONE)
    assert [word.sequences for word in client.told(ONE) if isinstance(word, WhoHas)] == [(0, 1), (2, 3), (4,)]


def test_what_waits_when_its_loss_is_heard_of_is_sent_once() -> None:
    """A later stage had refused it, and another part of it was with the instance that died."""
    client = two_stages(b"a")
    client.answer(0, statuses=[Status.BUSY], payloads=[b"two.g"])
    client.forget()
    report_lost(client, 0)
    client.alive(2, ONE, TWO)
    assert [item.sequence for item in client.sent()] == [0]


def test_what_waits_for_room_when_its_loss_is_heard_of_is_sent_once() -> None:
    """As a suspect of the first stage, or behind large payloads: quarantine lets it go at once."""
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


def test_a_loss_at_no_later_stage_of_the_job_changes_nothing() -> None:
    """Whoever reports it."""
    client = two_stages(b"a")
    client.forget()
    client.post(*(ControlReceived(ONE, LostMessages(7, 1, server, TWO, (0,), False)) for server in ("one", "three")))
    client.post(*(ControlReceived(ONE, LostMessages(*job, "two", TWO, (0,), False)) for job in ((6, 1), (7, 2))))
    assert client.sent() == [], "nor a loss of another job, or of the client's life before"


def test_who_breaks_its_silence_with_a_loss_gets_what_waited_for_it() -> None:
    """At once, as after any other word."""
    client = ready()
    client.advance(4)
    client.offer(b"a")
    assert client.sent() == []
    client.post(ControlReceived(ONE, LostMessages(7, 9, "two", TWO, (0,), False)))
    assert client.sent_to(ONE) == [Item(0, b"a")]


def test_what_a_silent_primary_was_asked_is_asked_of_the_next_one() -> None:
    """A store answers again what it has done."""
    client = Client()
    for index in range(2):
        client.forget()
        keeper = replace(instance_of("one", index), role="keeper", term=5 + index)
        client.post(InstanceUp(keeper), ControlReceived(keeper.peer, Welcome(1)), Listed("one"))
        if not index:
            client.open("one._store")
            client.offer(b"set")
        assert [item.payload for item in client.sent_to(keeper.peer)] == [b"set"]
        client.advance(2)
        client.forget()
        client.post(
            InstanceUp(replace(keeper, leader_unreachable_by_client="x")), ControlReceived(keeper.peer, Welcome(1))
        )
        assert client.sent() == [], "this is no other one"
        client.advance(2)


def test_one_death_is_counted_once_however_many_say_so() -> None:
    """Two instances of the first stage had the message, and one word came twice."""
    client = two_stages(b"a")
    for _ in range(MAX_DEATHS):
        report_lost(client, 0)
    assert client.delivered() == [] and len(client.node.jobs[1].deaths.by_message[0]["two"]) == 1


def test_a_message_that_kills_three_instances_of_a_later_stage_is_dead_lettered_with_their_names() -> None:
    """And no other, though all were there the first time and some the second."""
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
        report_lost(client, *under_way, instance=instance)
    for _ in range(40):
        client.answer(*[item.sequence for item in client.sent()], peer=TWO)
    ends = {item.sequence: item for item in client.delivered()}
    assert [sequence for sequence, item in ends.items() if item.status] == [7] and not client.node.jobs[1].open_messages
    buried = ends[7].payload
    assert isinstance(buried, DeadLetterPayload) and isinstance(buried.failure, Failure)
    assert all(peer_of("two", each) in buried.failure.text for each in range(3))
    assert (buried.failure.server, buried.failure.function) == ("two", "g")


def test_what_bounces_goes_elsewhere_at_once() -> None:
    """It certainly did not arrive, and it is no death and no attempt."""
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


def test_what_bounces_off_the_only_instance_waits_for_it() -> None:
    """No hot loop: it is suspected until it is heard."""
    client = ready()
    client.offer(b"a")
    [send] = client.of(Send)
    client.forget()
    client.post(Bounced(ONE, send.batch, "full"))
    assert client.sent() == []
    client.post(ControlReceived(ONE, Pong(1)))
    assert client.sent() == [Item(0, b"a")]
