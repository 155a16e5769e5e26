"""The node of a server instance and its callers: greetings, heartbeats, silence, and jobs that are over."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.effect import Abandon, ActivityReport, Dial, Drained, Follow, HangUp, Retire, Send
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    DrainAsked,
    Finished,
    InstanceDown,
    LinkClosed,
    Occupied,
    Unable,
)
from palm.core.message import (
    Batch,
    Control,
    Failure,
    GiveBack,
    Header,
    Hello,
    JobId,
    Leave,
    Over,
    Ping,
    Pong,
    Refused,
    Status,
)
from palm.testing.harness import NS, Item
from tests.core.cast import BOTH, CLIENT, FIRST, JOB, OTHER_CLIENT, Server, instance_of, peer_of, talk

CHAINED = Header(JOB, BOTH, 0)
ONE, TWO = peer_of("one", 1), peer_of("two")
MINUTE = 60


# -- links ------------------------------------------------------------------------------------------------------------


def test_a_stranger_is_told_to_greet_and_nothing_of_it_is_run() -> None:
    """Before Hello there is nobody to answer."""
    server = Server(linked=False)
    server.receive(0)
    server.post(ControlReceived(CLIENT, Ping(1)), LinkClosed(CLIENT))
    assert server.told(CLIENT) == [Refused("STRANGER", "say Hello first")] * 2 and server.invoked() == []


@pytest.mark.parametrize(
    ("hello", "why", "said"),
    [
        (Hello(1, peer_of("old"), "palm", "x"), "NOT_ME", "not 'old-0-0000000000'"),
        (Hello(2, peer_of("one"), "palm", "x"), "VERSION", "you speak 2"),
        (Hello(1, peer_of("one"), "other", "x"), "CLUSTER", "'palm', not 'other'"),
    ],
)
def test_who_cannot_be_served_gets_a_reason(hello: Control, why: str, said: str) -> None:
    """Another life's address, another version, another namespace: mine, yours, what to do."""
    server = Server(linked=False)
    server.post(ControlReceived(CLIENT, hello))
    [refused] = server.told(CLIENT)
    assert isinstance(refused, Refused) and refused.why == why and said in refused.text
    server.receive(0)
    assert server.invoked() == []


def test_a_ping_is_answered_with_how_the_instance_stands() -> None:
    """What is in flight, how long the present call runs, what was handled and failed."""
    server = Server()
    server.receive(0, 1)
    server.advance(2)
    server.post(ControlReceived(CLIENT, Ping(9)))
    pong = server.told(CLIENT)[-1]
    assert pong == Pong(9, in_flight=2, busy_us=2_000_000, busy_in="f", uptime_us=2_000_000)
    failure = Failure("HANDLER_RAISED", "E", "e")
    server.post(Finished(0, [0, 1], [b"", failure], [Status.OK, Status.FAILED]))
    server.receive(0)
    server.post(ControlReceived(CLIENT, Ping(10)))
    assert server.told(CLIENT)[-1] == Pong(10, handled=2, failed=1, duplicates=1, uptime_us=2_000_000)
    server.advance(3)
    server.receive(2)
    server.advance(1)
    server.post(ControlReceived(CLIENT, Ping(11)))
    pong = server.told(CLIENT)[-1]
    assert isinstance(pong, Pong) and pong.busy_us == 1_000_000, "not since it had nothing to do"
    server.post(Occupied("g", server.now - 5 * NS), ControlReceived(CLIENT, Ping(12)))
    pong = server.told(CLIENT)[-1]
    assert isinstance(pong, Pong) and (pong.busy_in, pong.busy_us) == ("g", 5_000_000), "in a process of its own"


def test_a_call_is_as_old_as_the_last_one_before_it_that_ended() -> None:
    """Its messages run one after another."""
    server = Server()
    server.receive(0, 1)
    server.advance(2)
    server.finish(0)
    server.advance(1)
    server.post(ControlReceived(CLIENT, Ping(1)))
    pong = server.told(CLIENT)[-1]
    assert isinstance(pong, Pong) and pong.busy_us == 1_000_000


