"""The round trip that a job's window discounts."""

from palm.core.client.window import WINDOW, Window
from palm.core.control import Pong
from palm.core.peers.link import Link
from tests.core.nodes import instance_of


def test_only_an_idle_peers_answers_can_raise_the_networks_round_trip() -> None:
    link = Link(instance_of("one"), 0)
    for in_flight, delay_ns, expected_ns in (0, 30, 30), (1, 500, 30), (1, 20, 20), (0, 80, 80):
        link.destination.in_flight = in_flight
        for number in range(1, 6):
            link.record_ping(number, link.last_received_at)
            link.last_received_at += delay_ns
            link.on_pong(Pong(number))
        assert link.network_rtt_ns == expected_ns


def test_the_round_trip_to_a_leaders_workers_is_not_the_links() -> None:
    """The workers measure it while their functions run."""
    link = Link(instance_of("one"), 0)
    link.record_ping(1, link.last_received_at)
    link.last_received_at += 30
    link.on_pong(Pong(1, worker_trip_us=500_000))
    assert link.network_rtt_ns == 30


def test_a_window_that_grew_after_a_slow_handshake_shrinks_when_a_ping_corrects_it() -> None:
    window = Window(WINDOW, 1 << 30)
    window.record_round_trip(200_000_000)
    window.resize(WINDOW, 80_000_000)
    window.record_round_trip(195_000_000)
    assert window.size == 2 * WINDOW
    window.record_round_trip(100_000)
    assert window.size == WINDOW
