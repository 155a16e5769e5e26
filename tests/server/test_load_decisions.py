"""Load shedding, ejection and rate limits rest on recent evidence."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections import Counter
from itertools import pairwise

import pytest

import palm
from palm import RegisteredServer
from palm.testing import simulate


@pytest.fixture
def log():
    """The start time and host of each call of a function."""
    return []


@pytest.fixture
def server(log):
    class Work(RegisteredServer):
        def __init__(self):
            self.lock, self.load_s = threading.Lock(), 3

        def nap(self, payload):
            log.append((time.time(), socket.gethostname()))
            if payload == b"outage" and socket.gethostname() == "work[0]":
                raise ConnectionError
            time.sleep(0.01 if payload == b"outage" else float(payload))
            return payload

        @palm.function(concurrency=4)
        def predict(self, payload):
            with self.lock:
                time.sleep(self.load_s)
                self.load_s = 0
            return self.nap(payload)

        @palm.function(rate="6/min")
        def scarce(self, payload):
            return self.nap(payload)

        @palm.function(rate="6/min")
        async def scarce_async(self, payload):
            return self.nap(payload)

        @palm.function(rate="20/s")
        async def rated(self, payload):
            await asyncio.sleep(0.05)
            return payload

    return Work


def burst(sim, clients, route, payloads, *, gap_s=0.0, **limit):
    """Make concurrent calls, and count their outcomes by the name of the error."""

    async def call(number, payload):
        await asyncio.sleep(number * gap_s)
        try:
            await clients[number % len(clients)].call(route, payload, **limit)
        except palm.PalmError as error:
            return type(error).__name__
        return "answered"

    async def main():
        return Counter(await asyncio.gather(*(call(*item) for item in enumerate(payloads))))

    return sim.complete(main())


@pytest.mark.parametrize("rest_s", [0.1, 70])
def test_slow_spell_does_not_make_an_idle_server_reject_calls(server, rest_s):
    with simulate(server, name="work", seed=1, service_s=0) as sim:
        clients = [sim.async_client(host=f"web{number}") for number in range(8)]
        assert burst(sim, clients, "work.nap", [b"2"] * 8, deadline=30) == {"answered": 8}
        sim.run(rest_s)
        assert burst(sim, clients, "work.nap", [b"0.01"] * 8, deadline=1) == {"answered": 8}


def test_cold_start_with_concurrency_rejects_nothing(server):
    with simulate(server, name="work", seed=1, service_s=0) as sim:
        clients = [sim.async_client(host=f"web{number}") for number in range(8)]
        assert burst(sim, clients, "work.predict", [b"0.01"] * 24, deadline=4.5) == {"answered": 24}


@pytest.mark.parametrize(("instances", "bad_calls", "pause_s"), [(4, 3, 0), (4, 3, 2), (2, 1, 0), (8, 20, 0.5)])
def test_bad_input_ejects_no_instance(server, log, instances, bad_calls, pause_s):
    with simulate(server, name="work", instances=instances, seed=1, service_s=0) as sim:
        client = sim.client()
        for _ in range(bad_calls):
            with pytest.raises(palm.HandlerFailed):
                client.call("work.nap", b"bad")
        sim.run(pause_s)
        began = sim.now
        assert len(list(client.map([b"10"] * instances, "work.nap"))) == instances
        assert sim.now - began < 11


def test_ejection_is_forgotten_by_an_idle_client(server, log):
    with simulate(server, name="work", instances=3, seed=1, service_s=0) as sim:
        client = sim.client()
        assert 290 < len(list(client.map([b"outage"] * 300, "work.nap", errors="skip"))) < 296
        sim.run(120)
        log.clear()
        list(client.map([b"1"] * 6, "work.nap"))
        assert max(at for at, host in log if host == "work[0]") - log[0][0] < 1.1
        assert sorted(Counter(host for _, host in log).values()) == [2, 2, 2]


@pytest.mark.parametrize("function", ["scarce", "scarce_async"])
def test_calls_below_the_rate_find_an_instance_with_an_unused_share(server, function):
    with simulate(server, name="work", instances=6, seed=1, service_s=0) as sim:
        clients = [sim.async_client(host=f"web{number}") for number in range(5)]
        sim.run(1)
        assert burst(sim, clients, f"work.{function}", [b"0"] * 10, gap_s=13, deadline=4) == {"answered": 10}


def test_job_uses_all_of_a_low_rate_and_no_more(server, log):
    with simulate(server, name="work", instances=3, seed=1, service_s=0) as sim:
        sim.run(1)
        list(sim.client().map([b"0"] * 9, "work.scarce"))
        assert all(-0.02 < at - log[0][0] - index // 3 * 30 < 4 for index, (at, _) in enumerate(log))


def test_job_does_not_time_out_behind_a_low_rate_at_a_later_stage(server, monkeypatch):
    monkeypatch.setattr("palm.messaging.jobs.result_wait.STALL_TIMEOUT_S", 20)
    with simulate(server, name="front", seed=1, service_s=0) as sim:
        sim.serve(server, name="work", instances=3, service_s=0)  # each may make a call every 30 s
        sim.run(1)
        assert len(list(sim.client().map([b"0"] * 4, ["front.nap", "work.scarce"]))) == 4


@pytest.mark.parametrize("stop", ["drain", "crash"])
def test_replacement_keeps_to_the_rate(server, log, stop):
    with simulate(server, name="work", seed=1, service_s=0) as sim:
        client = sim.client()
        for _ in range(3):
            client.call("work.scarce", b"0")
            sim.run(0.1)
            getattr(sim, stop)("work[0]")
            sim.run(1)
            sim.restart("work[0]")
        assert all(9.98 < later - earlier < 21 for (earlier, _), (later, _) in pairwise(log))


@pytest.mark.parametrize(("rate", "interval_s"), [("20/min", 3), ("3/min", 20)])
def test_replacement_applies_a_changed_rate_at_once(server, log, rate, interval_s):
    class Changed(server):
        @palm.function(rate=rate)
        def scarce(self, payload):
            return self.nap(payload)

    with simulate(server, name="work", seed=1, service_s=0) as sim:
        client = sim.client()
        client.call("work.scarce", b"0")
        sim.run(0.1)
        sim.upgrade("work", Changed).wait()
        client.call("work.scarce", b"0")
        assert log[1][0] - log[0][0] == pytest.approx(interval_s, abs=0.1)


@pytest.mark.parametrize("clients", [1, 6])
def test_coroutine_over_its_rate_is_rejected_early(server, clients):
    with simulate(server, name="work", instances=2, seed=1, service_s=0) as sim:
        callers = [sim.async_client(host=f"web{number}") for number in range(clients)]
        sim.run(1)
        outcomes = burst(sim, callers, "work.rated", [b""] * 240, gap_s=1 / 60, deadline=2)
        assert outcomes["answered"] >= 100 and outcomes["OverloadedDeadline"] >= 0.85 * (240 - outcomes["answered"])
