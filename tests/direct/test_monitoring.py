"""Operators see a direct job's function and rows, and not its splits."""

from __future__ import annotations

import asyncio
import re
import time

import pytest

import palm
from palm import Files
from palm.runtime.client.observer import observe
from tests.connectors.direct_servers import DROPPED, Shop
from tests.direct.test_direct_jobs import write_orders


class Busy(palm.RegisteredServer):
    def slow(self, message: bytes) -> None:
        time.sleep(1)

    def quick(self, row: dict) -> None:
        pass


def watch(sim, route, at_s):
    """Start a direct job over `in.csv`, and return another client after `at_s` seconds."""

    async def start():
        running.append(asyncio.ensure_future(client.run("job", Files(sim.folder / "in.csv"), route, direct=True)))
        await asyncio.sleep(at_s)

    client, running = sim.async_client(), []
    sim.complete(start())
    return sim.client()


@pytest.mark.parametrize("function", ["bill", "echo"])
def test_healthy_job_shows_its_function_and_rows(sim, function):
    """Rows of `bill` are flat, and those of `echo` pass through the instance's queue."""
    sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=0.1)
    write_orders(sim.folder / "in.csv", 400)

    observer = watch(sim, f"shop.{function}", 18)

    [running], seen = observer.running_jobs(), observer.operate(observe)

    assert (running.job.route, running.job.still_s) == (f"shop.{function}", 0)
    assert 90 <= running.job.ended <= 180
    [instance] = seen.instances
    assert instance.state == "working" and instance.pong.handled >= 150
    [counts] = [counts for counts in instance.functions if counts.ended]
    assert counts.name == function and counts.ended >= 150
    assert not re.search(r"\b_split", repr(seen))
    assert (counts.took_us - counts.ran_us) / counts.ended < 200_000


def test_quick_rows_keep_their_share_of_an_instance_that_is_busy_with_slow_calls(sim):
    """Blocks are small only if their own function is slow."""
    sim.serve(Busy, name="busy", allow_files=[sim.folder], service_s=0)
    source = write_orders(sim.folder / "in.csv", 300)
    caller = sim.client()
    caller.submit(caller.job([b""] * 400, "busy.slow"))
    sim.client().run("job", source, "busy.quick", direct=True)
    assert sim.now < 60


def test_job_whose_worker_never_answers_counts_as_stalled(sim):
    sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=100)
    write_orders(sim.folder / "in.csv", 3)
    [running] = watch(sim, "shop.bill", 40).running_jobs()
    assert running.job.still_s >= 30 and "is busy in bill" in running.explanation


def test_job_without_any_result_warns(sim, caplog):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    source = write_orders(sim.folder / "in.csv", 2, lambda id: DROPPED)
    sim.client().run("job", source, "shop.bill", into=Files(sim.folder / "out.csv"), direct=True)
    assert "none of its 2 messages had a result" in caplog.text
