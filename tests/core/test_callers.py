"""Who may send to an instance, and when a caller counts as quiet, as gone, and as forgotten: to the moment."""

from __future__ import annotations

from palm.core.effect import Abandon
from palm.core.message import Hello, Refused
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS, RECONNECT_GRACE_NS, Callers
from palm.core.peers.presence import CHECK_INTERVAL_NS, Presence
from tests.core.cast import BEGIN, CLIENT, JOB, OTHER_CLIENT, peer_of

ME = peer_of("one")
HELLO = Hello(1, ME, "palm", "x")


def called(*peers: str) -> Callers:
    callers = Callers(peer=ME, server="one", cluster="palm")
    for peer in peers:
        callers.on_hello(peer_of(peer), HELLO, BEGIN)
    return callers


def test_who_greets_again_and_is_refused_is_no_caller_any_more() -> None:
    """It has taken this address for another's since."""
    callers, peer = called("client"), peer_of("client")
    assert peer in callers
    assert isinstance(callers.on_hello(peer, HELLO._replace(expects=peer_of("two")), BEGIN), Refused)
    assert peer not in callers and not callers.on_message(peer, BEGIN)


def test_a_caller_is_quiet_once_a_heartbeat_is_due_after_its_link_could_be_back() -> None:
    """And one that is known by its jobs alone is away after the same time."""
    callers, peer = called("client"), peer_of("client")
    callers.known_by_jobs(CLIENT, BEGIN)
    for late, is_so in ((RECONNECT_GRACE_NS - 1, False), (RECONNECT_GRACE_NS, True)):
        assert callers.is_quiet(peer, BEGIN + late) == is_so
        assert callers.is_away(CLIENT, BEGIN + late) == is_so


def test_who_does_not_return_in_time_is_gone_until_it_greets_again() -> None:
    """It is told of once, and counts among those that have no link."""
    callers, peer = called("client"), peer_of("client")
    callers.lost(peer, BEGIN + 1)
    assert callers.departed(BEGIN + RECONNECT_GRACE_NS - 1) == [] and not callers.is_gone(peer)
    assert (
        callers.departed(BEGIN + RECONNECT_GRACE_NS) == [peer]
        and callers.is_gone(peer)
        and callers.are_silent(BEGIN, but=())
    )
    assert callers.departed(BEGIN + RECONNECT_GRACE_NS) == []
    callers.on_hello(peer, HELLO, BEGIN)
    assert not callers.is_away(peer, BEGIN + RECONNECT_GRACE_NS) and not callers.are_silent(BEGIN, but=())


def test_a_silent_caller_is_forgotten_when_its_time_is_over() -> None:
    """Not a moment earlier. Who is still heard, or still has messages on their way, stays and is looked at again."""
    callers, silent, other = called("silent", "other"), peer_of("silent"), peer_of("other")
    for client in (CLIENT, OTHER_CLIENT):
        callers.known_by_jobs(client, BEGIN)
    first, second, third = (BEGIN + count * FORGET_SILENT_CALLER_NS for count in (1, 2, 3))
    assert callers.silent(first - 1) == [] and callers.deadline == first
    callers.on_message(other, BEGIN + 1)
    callers.on_relayed_message(CLIENT, first + 1)
    assert set(callers.silent(first)) == {silent, OTHER_CLIENT} and callers.deadline == second
    assert callers.silent(second) == [other] and callers.deadline == third
    assert callers.silent(third) == [CLIENT] and callers.deadline is None


def test_a_client_that_is_known_by_its_jobs_alone_is_forgotten_too() -> None:
    """A worker gets messages of clients from its leader, also of one that died before it linked to anybody."""
    callers = called()
    callers.known_by_jobs(CLIENT, BEGIN)
    assert callers.deadline is not None and callers.silent(callers.deadline) == [CLIENT]


def test_who_is_only_linked_is_not_waited_for_as_an_absent_one() -> None:
    """Another instance's word of it does not make it absent."""
    callers = called("client")
    callers.on_relayed_message(peer_of("client"), BEGIN)
    assert not callers.is_away(peer_of("client"), BEGIN + RECONNECT_GRACE_NS)


def test_messages_of_a_client_that_is_gone_are_given_back_where_they_can_be() -> None:
    """That is looked at twice a second while messages run."""
    for can_reject in (False, True):
        callers = called("client")
        presence = Presence(callers, {peer_of("client"): [JOB]})
        presence.watch(BEGIN)
        assert presence.deadline == BEGIN + CHECK_INTERVAL_NS
        callers.lost(peer_of("client"), BEGIN)
        assert presence.tick(BEGIN + CHECK_INTERVAL_NS, can_reject=can_reject, has_work=True) == []
        given_back = presence.tick(BEGIN + RECONNECT_GRACE_NS, can_reject=can_reject, has_work=False)
        assert given_back == [Abandon(JOB, is_over=False)] * can_reject and presence.deadline is None
