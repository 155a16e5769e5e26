"""Many waits for results at once: they share their reads, end on time, and leave the journal free for writes."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random

import aiohttp
import psycopg
import pytest

from palm import AsyncClient, Client
from palm.errors import ClientClosed, JobCancelled, JournalError, NoSuchTask, WaitTimeout
from palm.journal.pool import PooledJournal
from palm.ports.journal import MIN_TIMEOUT_S
from palm.tasks import explanations
from palm.tasks.result_waits import MAX_EXPLANATIONS
from palm.tasks.table import MAX_SHARED_RESULT_BYTES, TaskTable
from palm.testing import Simulation, simulate
from tests.gateway.conftest import gateway
from tests.support.aio import in_loop
from tests.support.cluster import cluster, wait_until
from tests.tasks.mail import Mail

WAITS = 500
POLL_S = 0.2


@pytest.fixture(params=["sqlite", "postgresql"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/j.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time of each read-only transaction on a real journal, which is polled every `POLL_S`."""
    times, reserve = list[float](), PooledJournal._reserving_connection

    def record(self: PooledJournal, read_only: bool):
        times.extend([time.monotonic()] * read_only)
        return reserve(self, read_only)

    monkeypatch.setattr("palm.tasks.result_waits.POLL_INTERVAL_S", POLL_S)
    monkeypatch.setattr(PooledJournal, "_reserving_connection", record)
    return times


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(WAITS) as pool:
        yield pool


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition, 60, str)


def are_idle(client: Client | AsyncClient, count: int) -> bool:
    return sum(bool(waiter.number) for waiter in list(client._tasks.waits._waiters)) == count


