"""A worker's warnings about interrupted tasks."""

from __future__ import annotations

import asyncio

import pytest

import palm
from palm.testing import simulate


class Reports(palm.RegisteredServer):
    async def build(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


def lines(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [line for line in caplog.messages if text in line]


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
