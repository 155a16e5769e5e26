"""A worker's warnings about interrupted tasks, and about bursts of tasks without a limit."""

from __future__ import annotations

import asyncio

import pytest

import palm
from palm.testing import simulate


class Reports(palm.RegisteredServer):
    async def build(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def send(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @palm.function(concurrency=150)
    async def limited(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def lines(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [line for line in caplog.messages if text in line]


def test_function_without_a_limit_gets_one_warning_beyond_100_tasks_and_runs_them_all(caplog) -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        for function, count in ("build", 100), ("send", 100), ("limited", 120):
            client.enqueue_many(f"reports.{function}", [60] * count)
        sim.run(1)
        assert not lines(caplog, "concurrency")
        for function in "build", "build", "send":
            client.enqueue(f"reports.{function}", 60, priority=1)
            sim.run(1)
        assert len(client.tasks("running", limit=1000)) == 323
    beginnings = [line.partition(" are ")[0] for line in lines(caplog, "concurrency")]
    assert beginnings == ["101 tasks of reports.build", "101 tasks of reports.send"]
    assert not lines(caplog, "cut off")


def test_takeover_names_the_task_with_the_most_crashes_first(caplog) -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        client = sim.client()
        client.enqueue_many("reports.build", [900] * 6, ids=list("abcdef"), delay=20)
        client.enqueue("reports.build", 900, id="deadly")
        sim.run(2)
        for _ in range(2):
            sim.restart("reports[0]")
            sim.run(25)
    first, second = lines(caplog, "took over")
    assert first == "took over 1 running tasks of reports from a dispatcher that has died: 'deadly'"
    assert second.endswith(": 'deadly', 'a', 'b', 'c', 'd' and 2 more")


def test_end_of_a_drain_names_only_the_tasks_that_it_cuts_off(caplog) -> None:
    with simulate(Reports, name="reports", seed=1) as sim:
        sim.client().enqueue_many("reports.build", [3, 900], ids=["short", "long"])
        sim.run(2)
        sim.drain("reports[0]")
        sim.run(60)
    assert lines(caplog, "cut off") == ["the end of the drain cut off 1 running tasks of reports: 'long'"]
