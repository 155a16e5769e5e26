"""An error says truthfully whether a function may have run, and the wait for a lost answer is bounded."""

from __future__ import annotations

import asyncio
import pickle
import time

import pytest

import palm
from palm import RegisteredServer
from palm.core.peers.subset import MIN_SUBSET
from palm.gateway.problems import details, retry_after_s
from palm.testing import Simulation, simulate


class Bank(RegisteredServer):
    def nap(self, payload):
        time.sleep(float(payload))
        return payload

    @palm.function(timeout=1)
    def timed(self, payload):
        return self.nap(payload)

    @palm.function(at_most_once=True)
    def once(self, payload):
        return self.nap(payload)

    @palm.function(rate="1/min")
    def scarce(self, payload):
        return payload

    def fail(self, payload):
        self.nap(payload)
        raise ValueError("declined")

    def unencodable(self, payload):
        return object()

    async def linger(self, payload):
        await asyncio.sleep(5)
        return payload


class Shop(RegisteredServer):
    @palm.middleware
    def check(self, call):
        if call.function == "private":
            raise palm.Forbidden("staff only")

    def private(self, payload):
        return payload

    @palm.function(concurrency=4)
    def relay(self, payload):
        route, _, rest = payload.partition(b" ")
        return self.call(route.decode(), rest, timeout=5)


@pytest.fixture
def sim():
    with simulate(Bank, name="bank", seed=1, service_s=0) as sim:
        sim.serve(Shop, name="shop", service_s=0)
        sim.run(1)
        yield sim


def submit(client, payloads, route, **options):
    return client.submit(client.job(payloads, route, **options))


def error_of(client, route, payload, **limit):
    with pytest.raises(palm.PalmError) as caught:
        client.call(route, payload, **limit)
    return caught.value


@pytest.mark.parametrize(
    ("route", "payload", "kind", "definite"),
    [
        ("bank.nap", b"3", palm.DeadlineExpired, False),
        ("bank.timed", b"3", palm.HandlerFailed, False),
        ("bank.unencodable", b"", palm.HandlerFailed, False),
        ("bank.fail", b"0", palm.HandlerFailed, True),
        ("shop.private", b"0", palm.Forbidden, True),
        (["bank.nap", "shop.private"], b"0", palm.Forbidden, False),
    ],
    ids=["deadline", "function timeout", "bad result", "raised", "forbidden", "forbidden at a later stage"],
)
def test_error_is_definite_only_if_the_outcome_is_known(sim, route, payload, kind, definite):
    error = error_of(sim.client(), route, payload, deadline=2)
    assert (type(error), error.definite, pickle.loads(pickle.dumps(error)).definite) == (kind, definite, definite)


def test_message_that_expires_before_it_is_sent_is_definite(sim):
    errors = submit(sim.client(), [b"3"] * 3, "bank.nap", deadline=1, errors="yield", ordered=True)
    assert [error.definite for error in errors] == [False, False, True]


def test_failure_of_a_second_attempt_is_not_definite(sim):
    sim.at(sim.now + 1, lambda: sim.restart("bank[0]"))
    error = error_of(sim.client(), "bank.fail", b"2")
    assert (error.kind, error.attempt, error.definite) == ("ValueError", 2, False)


def test_missing_server_is_not_definite_if_it_died_with_the_call(sim):
    sim.at(sim.now + 1, lambda: sim.crash("bank[0]"))
    error = error_of(sim.client(), "bank.nap", b"2", timeout=10)
    assert (type(error), error.definite) == (palm.NoSuchServer, False)


def test_call_that_is_rejected_after_an_earlier_stage_is_not_overloaded(sim):
    client = sim.client()
    client.call("bank.scarce", b"0")
    first, later = (error_of(client, route, b"0", timeout=5) for route in ("bank.scarce", ["bank.nap", "bank.scarce"]))
    assert isinstance(first, palm.Overloaded) and first.definite
    assert type(later) is palm.WaitTimeout and not later.definite and "is overloaded" in str(later)


