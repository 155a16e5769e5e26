"""Every metric, checked against the ledgers and against what the functions did, under generated faults."""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import palm
from palm import RegisteredServer
from palm.errors import NoSuchServer, WaitTimeout
from palm.gateway.metrics import exposition
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observer
from palm.testing import Simulation, simulate
from tests.support.examples import scaled

SECOND_NS = 1_000_000_000
WORK_S = 0.2
INSTANCES = ("first[0]", "first[1]", "second[0]", "second[1]")

Scrape = dict[str, float]
Fault = tuple[float, str, str, float]
"""When, the kind, the instance, and for how many seconds."""

FAULTS = st.lists(
    st.tuples(
        st.integers(0, 24).map(lambda halves: halves / 2),
        st.sampled_from(["crash", "drain", "freeze", "cut", "registry"]),
        st.sampled_from(INSTANCES),
        st.sampled_from([1.0, 8.0]),  # 8 s is longer than a lease
    ),
    min_size=1,
    max_size=3,
    unique_by=(lambda fault: fault[2], lambda fault: fault[1] == "registry" or fault),
)


def scrape_repeatedly(sim: Simulation) -> list[Scrape]:
    """Scrape as the gateway does. The returned list grows while the simulation runs."""
    sim.run(1)
    engine, scrapes = sim.client().connect(), list[Scrape]()

    async def scrape() -> None:
        observer, totals = Observer(engine), ClusterTotals()
        while not engine.driver.is_closed:
            observation = await observer.observe()
            totals.record(observation, engine.host.now() / SECOND_NS)
            samples = (line.rpartition(" ") for line in exposition(observation, totals).splitlines() if line[0] != "#")
            scrapes.append({series: float(value) for series, _, value in samples})
            await engine.host.sleep(2 * SECOND_NS)

    engine.host.spawn(scrape(), "scrape")
    sim.run(3)
    return scrapes


def total(scrape: Scrape, name: str, **labels: str) -> float:
    wanted = [f'{label}="{value}"' for label, value in labels.items()]
    values = [
        value
        for series, value in scrape.items()
        if series.partition("{")[0] == name and all(map(series.__contains__, wanted))
    ]
    assert values, f"there is no series {name} with {labels}"
    return sum(values)


def worker_class(calls: Counter[str]) -> Callable[[], object]:
    """A server that counts what it does in `calls`."""

    class Worker(RegisteredServer):
        def work(self, message: bytes) -> bytes:
            time.sleep(WORK_S)
            calls["ended"] += 1
            if message == b"bad":
                calls["failed"] += 1
                raise ValueError("a bad message")
            return message

        @palm.function(retries=1, backoff=1)
        def flaky(self, message: bytes) -> bytes:
            time.sleep(0.05)
            if not calls[f"tried {message!r}"]:
                calls[f"tried {message!r}"] += 1
                calls["retried"] += 1
                raise ConnectionError("try again")
            return message

        def slow(self, message: bytes) -> bytes:
            time.sleep(0.5)
            return message

        @palm.function(process=True)
        def crash(self, message: bytes) -> bytes:

            os._exit(9)

    return Worker


def inject(sim: Simulation, fault: Fault) -> None:
    after_s, kind, instance, seconds = fault
    at = sim.now + after_s
    actions: dict[str, Callable[[], object]] = {
        "crash": lambda: sim.crash(instance),
        "drain": lambda: sim.drain(instance),
        "freeze": lambda: sim.freeze(instance, seconds),
        "cut": lambda: sim.cut(f"* <-> {instance}", seconds),
        "registry": lambda: sim.registry_down(seconds),
    }
    sim.at(at, actions[kind])
    if kind in ("crash", "drain"):
        sim.at(at + 25, lambda: sim.instance(instance).is_up or sim.restart(instance))


