"""The warning that a job's default window leaves slots idle. Most tests scale the default down to 32, to be cheap."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

import palm
from palm.core.client.window import Unset
from palm.testing import Simulation

DEFAULT = Unset(32)


def pages(base: type = palm.RegisteredServer, **options: object) -> type:
    class Pages(base):
        @palm.function(**options)
        async def fetch(self, seconds: float) -> float:
            await asyncio.sleep(seconds)
            return seconds

        @palm.function(batch=10)
        def embed(self, seconds: list[float]) -> list[float]:
            time.sleep(seconds[0])
            return seconds

    return Pages


class Archive(palm.RegisteredServer):
    def quick(self, seconds: float) -> float:
        return seconds

    def slow(self, seconds: float) -> float:
        time.sleep(1)
        return seconds


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with Simulation(seed=1) as sim:
        yield sim


def serve(sim: Simulation, server: type, instances: int = 2) -> None:
    sim.serve(server, instances=instances, service_s=0)
    sim.run(1)


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [text for text in caplog.messages if "Client(window=...)" in text]


def test_default_window_stays_at_1024_and_warns_after_two_seconds(sim, caplog) -> None:
    serve(sim, pages(concurrency=600))
    with closing(sim.client().map([4.0] * 1200, "pages.fetch")):
        sim.run(2)
        assert not warnings_in(caplog)
        sim.run(1)
        assert sim.count("handling") == 1024
    [text] = warnings_in(caplog)
    assert "pages.fetch can run 1,200 messages" in text and "Client(window=1200)" in text


def test_each_client_warns_once_for_each_route(sim, caplog) -> None:
    serve(sim, pages(concurrency=10), instances=4)
    one, other = sim.client(window=DEFAULT), sim.client(window=DEFAULT)
    counts = []
    for client, route in (one, "pages.fetch"), (one, "pages.fetch"), (one, "pages.embed"), (other, "pages.fetch"):
        list(client.map([6.0] * 40, route))
        counts.append(len(warnings_in(caplog)))
    assert counts == [1, 1, 2, 3]


@pytest.mark.parametrize(
    ("options", "window", "route", "payloads", "warns"),
    [
        pytest.param({"concurrency": 17}, DEFAULT, "pages.fetch", [0.7] * 160, True, id="always refilled"),
        pytest.param({"concurrency": 17}, DEFAULT, "pages.fetch", [1.5] * 40, False, id="briefly full"),
        pytest.param({"concurrency": 17}, DEFAULT, "pages.fetch", [3.0] * 31, False, id="never full"),
        pytest.param({"concurrency": 17}, DEFAULT, "pages.fetch", [5.0] + [0.0] * 40, False, id="full of results"),
        pytest.param({"concurrency": 17}, 32, "pages.fetch", [3.0] * 40, False, id="explicit window"),
        pytest.param({"concurrency": 16}, DEFAULT, "pages.fetch", [3.0] * 40, False, id="all slots used"),
        pytest.param({"concurrency": 17, "rate": "99/s"}, DEFAULT, "pages.fetch", [3.0] * 40, False, id="rate"),
        pytest.param({}, DEFAULT, "pages.fetch", [3.0] * 40, False, id="no declared slots"),
        pytest.param({}, DEFAULT, "pages.embed", [3.0] * 40, False, id="all batches full"),
        pytest.param({"concurrency": 17}, DEFAULT, ["archive.quick", "pages.fetch"], [3.0] * 40, True, id="later"),
        pytest.param({"concurrency": 17}, DEFAULT, ["pages.fetch", "archive.slow"], [0.0] * 40, False, id="bottleneck"),
    ],
)
def test_job_warns_only_if_its_default_window_leaves_slots_idle(sim, caplog, options, window, route, payloads, warns):
    sim.serve(Archive, service_s=0)
    serve(sim, pages(**options))
    list(sim.client(window=window).map(payloads, route, ordered=True))
    assert len(warnings_in(caplog)) == warns


@pytest.mark.parametrize(("concurrency", "warns"), [(16, False), (17, True)])
def test_slots_of_a_parallel_server_are_those_of_its_workers(sim, caplog, concurrency, warns) -> None:
    serve(sim, pages(palm.ButterflyServer, concurrency=concurrency), instances=3)
    list(sim.client(window=DEFAULT).map([3.0] * 40, "pages.fetch"))
    assert len(warnings_in(caplog)) == warns


def test_named_job_warns_too(sim, caplog) -> None:
    serve(sim, pages(concurrency=17))
    sim.client(window=DEFAULT).run("crawl", [3.0] * 40, "pages.fetch")
    assert len(warnings_in(caplog)) == 1
