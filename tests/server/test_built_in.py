"""The built-in functions in clusters of every kind."""

from __future__ import annotations

import json
import time

from palm import ButterflyServer, SinkServer
from palm.testing.simulate import Simulation, simulate


class Naps(ButterflyServer):
    def nap(self, message: bytes) -> bytes:
        time.sleep(5)
        return message


class Zipped(SinkServer):
    join = "zip"

    def all(self, parts: tuple[bytes | None, ...]) -> bytes:
        return b""


def test_leader_answers_stats_while_all_its_workers_are_busy() -> None:
    with simulate(Naps, name="naps", instances=3, seed=1) as sim:
        client = sim.client()
        results = client.submit(client.job([b"x"] * 8, "naps.nap"))
        client.call("naps._ping", b"x")
        sim.run(7)
        begin = sim.now
        stats = json.loads(client.call("naps._stats", b""))
        assert sim.now - begin < 0.1 and stats["in_flight"] > 2
        assert stats["functions"]["nap"]["count"] == 0, "a leader with workers runs nothing itself"
        assert list(results) == [b"x"] * 8


def test_sink_answers_built_in_functions_without_waiting_for_parts() -> None:
    """It joins only messages for its own functions."""
    with simulate(Zipped, name="zipped", seed=1) as sim:
        assert sim.client().call("zipped._ping", b"x") == b"x"


def test_instance_reports_its_uptime() -> None:
    """The uptime is in milliseconds since the instance started, and not since the machine did."""
    with simulate(Zipped, name="zipped", seed=1) as sim:
        sim.run(5)
        sim.serve(Naps, name="naps")
        sim.run(1.25)
        for server, min_uptime_s in (("zipped", 6.25), ("naps", 1.25)):
            uptime = json.loads(sim.client().call(f"{server}._stats", b""))["uptime_s"]
            assert min_uptime_s < uptime < min_uptime_s + 0.5


def test_cluster_can_use_another_namespace() -> None:
    with Simulation(seed=1) as sim:
        sim.cluster.namespace = "other"
        sim.serve(Naps, name="naps")
        assert sim.client(timeout=5).call("naps._ping", b"x") == b"x"
