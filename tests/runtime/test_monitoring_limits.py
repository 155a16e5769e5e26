"""Monitoring stays correct and bounded with many clients, many routes and malformed input."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm import RegisteredServer
from palm.core.message import Peer
from palm.core.route import parse_route
from palm.gateway.instance_health import HealthReports
from palm.runtime.client.counter_merger import MAX_ABSENT_SOURCES, CounterMerger, Reading
from palm.runtime.client.observer import observe
from palm.runtime.client.tally import Tally, length_of
from palm.runtime.instance_monitor import MAX_STORED_BYTES
from palm.testing import simulate
from palm.wire.client_record import MAX_ROUTES, OTHER_ROUTES, RouteCounts, decode_client
from palm.wire.control import decode_control
from palm.wire.frame import unpack
from palm.wire.monitoring import ClientReport, decode_monitoring, encode_monitoring


class Echo(RegisteredServer):
    def echo(self, message: bytes) -> bytes:
        return message


def test_a_process_that_was_forgotten_is_not_counted_twice() -> None:
    merger = CounterMerger[str]()
    merger.add([], 0)
    merger.add([Reading("frozen", 5, {"f": [7]})], 10)
    merger.add([Reading(str(number), 1, {"f": [1]}) for number in range(MAX_ABSENT_SOURCES + 1)], 20)
    merger.add([], 30)
    merger.add([Reading("frozen", 35, {"f": [7]})], 40)
    merger.add([Reading("frozen", 45, {"f": [9]})], 50)
    assert merger.totals == {"f": (MAX_ABSENT_SOURCES + 1 + 9,)}


def test_routes_beyond_the_limit_are_added_up() -> None:
    tally = Tally({}, lambda number: None)
    for number in range(MAX_ROUTES + 5):
        tally.add(parse_route(f"server{number}.f"), RouteCounts(expired=1))
    counts = tally.by_route()
    assert len(counts) == MAX_ROUTES + 1 and counts[OTHER_ROUTES].expired == 5


def test_a_source_whose_len_raises_has_no_length() -> None:
    class Stream:
        def __len__(self) -> int:
            raise TypeError("the dataset is iterable")

    assert [length_of(source) for source in (Stream(), iter([1]), range(3))] == [None, None, 3]


def test_an_instance_drops_the_oldest_reports_to_keep_its_answer_in_one_frame() -> None:
    record = json.dumps({"name": "large", "host": "h", "serial": 1}).encode().ljust(400_000)
    [frame] = encode_monitoring(ClientReport(record))
    [body] = decode_control(unpack(frame)[1])
    assert isinstance(body, bytes)
    with simulate(Echo, name="echo", seed=1) as sim:
        sim.run(1)
        serving = sim.instance("echo[0]").serving
        assert serving is not None
        for number in range(50):
            serving.monitor.on_message(Peer(f"client{number}"), body)
        clients = sim.client().operate(observe).clients
    kept = [peer for peer, view in clients.items() if view.record.name == "large"]
    assert kept == [f"client{number}" for number in range(50 - MAX_STORED_BYTES // len(record), 50)]


def test_health_reports_do_not_make_an_instance_measure_its_usage() -> None:
    """That lists all processes of the machine, and each gateway asks once a second."""
    measured = []
    with simulate(Echo, name="echo", seed=1) as sim:
        client = sim.client()
        client.call("echo.echo", b"")
        sim.instance("echo[0]").serving.monitor._usage = lambda: measured.append(1)

        async def ask_for_health(engine):
            with engine.inbox.open_query() as (number, reports):
                health = HealthReports(engine, ["echo"], number, reports)
                while not health.have_all_reported():
                    health.refresh()
                    await engine.host.sleep(100_000_000)

        client.operate(ask_for_health)
        assert not measured
        client.operate(observe)
        assert measured


@given(st.binary())
def test_arbitrary_bytes_are_not_a_monitoring_message(body: bytes) -> None:
    assert decode_monitoring(body) is None


@pytest.mark.parametrize(
    "fields", [{"backlog": {"s": -1}}, {"backlog": [1]}, {"routes": {"s.f": "x"}}, {"routes": {"s.f": [1e999]}}]
)
def test_a_report_with_invalid_counts_is_ignored(fields: dict[str, object]) -> None:
    assert decode_client(json.dumps({"name": "n", "host": "h", **fields}).encode()) is None