@pytest.mark.parametrize("loses_notifications", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_each_wait_ends_on_time_whatever_happens_to_the_others(seed: int, loses_notifications, monkeypatch) -> None:
    rng, lateness_s = Random(seed), 1.2 if loses_notifications else 0.2

    async def one_wait(client: AsyncClient, fate: str, start_s: float, after_s: float) -> None:
        await asyncio.sleep(start_s)
        options = {"done": {"delay": after_s}, "expired": {"expires": after_s}}.get(fate, {})
        task = await client.enqueue("mail.send" if fate == "done" else "gone.send", "ann", **options)
        ends_at = asyncio.get_running_loop().time() + after_s
        waiting = asyncio.ensure_future(task.result(after_s if fate == "timed out" else 100, returns=str))
        await asyncio.sleep(after_s)
        if fate == "abandoned":
            waiting.cancel()
            return
        if fate in ("cancelled", "deleted"):
            await (task.cancel() if fate == "cancelled" else task.delete())
        [outcome] = await asyncio.gather(waiting, return_exceptions=True)
        expected = {"done": "str", "expired": "DeadlineExpired", "timed out": "WaitTimeout", "deleted": "NoSuchTask"}
        assert type(outcome).__name__ == expected.get(fate, "JobCancelled")
        limit_s = {"expired": 1.2, "timed out": 0.2}.get(fate, lateness_s)  # only a poll finds an expired task
        assert -0.1 < asyncio.get_running_loop().time() - ends_at < limit_s, fate

    async def main(client: AsyncClient) -> None:
        fates = rng.choices(["done", "expired", "timed out", "abandoned", "cancelled", "deleted"], k=[3, 60][seed % 2])
        await asyncio.gather(*(one_wait(client, fate, rng.uniform(0, 4), rng.uniform(0.1, 4)) for fate in fates))
        assert not client._tasks.waits._by_number

    if loses_notifications:
        monkeypatch.setattr("palm.tasks.result_waits.FINISHED_CHANNEL", "unused")
    with simulate(Mail, name="mail", seed=seed) as sim:
        sim.client().enqueue("mail.send", "ann").result()
        sim.complete(main(sim.async_client()))


def test_waits_outlast_an_outage_unless_they_time_out_in_it() -> None:
    async def main(sim: Simulation, client: AsyncClient) -> list[object]:
        tasks = await client.enqueue_many("mail.send", ["ann"] * 20, delay=6)
        waits = asyncio.gather(*(t.result([3, 20][i % 2]) for i, t in enumerate(tasks)), return_exceptions=True)
        await asyncio.sleep(1)
        sim.journal.outages += 1
        await asyncio.sleep(3)
        sim.journal.outages -= 1
        return await waits

    with simulate(Mail, name="mail", seed=1) as sim:
        assert list(map(type, sim.complete(main(sim, sim.async_client())))) == [JournalError, bytes] * 10


def test_single_wait_takes_two_round_trips(sim: Simulation, monkeypatch) -> None:
    client, batches, read_many = sim.client(), [], TaskTable.read_many
    client.enqueue("mail.nap", 0.1).result()
    monkeypatch.setattr(TaskTable, "read_many", lambda table, ids: batches.append(ids) or read_many(table, ids))
    monkeypatch.delattr(TaskTable, "unfinished")
    task, began = client.enqueue("mail.nap", 0.1), sim.now
    task.result()
    assert batches == [[task.id]] * 2 and sim.now - began < 0.15


@in_loop
async def test_idle_coroutines_share_one_query(journal: str, reads: list[float]) -> None:
    async with AsyncClient(journal=journal) as client:
        tasks = await client.enqueue_many("mail.send", range(WAITS))
        waits = asyncio.gather(*(task.result(600) for task in tasks), return_exceptions=True)
        await until(lambda: are_idle(client, WAITS))
        before = len(reads)
        await until(lambda: len(reads) >= before + 7)  # the start of the listener causes up to two
        assert reads[before + 6] - reads[before] > POLL_S
        client._tasks.table.cancel_all()
        assert {type(error) for error in await waits} == {JobCancelled}
        assert len(reads) < WAITS / 4


def test_idle_threads_share_one_query_and_end_with_their_client(threads, journal: str, reads: list[float]) -> None:
    with closing(Client(journal=journal)) as client:
        waits = [threads.submit(task.result, 600) for task in client.enqueue_many("mail.send", range(WAITS))]
        wait_until(lambda: are_idle(client, WAITS), 60, str)
        before = len(reads)
        wait_until(lambda: len(reads) >= before + 7, 60, str)  # one may look for a dispatcher
        assert reads[before + 6] - reads[before] > POLL_S
    assert {type(wait.exception(20)) for wait in waits} == {ClientClosed}


def test_waits_that_time_out_together_leave_connections_for_writes(threads, journal: str, monkeypatch) -> None:
    explaining, may_return = [], threading.Event()

    def explain(table: TaskTable, info: object, **options: object) -> str:
        with table.journal.transaction(read_only=True):
            explaining.append(info)
            may_return.wait(60)
        return "the reason"

    monkeypatch.setattr(explanations, "explain", explain)
    with closing(Client(journal=journal, timeout=2)) as client:
        waits = [threads.submit(task.result, 0.1) for task in client.enqueue_many("mail.send", range(50))]
        try:
            wait_until(lambda: sum(wait.done() for wait in waits) == 50 - MAX_EXPLANATIONS, 30, str)
            client.enqueue("mail.send")
        finally:
            may_return.set()
        assert {type(wait.exception()) for wait in waits} == {WaitTimeout}
    assert len(explaining) == MAX_EXPLANATIONS


def test_short_wait_times_out_behind_the_blocked_read_of_a_long_one(threads, postgres_url: str, monkeypatch) -> None:
    monkeypatch.setattr("palm.tasks.result_waits.MIN_TIMEOUT_S", 0.2)
    with closing(Client(journal=postgres_url)) as client, psycopg.connect(postgres_url) as migration:
        task = client.enqueue("mail.send")
        migration.execute("LOCK TABLE palm_tasks")
        patient = threads.submit(task.result, 600)
        wait_until(lambda: migration.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall(), 30, str)
        with pytest.raises(JournalError, match="has not answered"):
            task.result(0.1)
        migration.rollback()
        task.delete()
        assert isinstance(patient.exception(30), NoSuchTask)


def test_transfer_of_a_large_result_holds_up_no_other_wait(threads, journal: str, monkeypatch) -> None:
    is_reading, may_finish, read = threading.Event(), threading.Event(), TaskTable.read

    def read_slowly(table: TaskTable, id: str):
        is_reading.set()
        assert may_finish.wait(60)
        return read(table, id)

    monkeypatch.setattr(TaskTable, "read", read_slowly)
    with closing(Client(journal=journal)) as client:
        results = [b"a" * (MAX_SHARED_RESULT_BYTES + 1), b"a" * MAX_SHARED_RESULT_BYTES]
        large, small = client.enqueue_many("mail.send", results)
        with client._core.journal.transaction() as tx:
            tx.execute("UPDATE palm_tasks SET state = 'done', finished_at = 1, result_count = 1, result = payload")
            tx.execute("UPDATE palm_tasks SET due_at = ?", [time.time() + 1000])
        waiting = threads.submit(large.result, 60)
        try:
            assert is_reading.wait(30)
            assert small.result(0) == results[1]
        finally:
            may_finish.set()
        assert waiting.result() == results[0]


@in_loop
async def test_gateway_outlasts_a_stall_of_the_journal(postgres_url: str) -> None:
    with cluster() as made, closing(Client(journal=postgres_url)) as client:
        url, task = gateway(made, "--journal", postgres_url).url, client.enqueue("mail.send")
        async with aiohttp.ClientSession(url) as http:
            with psycopg.connect(postgres_url) as migration:
                migration.execute("LOCK TABLE palm_tasks")
                request = asyncio.ensure_future(http.get(f"/tasks/{task.id}"))
                await asyncio.wait([request], timeout=MIN_TIMEOUT_S + 1)
            async with await request as response:
                assert response.status == 200


def test_wait_on_a_stopped_event_loop_holds_up_no_other(tmp_path: Path) -> None:
    with closing(asyncio.new_event_loop()) as stopped:
        client = AsyncClient(journal=tmp_path / "j.db")
        task = stopped.run_until_complete(client.enqueue("mail.send"))
        suspended = stopped.create_task(task.result(600))
        stopped.run_until_complete(asyncio.sleep(0))
        with pytest.raises(WaitTimeout):
            asyncio.run(task.result(0.1))
        suspended.cancel()
        stopped.run_until_complete(asyncio.gather(suspended, client.aclose(), return_exceptions=True))


@in_loop
async def test_unreadable_task_fails_only_its_own_wait(tmp_path: Path) -> None:
    async with AsyncClient(journal=tmp_path / "j.db") as client:
        tasks = await client.enqueue_many("mail.send", range(20))
        with client._core.journal.transaction() as tx:
            tx.execute("UPDATE palm_tasks SET queue = '[' WHERE id = ?", [tasks[10].id])
        errors = await asyncio.gather(*(task.result(0) for task in tasks), return_exceptions=True)
    assert [index for index, error in enumerate(errors) if not isinstance(error, WaitTimeout)] == [10]


@in_loop
async def test_waits_for_a_stopped_server_warn_once(tmp_path: Path, caplog, monkeypatch) -> None:
    monkeypatch.setattr("palm.tasks.result_waits.WAIT_WARNING_S", 1.0)
    async with AsyncClient(journal=tmp_path / "j.db") as client:
        tasks = await client.enqueue_many("mail.send", range(20))
        with caplog.at_level(logging.WARNING, "palm.client"):
            await asyncio.gather(*(task.result(2) for task in tasks), return_exceptions=True)
    assert caplog.text.count("is waiting: no dispatcher") == 1


@in_loop
async def test_gateways_waiting_requests_share_their_queries(postgres_url: str) -> None:
    with cluster() as made, closing(Client(journal=postgres_url)) as client:
        url, tasks = gateway(made, "--journal", postgres_url).url, client.enqueue_many("mail.send", range(WAITS))
        async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0)) as http:

            async def status(method: str, path: str) -> int:
                async with http.request(method, path) as response:
                    return response.status

            await status("GET", f"/tasks/{tasks[0].id}")
            with psycopg.connect(postgres_url) as migration:
                migration.execute("LOCK TABLE palm_tasks")
                waits = asyncio.gather(*(status("GET", f"/tasks/{task.id}/result?wait=600") for task in tasks))
                await until(lambda: migration.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall())
                # This write needs another table, so only a lack of threads or connections could hold it up.
                assert await asyncio.wait_for(status("POST", "/tasks/pause?target=mail"), 30) == 200
            client._tasks.table.cancel_all()
            assert set(await waits) == {410}