@settings(max_examples=scaled(8))
@given(faults=FAULTS, seed=st.integers(0, 1000))
@example(faults=[], seed=0)
@example(faults=[(2.0, "freeze", "first[0]", 8.0), (4.0, "cut", "second[1]", 8.0)], seed=1)
@example(
    faults=[(1.0, "registry", "first[0]", 8.0), (3.0, "crash", "second[0]", 1.0), (3.0, "crash", "second[1]", 1.0)],
    seed=2,
)
def test_metrics_agree_with_the_ledgers(faults: list[Fault], seed: int) -> None:
    """Callers' outcomes are exact. Functions' counts are exact unless an instance exits, and are never too high. No
    counter ever falls, and no series disappears."""
    calls = Counter[str]()
    with simulate(worker_class(calls), name="first", instances=2, seed=seed) as sim:
        sim.serve(worker_class(calls), name="second", instances=2)
        scrapes = scrape_repeatedly(sim)
        for fault in faults:
            inject(sim, fault)
        clients = [sim.client(timeout=120), sim.client(timeout=120)]
        options: list[tuple[Any, list[bytes], dict[str, Any]]] = [
            (["first.work", "second.work"], [b"good", b"good", b"bad"] * 10, {"window": 4}),
            (["first.flaky"], [b"%d" % number for number in range(10)], {}),
            (["second.slow"], [b""] * 20, {"deadline": 2}),
            (["first.crash"], [b""], {}),
        ]
        jobs = {}
        for number, (route, payloads, more) in enumerate(options):
            client = clients[number % 2]
            client.submit(jobs.setdefault(" -> ".join(route), client.job(payloads, route, errors="skip", **more)))
        ledgers = {route: job.wait() for route, job in jobs.items()}
        sim.run(max(8, 50 - sim.now) if faults else 8)
        alive = {server: sum(sim.instance(f"{server}[{i}]").is_up for i in (0, 1)) for server in ("first", "second")}

    for before, after in pairwise(scrapes):
        assert [series for series in before if series not in after and "stalled" not in series] == []
        counters = [series for series in before if re.match(r"\w+_(total|bucket|count|sum)\{", series)]
        assert [series for series in counters if after[series] < before[series]] == []
    last = scrapes[-1]
    for route, ledger in ledgers.items():
        outcomes = ("delivered", "errored", "expired", "dead_lettered")
        assert [total(last, f"palm_messages_{name}_total", route=route) for name in outcomes] == list(ledger[1:5]), (
            route
        )
    assert ledgers["second.slow"].expired and (faults or ledgers["first.crash"].dead_lettered)
    assert {server: total(last, "palm_instances", server=server) for server in alive} == alive
    assert total(last, "palm_backlog_messages") == total(last, "palm_messages_in_flight") == 0
    assert total(last, "palm_registry_up") == 1

    counted = {
        "ended": total(last, "palm_messages_total", function="work"),
        "failed": total(last, "palm_messages_failed_total", function="work"),
        "retried": total(last, "palm_messages_retried_total", function="flaky"),
    }
    assert all(counted[name] <= calls[name] for name in counted)
    kinds = {fault[1] for fault in faults}
    # Limit in docs/monitoring.md: "Messages that an instance handles between the last poll and its exit are missing
    # from the function metrics."
    if not kinds & {"crash", "drain"}:
        assert counted == {name: calls[name] for name in counted}
    ran_s = total(last, "palm_function_seconds_total", function="work")
    assert total(last, "palm_message_seconds_count", function="work") == counted["ended"]
    assert ran_s + total(last, "palm_queue_seconds_total", function="work") == pytest.approx(
        total(last, "palm_message_seconds_sum", function="work")
    )
    if "freeze" not in kinds:  # a function that is frozen takes that much longer
        assert ran_s == pytest.approx(WORK_S * counted["ended"], rel=0.05)


def test_function_time_is_right_while_a_long_queue_is_worked_off() -> None:
    """It is credited message by message, also in the middle of a large frame."""
    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        scrapes, client = scrape_repeatedly(sim), sim.client()
        assert len(list(client.map([b""] * 90, "first.work"))) == 90
    during = [one for one in scrapes if 0 < total(one, "palm_messages_total") < 90]
    assert len(during) > 5
    for one in during:
        assert total(one, "palm_function_seconds_total") == pytest.approx(
            WORK_S * total(one, "palm_messages_total"), abs=WORK_S
        )