def test_who_is_linked_may_ask_for_counts_for_messages_back_and_for_the_end() -> None:
    """A stranger is told to greet, or not heeded."""
    server = Server()
    server.receive(0)
    for peer in (CLIENT, OTHER_CLIENT):
        server.post(
            ControlReceived(peer, Ping(0, counts=True)),
            ControlReceived(peer, GiveBack(7, 1, (0,))),
            ControlReceived(peer, Leave()),
        )
    assert [report.peer for report in server.of(ActivityReport)] == [CLIENT]
    assert server.of(Abandon) == [Abandon(JOB, frozenset({0}), is_over=False)]
    assert server.of(Retire) == [Retire()]
    assert server.told(OTHER_CLIENT) == [Refused("STRANGER", "say Hello first")] * 2


def test_a_leader_whom_half_of_the_others_hear_leads_on() -> None:
    """Those that leave are not asked, and silent callers alone say nothing."""
    server = Server()
    server.advance(2)
    hears, complains = instance_of("one", 1), replace(instance_of("one", 2), silent_leader=server.peer)
    leaving = [replace(instance_of("one", index), silent_leader=server.peer, draining=True) for index in (3, 4)]
    for others, unheard in (([hears, complains], False), ([hears, *leaving], False), ([complains], True)):
        siblings = {one.peer: one for one in [instance_of("one"), *others]}
        assert server.node.is_unreachable(siblings, server.now) == unheard


def test_a_ping_is_answered_with_how_long_no_child_process_has_started() -> None:
    """Since the first that did not, whatever the last one died of."""
    server = Server()
    for why in ("ended with 1", "ended with 2", "", "ended with 3"):
        server.post(Unable(frozenset({"f"} if why else ()), why))
        server.advance(1)
        server.post(ControlReceived(CLIENT, Ping(1)))
    said = [(pong.busy_in, pong.busy_us, pong.unable) for pong in server.told(CLIENT) if isinstance(pong, Pong)]
    first, second, able, third = said
    assert first == ("ended with 1", 1_000_000, ("f",)) and second == ("ended with 2", 2_000_000, ("f",))
    assert able == ("", 0, ()) and third == ("ended with 3", 1_000_000, ("f",))


def test_what_was_never_run_is_not_counted_as_handled() -> None:
    """Expired and abandoned items end without user code; who still waits for one is to send it again."""
    server = Server()
    server.receive(0, 1, 2)
    server.post(Finished(0, [0, 1, 2], [b"", b"", b""], [Status.OK, Status.EXPIRED, Status.CANCELLED]))
    assert server.node.counters.handled == 1 and server.node.counters.expired == 1 and server.node.in_flight == 0
    ends = [Item(0, b""), Item(1, b"", Status.EXPIRED), Item(2, b"", Status.BUSY)]
    assert sorted(server.sent_to(CLIENT)) == ends


def test_the_next_server_is_followed_dialed_and_hung_up_on() -> None:
    """Follow once, Dial as instances appear, HangUp as they leave."""
    server = Server()
    server.receive(0, 1, header=CHAINED)
    server.finish(0)
    server.finish(1)
    assert server.of(Follow) == [Follow("two")]
    server.up("two")
    assert server.of(Dial) == [Dial(TWO, instance_of("two").address)]
    server.post(InstanceDown("two", TWO))
    assert server.of(HangUp) == [HangUp(TWO)]


# -- the end of a job -------------------------------------------------------------------------------------------------


