"""An operator can cancel every kind of named job, and the job says who has stopped it."""

from __future__ import annotations

import asyncio
import time
from functools import partial

import pytest

import palm
from palm import Files
from palm.errors import JobCancelled
from palm.gateway.job_problems import find_problems
from palm.runtime.client.cancelling import cancel_job
from palm.testing import Simulation

ROWS = 6


class Plain(palm.RegisteredServer):
    async def wait(self, row: dict) -> dict:
        await asyncio.sleep(100)
        return row


class Keyed(palm.KeyedServer):
    def key(self, row: dict) -> int:
        return row["id"]

    async def wait(self, state: None, row: dict) -> tuple[None, dict]:
        await asyncio.sleep(100)
        return None, row


class Reduced(palm.MapReduceServer):
    def map(self, row: dict) -> list[tuple[int, int]]:
        time.sleep(20)
        return [(row["id"], 1)]

    @palm.function(finish=lambda id, count: {"id": id})
    def wait(self, left: int, right: int) -> int:
        return left + right


@pytest.mark.parametrize(
    ("server", "direct"), [(Plain, False), (Plain, True), (Keyed, False), (Reduced, False), (Reduced, True)]
)
def test_cancelled_job_names_the_operator_is_no_problem_and_continues(server: type, direct: bool) -> None:
    async def run_and_cancel() -> None:
        running = asyncio.ensure_future(async_client.run("job", source, "work.wait", **options))
        await asyncio.sleep(15)
        [job] = await async_client.running_jobs()
        await asyncio.to_thread(client.operate, partial(cancel_job, job_id=job.id))
        await running

    with Simulation(seed=1) as sim:
        sim.serve(server, name="work", allow_files=[sim.folder])
        (sim.folder / "in.jsonl").write_text("".join(f'{{"id": {id}}}\n' for id in range(ROWS)))
        source, async_client, client = Files(sim.folder / "in.jsonl"), sim.async_client(), sim.client()
        options = {"direct": direct, "into": Files(sim.folder / "out/{id}.jsonl")}
        with pytest.raises(JobCancelled, match="an operator cancelled"):
            sim.complete(run_and_cancel())
        [job] = client.named_jobs.list()
        assert job.state == "stopped" and "an operator cancelled" in job.error
        assert find_problems(client._core.journal, "palm", [job], []) == []
        assert client.run("job", source, "work.wait", **options).ledger.delivered == ROWS