def test_calls_that_time_out_count_as_expired() -> None:
    """No ledger has them, and the second was never sent. Both count, although their client exits at once."""
    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        scrapes, client = scrape_repeatedly(sim), sim.client()
        with pytest.raises(WaitTimeout):
            client.call("first.slow", b"", timeout=0.1)
        with pytest.raises(NoSuchServer):
            client.call("absent.f", b"", timeout=0.1)
        client.close()
        sim.run(5)
    assert [total(scrapes[-1], "palm_messages_expired_total", server=name) for name in ("first", "absent")] == [1, 1]


def test_calls_rejected_as_overloaded_count_as_rejected_and_as_expired() -> None:
    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        scrapes, client = scrape_repeatedly(sim), sim.async_client()

        async def overload() -> list[Any]:
            calls = []
            for _ in range(100):
                calls.append(asyncio.create_task(client.call("first.slow", b"", deadline=2)))
                await asyncio.sleep(0.1)
            return await asyncio.gather(*calls, return_exceptions=True)

        outcomes = sim.complete(overload())
        sim.run(5)
    rejected, errors = (sum(isinstance(one, kind) for one in outcomes) for kind in (palm.Overloaded, palm.PalmError))
    assert total(scrapes[-1], "palm_messages_rejected_total") == rejected > 0
    assert total(scrapes[-1], "palm_messages_expired_total") == errors


@pytest.mark.parametrize("route", [["slow.nap"], ["first.work", "slow.nap"]])
@pytest.mark.parametrize("kind", [RegisteredServer, palm.ButterflyServer])
def test_every_unfinished_message_is_in_flight_or_in_the_backlog(kind: Any, route: list[str]) -> None:
    """It may wait in the client, in the previous stage, or in a leader."""

    class Slow(kind):  # type: ignore[misc]  # the base class is a parameter
        def nap(self, message: bytes) -> None:
            time.sleep(1000)

    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        sim.serve(Slow, name="slow", instances=3)
        scrapes, client = scrape_repeatedly(sim), sim.client()
        client.submit(job := client.job([b""] * 100, route))
        sim.run(20)
        names = ("palm_backlog_messages", "palm_messages_in_flight")
        assert sum(total(scrapes[-1], name, server="slow") for name in names) == 100
        job.cancel()


def test_a_lost_server_reads_zero_and_its_backlog_stays_visible() -> None:
    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        scrapes, client = scrape_repeatedly(sim), sim.client()
        client.submit(job := client.job([b""] * 5000, "first.work", window=16))
        sim.run(5)
        sim.crash("first[0]")
        sim.run(20)
        assert total(scrapes[-1], "palm_instances", server="first") == 0
        assert total(scrapes[-1], "palm_backlog_messages", server="first") == 5000 - job.ledger.delivered
        assert total(scrapes[-1], "palm_job_stalled_seconds", route="first.work") > 15
        job.cancel()


def test_counting_continues_while_the_registry_is_down() -> None:
    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        scrapes, client = scrape_repeatedly(sim), sim.client()
        client.call("first.work", b"")
        sim.registry_down(60)
        sim.run(10)
        client.call("first.work", b"")
        sim.run(10)
        names = ("palm_registry_up", "palm_instances", "palm_messages_total", "palm_messages_delivered_total")
        assert [total(scrapes[-1], name) for name in names] == [0, 1, 2, 2]


def test_a_new_gateway_leaves_out_what_happened_before_it() -> None:
    """That holds for a client that has been idle for long, too."""
    with simulate(worker_class(Counter()), name="first", seed=1) as sim:
        client = sim.client()
        assert len(list(client.map([b""] * 20, "first.work"))) == 20
        sim.run(200)
        scrapes = scrape_repeatedly(sim)
        client.call("first.work", b"")
        sim.run(5)
    assert [total(scrapes[-1], name) for name in ("palm_messages_total", "palm_messages_delivered_total")] == [1, 1]