@pytest.mark.parametrize("depth", [1, 2])
def test_caller_sees_why_a_nested_call_was_rejected(sim, depth):
    client, prefix = sim.client(), b"shop.relay " * (depth - 1)
    client.call("bank.scarce", b"")
    shed = error_of(client, "shop.relay", prefix + b"bank.scarce")
    forbidden = error_of(client, "shop.relay", prefix + b"shop.private")
    raised = error_of(client, "shop.relay", prefix + b"bank.fail 0")
    assert {type(shed), type(forbidden), type(raised)} == {palm.HandlerFailed}
    assert isinstance(shed.__cause__, palm.Overloaded) and isinstance(forbidden.__cause__, palm.Forbidden)
    assert 59 < shed.retry_after == retry_after_s(shed) == details(shed)["retry_after"] <= 60
    assert [
        (p["status"], p["error"], p.get("cause"), p["definite"]) for p in map(details, (shed, forbidden, raised))
    ] == [
        (503, "HandlerFailed", "Overloaded", False),
        (403, "HandlerFailed", "Forbidden", False),
        (500, "HandlerFailed", None, True),
    ]


def test_lost_answer_ends_in_a_bounded_time_on_a_busy_server(sim):
    visits = submit(sim.client(host="web"), [b""] * 100, "bank.linger", window=2)
    client, began = sim.client(host="billing"), sim.now
    sim.at(began + 0.5, lambda: sim.cut("billing <-> bank[0]", 2))
    with pytest.raises(palm.FateUnknown):
        list(client.map([b"1"], "bank.once"))
    assert sim.now - began < 36
    visits.job.cancel()


def test_job_whose_later_stage_is_gone_times_out_although_the_first_is_busy(sim):
    visits = submit(sim.client(host="web"), [b""] * 100, "bank.linger", window=2)
    began = sim.now
    sim.at(began + 0.5, lambda: sim.crash("shop[0]"))
    with pytest.raises(palm.WaitTimeout, match="no live instance of shop"):
        list(sim.client().map([b"1"], ["bank.nap", "shop.relay"]))
    assert sim.now - began < 65
    visits.job.cancel()


def test_deadline_holds_while_the_server_is_missing(sim):
    began = sim.now
    assert isinstance(error_of(sim.client(), "nobody.home", b"", deadline=0.3), palm.NoSuchServer)
    assert sim.now - began < 0.35


def slow(self, payload):
    time.sleep(30 if payload == b"slow" else 0)
    return payload


class Parallel(palm.ButterflyServer):
    run = slow


class Scattering(palm.ScatterGatherServer):
    run = slow

    def scatter(self, payload):
        yield from (payload, b"")

    def gather(self, results):
        return results[0]


class Plain(RegisteredServer):
    run = slow

    def split(self, payload):
        yield from (payload, b"")


class InOrder(palm.SinkServer):
    join = "order"
    run = slow


@pytest.mark.parametrize(
    ("server", "route"),
    [
        (Plain, ["plain.split", "work.run"]),
        (Parallel, ["work.run"]),
        (Scattering, ["work.run"]),
        (InOrder, ["plain.split", "work.run"]),
        (InOrder, ["plain.split", "plain.run", "work.run"]),
    ],
)
def test_long_at_most_once_message_is_not_taken_for_lost(server, route, monkeypatch):
    """The message outlasts the stall timeout, and the timeout for confirmation after idle connections have closed."""
    monkeypatch.setattr("palm.core.client.resending.LOST_AFTER_NS", 10 * 10**9)
    monkeypatch.setattr("palm.messaging.jobs.result_wait.STALL_TIMEOUT_S", 20)
    with Simulation(seed=1) as sim:
        sim.serve(server, name="work", instances=MIN_SUBSET + 1, functions=["run"], service_s=0)
        if "plain.split" in route:
            sim.serve(Plain, name="plain", instances=2, service_s=0)
        sim.run(2)
        assert b"slow" in list(submit(sim.client(), [b"slow", b"quick"], route, at_most_once=True))
