"""Each fault in docs/guarantees.md loses no message, and costs no more than the delay that the page states."""

from __future__ import annotations

import time

import pytest

import palm
from palm.testing import Simulation, simulate


def same(self, message: bytes) -> bytes:
    time.sleep(0.1)
    return message


class Echo(palm.RegisteredServer):
    run = same


class Shared(palm.ButterflyServer):
    run = same


def cut_from_workers(sim, leader):
    for worker in {"echo[0]", "echo[1]", "echo[2]"} - {leader}:
        sim.cut(f"{leader} <-> {worker}", 20)


USUAL_S = 0.2
"""The latency without a fault: the run times of a message and of the one ahead of it."""

FAULTS = {
    "killed": (Echo, Simulation.crash, 0, 1),
    "silent": (Echo, lambda sim, target: sim.freeze(target, 20), 3, 5),
    "cannot send": (Echo, lambda sim, target: sim.cut(f"{target} -> web", 20), 3, 10),
    "cannot receive": (Echo, lambda sim, target: sim.cut(f"web -> {target}", 20), 3, 10),
    "leader killed": (Shared, Simulation.crash, 0, 1),
    "leader drains": (Shared, Simulation.drain, 0, 1),
    "leader silent": (Shared, lambda sim, target: sim.freeze(target, 20), 2, 5),
    "leader cut off from workers": (Shared, cut_from_workers, 1, 5),
    "leader cut off from client": (Shared, lambda sim, target: sim.cut(f"{target} <-> web", 20), 1, 5),
    "connection reset": (Echo, lambda sim, target: sim.inject("reset", link=f"web <-> {target}"), 0, 1),
    "frames lost unnoticed": (Echo, lambda sim, target: sim.cut(f"web <-> {target}", 0.3), 3, 5),
    "client cut off": (Echo, lambda sim, target: sim.cut("web <-> *", 12), 11, 14),
    "etcd down": (Echo, lambda sim, target: sim.registry_down(15), -0.1, 0.1),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_fault_costs_the_documented_delay(fault):
    server, inject, min_s, max_s = FAULTS[fault]
    with simulate(server, name="echo", instances=3, seed=1, service_s=0) as sim:
        client = sim.client(timeout=60, host="web")
        sim.run(8)
        target = next((instance.host for instance in client.instances() if instance.role == "leader"), "echo[0]")
        begin = sim.now
        sim.at(begin + 0.55, lambda: inject(sim, target))

        def moments():
            while sim.now < begin + 1.5:
                yield b"%f" % sim.now

        job = client.job(moments(), "echo.run", window=4)
        delays = [sim.now - float(sent) for sent in client.submit(job)]
        assert len(delays) == job.ledger.sent and min_s < max(delays) - USUAL_S < max_s


class Shop(palm.RegisteredServer):
    def nested(self, message: bytes) -> bytes:
        return self.call("echo.run", message)

    def local(self, message: bytes) -> bytes:
        return message


def test_new_client_and_first_nested_call_fail_after_five_seconds_without_etcd():
    with simulate(Echo, name="echo", seed=1) as sim:
        sim.serve(Shop, name="shop")
        client = sim.client()
        client.call("shop.local", b"")
        sim.registry_down(12)
        for caller, route, kind in (
            (sim.client(), "echo.run", "RegistryUnavailable"),
            (client, "shop.nested", "HandlerFailed"),
        ):
            began = sim.now
            with pytest.raises(palm.PalmError) as caught:
                caller.call(route, b"")
            assert type(caught.value).__name__ == kind and 4.9 < sim.now - began < 5.5
        assert caught.value.cause == "RegistryUnavailable"
        sim.run(5)
        assert client.call("shop.nested", b"again") == b"again"


def test_store_stops_answering_after_five_seconds_without_etcd():
    with simulate(Echo, name="echo", instances=3, seed=1) as sim:
        store = sim.client(timeout=2).store("echo")
        store.put("key", b"value")
        sim.registry_down(20)
        sim.run(1)
        assert store.get("key") == b"value"
        sim.run(4)
        with pytest.raises((palm.StoreUnavailable, palm.WaitTimeout)):
            store.get("key")


def test_parallel_server_whose_leader_dies_pauses_until_etcd_is_back():
    with simulate(Shared, name="echo", instances=3, seed=1) as sim:
        client = sim.client()
        sim.run(2)
        client.call("echo.run", b"")
        leader, began = next(one.host for one in client.instances() if one.role == "leader"), sim.now
        sim.registry_down(12)
        sim.crash(leader)
        assert client.call("echo.run", b"late") == b"late" and 12 < sim.now - began < 12 + 15


def test_nested_call_inherits_the_priority():
    class Relay(palm.RegisteredServer):
        def run(self, message: bytes) -> bytes:
            return self.call("echo.run", message)

    with simulate(Echo, name="echo", seed=1, service_s=0) as sim:
        sim.serve(Relay, name="relay", service_s=0)
        client = sim.client()
        bulk = client.map([b""] * 100, "echo.run", priority=1)
        sim.run(1)
        waits = []
        for priority in (0, 2):
            began = sim.now
            client.call("relay.run", b"", priority=priority)
            waits.append(sim.now - began)
        assert waits[0] > 0.8 and waits[1] < 0.25
        bulk.job.cancel()


@pytest.mark.parametrize("function", ["retried", "batched"])
def test_rate_counts_each_retry_and_each_batch(function):
    starts = []

    class Limited(palm.RegisteredServer):
        @palm.function(rate="1/s", retries=2)
        def retried(self, message):
            starts.append(time.time())
            raise ConnectionError

        @palm.function(rate="1/s", batch=4)
        def batched(self, messages):
            starts.append(time.time())
            return messages

    with simulate(Limited, name="limited", seed=1) as sim:
        list(sim.client().map([b""] * (12 if function == "batched" else 1), f"limited.{function}", errors="skip"))
    assert [round(at - starts[0]) for at in starts] == [0, 1, 2]


@pytest.mark.parametrize("outage_s", [25, 40])
def test_named_job_survives_a_journal_outage_of_up_to_thirty_seconds(outage_s):
    with simulate(Echo, name="echo", seed=1) as sim:
        client, payloads = sim.client(), [b"%d" % number for number in range(30)]
        sim.at(sim.now + 1, lambda: sim.journal_down(outage_s))
        if outage_s > 30:
            with pytest.raises(palm.errors.JournalError):
                client.run("copy", payloads, "echo.run")
            assert 30 < sim.now < outage_s
            sim.run(outage_s)
        assert client.run("copy", payloads, "echo.run").ledger.delivered == len(payloads)
