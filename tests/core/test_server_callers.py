"""A server's node and its callers: handshakes, heartbeats, silence and ended jobs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.core.effect import (
    Abandon,
    ActivityReport,
    Dial,
    DrainAndExit,
    Drained,
    HangUp,
    Invoke,
    Send,
    WatchServer,
    Withdraw,
)
from palm.core.event import (
    BatchReceived,
    Bounced,
    ControlReceived,
    DrainRequested,
    Finished,
    FunctionsUnavailable,
    InstanceDown,
    LinkClosed,
    LongCallRunning,
)
from palm.core.message import (
    Batch,
    Control,
    Failure,
    Header,
    JobId,
    Leave,
    Over,
    Ping,
    Pong,
    Recall,
    Refused,
    Status,
    Welcome,
)
from palm.core.release import RELEASE, old_peer_refusal
from palm.testing.harness import NS, Item
from tests.core.nodes import (
    BOTH,
    CLIENT,
    FIRST,
    JOB,
    OTHER_CLIENT,
    Server,
    hello_to,
    instance_of,
    peer_of,
    send_heartbeats,
)

CHAINED = Header(JOB, BOTH, 0)
ONE, TWO = peer_of("one", 1), peer_of("two")
MINUTE = 60


# -- links ------------------------------------------------------------------------------------------------------------


def test_unknown_peer_is_told_to_send_hello_and_nothing_runs() -> None:
    server = Server(linked=False)
    server.receive(0)
    server.post(ControlReceived(CLIENT, Ping(1)), LinkClosed(CLIENT))
    assert (
        server.controls_sent_to(CLIENT) == [Refused("STRANGER", "send a Hello message first")] * 2
        and server.invoked() == []
    )


@pytest.mark.parametrize(
    ("hello", "why", "expected_text"),
    [
        (hello_to(peer_of("old")), "NOT_ME", "not 'old-0-0000000000'"),
        (hello_to(peer_of("one"))._replace(version=2), "VERSION", "the caller uses 2"),
        (hello_to(peer_of("one"))._replace(cluster="other"), "CLUSTER", "'palm', not 'other'"),
    ],
)
def test_refused_peer_is_given_a_reason(hello: Control, why: str, expected_text: str) -> None:
    """The cases are a wrong peer id, protocol version or namespace."""
    server = Server(linked=False)
    server.post(ControlReceived(CLIENT, hello))
    [refused] = server.controls_sent_to(CLIENT)
    assert isinstance(refused, Refused) and refused.why == why and expected_text in refused.text
    server.receive(0)
    assert server.invoked() == []


def test_ping_is_answered_with_the_instances_status() -> None:
    """It has the message counts and the duration of the current call."""
    server = Server()
    server.receive(0, 1)
    server.advance(2)
    server.post(ControlReceived(CLIENT, Ping(9)))
    pong = server.controls_sent_to(CLIENT)[-1]
    assert pong == Pong(9, in_flight=2, busy_us=2_000_000, busy_in="f", uptime_us=2_000_000)
    failure = Failure("HANDLER_RAISED", "E", "e")
    server.post(Finished(0, [0, 1], [b"", failure], [Status.OK, Status.FAILED]))
    server.receive(0)
    server.post(ControlReceived(CLIENT, Ping(10)))
    assert server.controls_sent_to(CLIENT)[-1] == Pong(10, handled=2, failed=1, duplicates=1, uptime_us=2_000_000)
    server.advance(3)
    server.receive(2)
    server.advance(1)
    server.post(ControlReceived(CLIENT, Ping(11)))
    pong = server.controls_sent_to(CLIENT)[-1]
    assert isinstance(pong, Pong) and pong.busy_us == 1_000_000, "idle time does not count"
    server.post(LongCallRunning("g", server.now - 5 * NS), ControlReceived(CLIENT, Ping(12)))
    pong = server.controls_sent_to(CLIENT)[-1]
    assert isinstance(pong, Pong) and (pong.busy_in, pong.busy_us) == ("g", 5_000_000), (
        "the call runs in a child process"
    )


def test_call_duration_counts_from_the_end_of_the_previous_message() -> None:
    """The messages run one after another."""
    server = Server()
    server.receive(0, 1)
    server.advance(2)
    server.finish(0)
    server.advance(1)
    server.post(ControlReceived(CLIENT, Ping(1)))
    pong = server.controls_sent_to(CLIENT)[-1]
    assert isinstance(pong, Pong) and pong.busy_us == 1_000_000


def test_connected_peer_may_request_counts_recall_and_leave() -> None:
    """An unknown peer is ignored or told to send `Hello`."""
    server = Server()
    server.receive(0)
    for peer in (CLIENT, OTHER_CLIENT):
        server.post(
            ControlReceived(peer, Ping(0, counts=True)),
            ControlReceived(peer, Recall(0)),
            ControlReceived(peer, Leave()),
        )
    assert [report.peer for report in server.of(ActivityReport)] == [CLIENT]
    assert server.of(Withdraw) == [Withdraw(server.of(Invoke)[0].invoke_id)]
    assert server.of(DrainAndExit) == [DrainAndExit()]
    assert server.controls_sent_to(OTHER_CLIENT) == [Refused("STRANGER", "send a Hello message first")] * 2


def test_leader_that_half_of_the_others_reach_keeps_leading() -> None:
    """Draining instances do not vote, and silent callers alone are not enough."""
    server = Server()
    server.advance(2)
    hears, complains = instance_of("one", 1), instance_of("one", 2, silent_leader=server.peer)
    leaving = [instance_of("one", index, silent_leader=server.peer, draining=True) for index in (3, 4)]
    for others, unheard in (([hears, complains], False), ([hears, *leaving], False), ([complains], True)):
        siblings = {one.peer: one for one in [instance_of("one"), *others]}
        assert server.node.is_unreachable(siblings, server.now) == unheard


def test_pong_reports_how_long_no_child_process_has_started() -> None:
    """The time counts from the first failed start."""
    server = Server()
    for why in ("ended with 1", "ended with 2", "", "ended with 3"):
        server.post(FunctionsUnavailable(frozenset({"f"} if why else ()), why))
        server.advance(1)
        server.post(ControlReceived(CLIENT, Ping(1)))
    control = [
        (pong.busy_in, pong.busy_us, pong.unable) for pong in server.controls_sent_to(CLIENT) if isinstance(pong, Pong)
    ]
    first, second, able, third = control
    assert first == ("ended with 1", 1_000_000, ("f",)) and second == ("ended with 2", 2_000_000, ("f",))
    assert able == ("", 0, ()) and third == ("ended with 3", 1_000_000, ("f",))


def test_message_that_never_ran_is_not_counted_as_handled() -> None:
    """This covers expired and abandoned messages."""
    server = Server()
    server.receive(0, 1, 2)
    server.post(Finished(0, [0, 1, 2], [b"", b"", b""], [Status.OK, Status.EXPIRED, Status.CANCELLED]))
    assert server.node.counters.handled == 1 and server.node.counters.expired == 1 and server.node.in_flight == 0
    ends = [Item(0, b""), Item(1, b"", Status.EXPIRED), Item(2, b"", Status.BUSY)]
    assert sorted(server.sent_to(CLIENT)) == ends


def test_next_server_is_watched_dialed_and_disconnected() -> None:
    """`WatchServer` is emitted once, and `Dial` and `HangUp` for each instance."""
    server = Server()
    server.receive(0, 1, header=CHAINED)
    server.finish(0)
    server.finish(1)
    assert server.of(WatchServer) == [WatchServer("two")]
    server.up("two")
    assert server.of(Dial) == [Dial(TWO, instance_of("two").address)]
    server.post(InstanceDown("two", TWO))
    assert server.of(HangUp) == [HangUp(TWO)]


# -- the end of a job -------------------------------------------------------------------------------------------------


def test_end_of_job_drops_the_jobs_tables_and_queued_results() -> None:
    """Its unstarted messages are abandoned, and other jobs are unaffected."""
    server = Server()
    other = Header(JOB._replace(number=2), BOTH, 0)
    server.receive(0, 1, header=CHAINED)
    server.receive(0, header=other)
    server.finish(0)
    server.forget()
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    assert server.of(Abandon) == [Abandon(JOB)]
    assert server.node.describe_leftovers() == ["remembers 1 messages of job 2", "holds 1 results"]
    two = server.up("two")
    assert len(server.sent_to(two)) == 1
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, 2)))
    assert server.node._tables.jobs_of == {}, "a client without jobs is no longer tracked"


def test_late_duplicate_after_end_of_job_is_not_run() -> None:
    """It counts as stale."""
    server = Server()
    server.receive(0)
    server.finish()
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    server.forget()
    server.receive(0, 1, attempts=[2, 2])
    assert server.effects == [] and server.node.counters.stale == 2 and server.node.describe_leftovers() == []


def test_result_after_end_of_job_is_dropped() -> None:
    """Its capacity is freed."""
    server = Server()
    server.receive(0)
    server.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    server.finish()
    assert server.sent() == [] and server.node.in_flight == 0 and server.node.describe_leftovers() == []


def test_client_cannot_end_another_clients_job() -> None:
    server = Server()
    server.greet(OTHER_CLIENT)
    server.receive(0)
    server.post(ControlReceived(OTHER_CLIENT, Over(JOB.incarnation, JOB.number)))
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


# -- silence ----------------------------------------------------------------------------------------------------------


def test_caller_silent_for_30_seconds_is_forgotten_with_its_jobs() -> None:
    """Its tables and results are dropped, and its unstarted messages are abandoned."""
    server = Server()
    server.receive(0, 1, header=CHAINED)
    server.finish(0)
    send_heartbeats(server, 29, silent=True)
    assert len(server.node.describe_leftovers()) == 2
    send_heartbeats(server, 32, silent=True)
    assert server.node.describe_leftovers() == [] and server.of(Abandon) == [Abandon(JOB)]
    server.post(ControlReceived(CLIENT, Ping(1)))
    assert server.controls_sent_to(CLIENT)[-1] == Refused("STRANGER", "send a Hello message first")


def test_leader_whose_only_callers_are_siblings_is_not_cut_off_from_clients() -> None:
    """Their own reports decide whether it steps down."""
    server = Server()
    server.advance(2)
    assert server.node._callers.are_all_unresponsive(server.now, excluding=())
    assert not server.node._callers.are_all_unresponsive(server.now, excluding={CLIENT})


def test_departed_callers_report_of_an_unreachable_leader_is_dropped() -> None:
    """The report counts only while the caller is connected and responding."""
    for report in (LinkClosed(CLIENT), ControlReceived(CLIENT, hello_to("another")), None):
        server = Server()
        server.post(ControlReceived(CLIENT, Ping(1, unheard=ONE)))
        assert server.node.leader_unreachable_by_client(server.now) == ONE
        if report is not None:
            server.post(report)
        else:
            send_heartbeats(server, 2 * MINUTE, silent=True)
        assert server.node.leader_unreachable_by_client(server.now) == ""


def test_caller_that_sends_heartbeats_is_never_forgotten() -> None:
    """It does not matter how long its messages take."""
    server = Server()
    server.receive(0)
    send_heartbeats(server, 3 * MINUTE)
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<0>")]


def test_client_that_returns_after_a_long_silence_is_served() -> None:
    """A one-minute partition makes messages run twice, but loses none."""
    server = Server()
    server.receive(0)
    send_heartbeats(server, 2 * MINUTE, silent=True)
    server.forget()
    server.greet(CLIENT)
    server.receive(0, 1, attempts=[2, 1])
    assert server.invoked() == [0, 1]
    server.finish(0, 1)
    assert {item.sequence for item in server.sent_to(CLIENT)} == {0, 1} and server.node.in_flight == 0


def test_messages_abandoned_during_a_silence_do_not_end_for_a_returning_client() -> None:
    """Their resent copies decide the outcome."""
    server = Server()
    server.receive(0, 1)
    send_heartbeats(server, 2 * MINUTE, silent=True)
    server.greet(CLIENT)
    server.receive(0, 1, attempts=[2, 2])
    server.forget()
    server.post(Finished(0, [0, 1], [b"late", b""], [Status.OK, Status.CANCELLED]))
    assert server.sent_to(CLIENT) == [], "a function that saw the cancellation may have returned early"
    server.post(Finished(1, [0, 1], [b"again", b"done"], None))
    assert server.sent_to(CLIENT) == [Item(0, b"again"), Item(1, b"done")] and server.node.in_flight == 0


def test_client_that_died_while_results_were_sent_to_it_is_forgotten() -> None:
    """The results bounced, and it never reconnects."""
    server = Server()
    server.receive(0)
    server.finish()
    [send] = server.of(Send)
    server.post(Bounced(CLIENT, send.batch, "unreachable"))
    send_heartbeats(server, 2 * MINUTE, silent=True)
    assert server.node.describe_leftovers() == []
    assert server.node.deadline is None, "no client is still tracked"


def test_client_that_never_connected_is_forgotten() -> None:
    """Its messages arrived through another stage."""
    server = Server(server="two", linked=False)
    server.greet(peer_of("one"), server="one")
    server.receive(0, header=Header(JOB, BOTH, 1), peer=peer_of("one"))
    server.finish()
    server.post(DrainRequested())
    for _ in range(2 * MINUTE):
        server.advance(1)
        server.post(ControlReceived(peer_of("one"), Ping(1)))
    assert server.node.describe_leftovers() == [] and server.of(Drained) == [Drained()]


def test_rejection_for_a_client_that_never_connects_is_dropped() -> None:
    server, one = Server(server="two", linked=False), peer_of("one")
    server.node.state.accepts_from_clients = False
    server.greet(one, server="one")
    server.receive(0, header=Header(JOB, BOTH, 1), peer=one)
    assert server.node.describe_leftovers() == ["holds 1 results"]
    for _ in range(2 * MINUTE):
        server.advance(1)
        server.post(ControlReceived(one, Ping(1)))
    assert server.node.describe_leftovers() == []


def test_hostile_registry_records_do_not_break_a_server() -> None:
    """One peer appears under two server names, and the first record is kept."""
    server = Server()
    two = server.up("two")
    server.post(
        *[InstanceDown("three", two), InstanceDown("two", peer_of("two", 5))],
    )
    server.up("three", 0)
    server.receive(0, header=CHAINED)
    server.finish()
    assert server.sent_to(two) == [Item(0, b"<0>")]


def test_finished_message_of_a_forgotten_job_frees_its_capacity() -> None:
    """`in_flight` also counts the messages of departed clients."""
    server = Server()
    server.receive(0, 1)
    send_heartbeats(server, 2 * MINUTE, silent=True)
    assert server.node.in_flight == 2
    server.finish()
    assert server.node.in_flight == 0 and server.sent() == []


def test_result_goes_to_the_jobs_client_and_not_to_the_sender() -> None:
    server = Server(server="two")
    server.greet(peer_of("one"), server="one")
    job = JobId(CLIENT, 7, 3)
    server.post(BatchReceived(peer_of("one"), Batch(Header(job, BOTH, 1), 0, [0], [b"x"])))
    server.finish()
    assert server.sent_to(CLIENT) == [Item(0, b"<x>")]


def test_heartbeat_that_omits_a_job_ends_it() -> None:
    """This covers for a lost `Over`. Listed jobs are kept."""
    server = Server()
    for number in (1, 2, 3):
        server.receive(0, header=Header(JOB._replace(number=number), FIRST, 0))
    server.post(ControlReceived(CLIENT, Ping(1, open_jobs=(2,), next_job=3)))
    assert server.of(Abandon) == [Abandon(JOB)]
    assert server.node.describe_leftovers() == ["remembers 1 messages of job 2", "remembers 1 messages of job 3"]
    server.receive(0, attempts=[2])
    assert server.node.counters.stale == 1


@given(release=st.sampled_from(["", "0.15.0", "0.16.0", RELEASE, "1.0.0"]), paced=st.booleans())
def test_caller_is_refused_only_if_its_hello_shows_that_it_is_too_old(release: str, paced: bool) -> None:
    """Release 0.16.0 states no release, and a later one may omit `paced`."""
    server = Server(linked=False)
    server.post(ControlReceived(CLIENT, hello_to(server.peer)._replace(release=release, paced=paced)))
    [answer] = server.controls_sent_to(CLIENT)
    server.receive(0)
    if release == "0.15.0" or not (release or paced):
        assert answer == Refused("VERSION", old_peer_refusal("the caller 'x'", release)) and not server.of(Invoke)
    else:
        assert answer == Welcome(1) and server.of(Invoke)