def test_over_drops_the_jobs_memory_and_what_waits() -> None:
    """Nothing of the job is held, its queue is abandoned, other jobs stay."""
    server = Server()
    other = Header(JOB._replace(number=2), BOTH, 0)
    server.receive(0, 1, header=CHAINED)
    server.receive(0, header=other)
    server.finish(0)
    server.forget()
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    assert server.of(Abandon) == [Abandon(JOB)]
    assert server.node.held() == ["remembers 1 messages of job 2", "holds 1 results"]
    two = server.up("two")
    assert len(server.sent_to(two)) == 1
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, 2)))
    assert server.node._tables.jobs_of == {}, "who has no job here is not asked whether it is there"


def test_a_late_copy_after_over_is_not_run() -> None:
    """The job is known to be over; its copy is stale."""
    server = Server()
    server.receive(0)
    server.finish()
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    server.forget()
    server.receive(0, 1, attempts=[2, 2])
    assert server.effects == [] and server.node.counters.stale == 2 and server.node.held() == []


def test_a_result_after_over_goes_nowhere() -> None:
    """What ran on ends here, and frees its place."""
    server = Server()
    server.receive(0)
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    server.finish()
    assert server.sent() == [] and server.node.in_flight == 0 and server.node.held() == []


def test_nobody_ends_the_job_of_another() -> None:
    """Over speaks for jobs of its sender only."""
    server = Server()
    server.greet(OTHER_CLIENT)
    server.receive(0)
    server.post(ControlReceived(OTHER_CLIENT, Over(JOB.incarnation, JOB.number)))
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


# -- silence ----------------------------------------------------------------------------------------------------------


def test_a_caller_that_is_silent_for_30_seconds_is_forgotten_with_its_jobs() -> None:
    """Its memory and what waits for it go, what is queued is abandoned."""
    server = Server()
    server.receive(0, 1, header=CHAINED)
    server.finish(0)
    talk(server, 29, silent=True)
    assert len(server.node.held()) == 2
    talk(server, 32, silent=True)
    assert server.node.held() == [] and server.of(Abandon) == [Abandon(JOB)]
    server.post(ControlReceived(CLIENT, Ping(1)))
    assert server.told(CLIENT)[-1] == Refused("STRANGER", "say Hello first")


def test_a_leader_whose_only_callers_are_its_siblings_is_not_cut_off_from_clients() -> None:
    """Their silence is judged by what they say of it."""
    server = Server()
    server.advance(2)
    assert server.node._callers.are_silent(server.now, but=())
    assert not server.node._callers.are_silent(server.now, but={CLIENT})


def test_who_has_gone_misses_no_leader() -> None:
    """What it said counts for as long as it is linked and heard."""
    for word in (LinkClosed(CLIENT), ControlReceived(CLIENT, Hello(1, "another", "palm", "x")), None):
        server = Server()
        server.post(ControlReceived(CLIENT, Ping(1, unheard=ONE)))
        assert server.node.leader_unreachable_by_client(server.now) == ONE
        if word is not None:
            server.post(word)
        else:
            talk(server, 2 * MINUTE, silent=True)
        assert server.node.leader_unreachable_by_client(server.now) == ""


def test_a_caller_that_beats_is_never_forgotten() -> None:
    """However long its messages take."""
    server = Server()
    server.receive(0)
    talk(server, 3 * MINUTE)
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_a_client_that_comes_back_after_a_long_silence_is_served() -> None:
    """Forgotten is not over: a partition of a minute costs its messages a second run, and loses none."""
    server = Server()
    server.receive(0)
    talk(server, 2 * MINUTE, silent=True)
    server.forget()
    server.greet(CLIENT)
    server.receive(0, 1, attempts=[2, 1])
    assert server.invoked() == [0, 1]
    server.finish(0, 1)
    assert {item.sequence for item in server.sent_to(CLIENT)} == {0, 1} and server.node.in_flight == 0


