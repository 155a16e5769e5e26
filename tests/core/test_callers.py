"""The exact times at which a caller counts as unresponsive or disconnected, and is forgotten."""

from __future__ import annotations

from palm.core.effect import Abandon
from palm.core.message import Refused
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS, RECONNECT_GRACE_NS, Callers
from palm.core.peers.presence import CHECK_INTERVAL_NS, Presence
from tests.core.nodes import BEGIN, CLIENT, JOB, OTHER_CLIENT, hello_to, peer_of

ME = peer_of("one")
HELLO = hello_to(ME)


def called(*peers: str) -> Callers:
    callers = Callers(peer=ME, server="one", cluster="palm")
    for peer in peers:
        callers.on_hello(peer_of(peer), HELLO, BEGIN)
    return callers


def test_caller_is_removed_if_a_repeated_hello_is_refused() -> None:
    """It now expects another instance at this address."""
    callers, peer = called("client"), peer_of("client")
    assert peer in callers
    assert isinstance(callers.on_hello(peer, HELLO._replace(expects=peer_of("two")), BEGIN), Refused)
    assert peer not in callers and not callers.on_message(peer, BEGIN)


def test_caller_is_quiet_after_the_reconnect_grace_period() -> None:
    """A client known only by its jobs counts as disconnected after the same time."""
    callers, peer = called("client"), peer_of("client")
    callers.record_client(CLIENT, BEGIN)
    for late, is_so in ((RECONNECT_GRACE_NS - 1, False), (RECONNECT_GRACE_NS, True)):
        assert callers.has_missed_heartbeat(peer, BEGIN + late) == is_so
        assert callers.is_disconnected(CLIENT, BEGIN + late) == is_so


def test_caller_that_does_not_reconnect_in_time_is_gone_until_its_next_hello() -> None:
    """It is reported once."""
    callers, peer = called("client"), peer_of("client")
    callers.on_disconnected(peer, BEGIN + 1)
    assert callers.pop_departed(BEGIN + RECONNECT_GRACE_NS - 1) == [] and not callers.has_departed(peer)
    assert (
        callers.pop_departed(BEGIN + RECONNECT_GRACE_NS) == [peer]
        and callers.has_departed(peer)
        and callers.are_all_unresponsive(BEGIN, excluding=())
    )
    assert callers.pop_departed(BEGIN + RECONNECT_GRACE_NS) == []
    callers.on_hello(peer, HELLO, BEGIN)
    assert not callers.is_disconnected(peer, BEGIN + RECONNECT_GRACE_NS) and not callers.are_all_unresponsive(
        BEGIN, excluding=()
    )


def test_silent_caller_is_forgotten_exactly_on_time() -> None:
    """Callers that are active, directly or through another instance, are kept."""
    callers, silent, other = called("silent", "other"), peer_of("silent"), peer_of("other")
    for client in (CLIENT, OTHER_CLIENT):
        callers.record_client(client, BEGIN)
    first, second, third = (BEGIN + count * FORGET_SILENT_CALLER_NS for count in (1, 2, 3))
    assert callers.pop_inactive(first - 1) == [] and callers.deadline == first
    callers.on_message(other, BEGIN + 1)
    callers.on_relayed_message(CLIENT, first + 1)
    assert set(callers.pop_inactive(first)) == {silent, OTHER_CLIENT} and callers.deadline == second
    assert callers.pop_inactive(second) == [other] and callers.deadline == third
    assert callers.pop_inactive(third) == [CLIENT] and callers.deadline is None


def test_client_known_only_by_its_jobs_is_forgotten_too() -> None:
    """A worker can get messages of a client that died before it connected."""
    callers = called()
    callers.record_client(CLIENT, BEGIN)
    assert callers.deadline is not None and callers.pop_inactive(callers.deadline) == [CLIENT]


def test_relayed_message_does_not_make_a_connected_caller_absent() -> None:
    callers = called("client")
    callers.on_relayed_message(peer_of("client"), BEGIN)
    assert not callers.is_disconnected(peer_of("client"), BEGIN + RECONNECT_GRACE_NS)


def test_messages_of_a_departed_client_are_abandoned_if_they_can_be_resent() -> None:
    """The check runs twice a second while messages are running."""
    for can_reject in (False, True):
        callers = called("client")
        presence = Presence(callers, {peer_of("client"): [JOB]})
        presence.watch(BEGIN)
        assert presence.deadline == BEGIN + CHECK_INTERVAL_NS
        callers.on_disconnected(peer_of("client"), BEGIN)
        assert presence.tick(BEGIN + CHECK_INTERVAL_NS, can_reject=can_reject, has_work=True) == []
        given_back = presence.tick(BEGIN + RECONNECT_GRACE_NS, can_reject=can_reject, has_work=False)
        assert given_back == [Abandon(JOB, is_over=False)] * can_reject and presence.deadline is None
