"""The round trip that a job's window discounts."""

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