def test_what_was_abandoned_in_a_silence_is_no_outcome_for_who_comes_back() -> None:
    """The items that were skipped meanwhile end nobody's message: their second copy is what counts."""
    server = Server()
    server.receive(0, 1)
    talk(server, 2 * MINUTE, silent=True)
    server.greet(CLIENT)
    server.receive(0, 1, attempts=[2, 2])
    server.forget()
    server.post(Finished(0, [0, 1], [b"late", b""], [Status.OK, Status.CANCELLED]))
    assert server.sent_to(CLIENT) == [Item(0, b"late")]
    server.post(Finished(1, [0, 1], [b"again", b"done"], None))
    assert server.sent_to(CLIENT) == [Item(0, b"late"), Item(1, b"done")] and server.node.in_flight == 0


def test_a_client_that_died_while_answers_went_to_it_is_forgotten_too() -> None:
    """Its answers bounced, it never greets again: nothing of it is held for ever."""
    server = Server()
    server.receive(0)
    server.finish()
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "unreachable"))
    talk(server, 2 * MINUTE, silent=True)
    assert server.node.held() == []
    assert server.node.deadline is None, "nobody is left to be forgotten"


def test_a_client_that_never_linked_is_forgotten_too() -> None:
    """Its messages came by way of another stage, and it died before it said a word here."""
    server = Server(server="two", linked=False)
    server.greet(peer_of("one"))
    server.receive(0, header=Header(JOB, BOTH, 1), peer=peer_of("one"))
    server.finish()
    server.post(DrainAsked())
    for _ in range(2 * MINUTE):
        server.advance(1)
        server.post(ControlReceived(peer_of("one"), Ping(1)))
    assert server.node.held() == [] and server.of(Drained) == [Drained()]


def test_a_refusal_for_a_client_that_never_comes_is_forgotten_too() -> None:
    """Nothing else of it is here."""
    server, one = Server(server="two", linked=False), peer_of("one")
    server.node.state.leads = False
    server.greet(one)
    server.receive(0, header=Header(JOB, BOTH, 1), peer=one)
    assert server.node.held() == ["holds 1 results"]
    for _ in range(2 * MINUTE):
        server.advance(1)
        server.post(ControlReceived(one, Ping(1)))
    assert server.node.held() == []


def test_a_server_with_hostile_records_in_its_registry_goes_on() -> None:
    """One peer under two server names, leaving under each: nothing raises, the first stays until its own end."""
    server = Server()
    two = server.up("two")
    server.post(
        *[InstanceDown("three", two), InstanceDown("two", peer_of("two", 5))],
    )
    server.up("three", 0)
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent_to(two) == [Item(0, b"<0>")]


def test_a_finished_part_of_a_forgotten_job_frees_its_place() -> None:
    """in_flight counts what runs, also for clients that are gone."""
    server = Server()
    server.receive(0, 1)
    talk(server, 2 * MINUTE, silent=True)
    assert server.node.in_flight == 2
    server.finish()
    assert server.node.in_flight == 0 and server.sent() == []


def test_a_job_id_of_a_batch_is_the_clients_whoever_sends_it() -> None:
    """A stage sends for the client: the result goes to the client, not to the sender."""
    server = Server(server="two")
    server.greet(peer_of("one"))
    job = JobId(CLIENT, 7, 3)
    server.post(BatchReceived(peer_of("one"), Batch(Header(job, BOTH, 1), 0, [0], [b"x"])))
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<x>")]


def test_a_heartbeat_that_no_longer_names_a_job_ends_it() -> None:
    """The word Over may be lost: the next Ping says the same, and jobs that it names stay."""
    server = Server()
    for number in (1, 2, 3):
        server.receive(0, header=Header(JOB._replace(number=number), FIRST, 0))
    server.post(ControlReceived(CLIENT, Ping(1, open_jobs=(2,), next_job=3)))
    assert server.of(Abandon) == [Abandon(JOB)]
    assert server.node.held() == ["remembers 1 messages of job 2", "remembers 1 messages of job 3"]
    server.receive(0, attempts=[2])
    assert server.node.counters.stale == 1
