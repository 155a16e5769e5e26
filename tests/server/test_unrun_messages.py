"""A sender's window grows, and still applies backpressure, when the next stage does not run every message."""

from __future__ import annotations

import pytest

from palm import ReduceServer, RegisteredServer, SinkServer
from palm.testing.simulate import Simulation

PARTS = 100


class Steps(RegisteredServer):
    def many(self, message):
        for number in range(PARTS):
            yield b"%d" % number

    def echo(self, message):
        return message

    def drop(self, message):
        return None

    def fail(self, message):
        raise ValueError("no")


class Count(ReduceServer):
    def add(self, one, other):
        return one


class Zip(SinkServer):
    join = "zip"

    def first(self, parts):
        return parts[0]


class Ordered(SinkServer):
    join = "order"

    def echo(self, message):
        return message


@pytest.mark.parametrize(
    ("route", "messages"),
    [
        (["one.many", "count.add"], 2),
        (["one.many", "zip.first"], 2),
        (["one.many", "ordered.echo"], 2),
        (["ordered.echo", "one.echo"], 200),
        (["one.drop", "two.echo"], 200),
        (["one.drop", "count.add"], 200),
        (["one.many", "two.drop", "one.echo"], 2),
        (["one.echo", "two.fail", "count.add"], 100),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, list) else "",
)
def test_route_is_not_paced_by_the_report_timer(route: list[str], messages: int) -> None:
    """With a window that never grows, 200 messages would take over a second."""
    with Simulation() as sim:
        for name, server in {"one": Steps, "two": Steps, "count": Count, "zip": Zip, "ordered": Ordered}.items():
            if any(stage.startswith(name) for stage in route):
                sim.serve(server, name=name)
        client = sim.client()
        list(client.submit(client.job([b""], route, errors="skip")))
        started = sim.now
        job = client.job([b""] * messages, route, errors="skip")
        list(client.submit(job))
        assert job.ledger.delivered + job.ledger.failed == messages
        assert sim.now - started < 0.2


def test_slow_ordered_sink_slows_its_sender_instead_of_rejecting_parts() -> None:
    with Simulation() as sim:
        sim.serve(Steps, name="one")
        sim.serve(Ordered, name="ordered", service_s=0.001, options={"max_in_flight": 500})
        results = list(sim.client().map([b""] * 10, ["one.many", "ordered.echo"]))
        assert len(results) == 10 * PARTS
        assert sim.count("redelivered") == 0
