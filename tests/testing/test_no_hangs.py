"""Code that would wait in real time for the simulation either works, or fails with the remedy."""

from __future__ import annotations

import asyncio
import multiprocessing.dummy
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from palm import RegisteredServer
from palm.errors import HandlerFailed, HarnessError
from palm.sim.user_code import watchdog
from palm.testing import clock, simulate


class Work(RegisteredServer):
    def echo(self, text: str) -> str:
        return text

    def pooled(self, method: str) -> tuple[list[int], int]:
        def nap(seconds):
            time.sleep(seconds)
            return seconds

        began = time.monotonic()
        with multiprocessing.dummy.Pool(3) as pool:
            results = getattr(pool, method)(nap, [3, 1, 2])
            results = list(results.get() if method.endswith("async") else results)
        pool.join()
        return results, round(time.monotonic() - began)

    def read_pipe(self, descriptor: int) -> bytes:
        return os.read(descriptor, 1)

    def spin(self, _: str) -> None:
        while True:
            pass


@pytest.fixture
def work():
    with simulate(Work, name="work") as sim:
        yield sim


@pytest.mark.parametrize("method", ["map", "imap", "imap_unordered", "map_async"])
def test_the_thread_pool_of_multiprocessing_runs_in_simulated_time(work, method):
    results = [1, 2, 3] if method == "imap_unordered" else [3, 1, 2]
    assert work.client().call("work.pooled", method, returns=list) == [results, 3]


def test_a_thread_pool_with_real_threads_is_refused():
    class Shared(RegisteredServer):
        def count(self, text: str) -> int:
            return pool.apply_async(len, [text]).get(timeout=5)

    with multiprocessing.dummy.Pool(1) as pool, simulate(Shared, name="shared") as sim:
        with pytest.raises(HandlerFailed, match="create it in the server's constructor"):
            sim.client().call("shared.count", "a")


@pytest.mark.parametrize(("function", "remedy"), [("read_pipe", "waits in real time"), ("spin", "put a `time.sleep`")])
def test_a_server_that_hangs_in_real_time_is_interrupted(function, remedy, monkeypatch):
    monkeypatch.setattr(watchdog, "INTERVAL_S", 0.1)
    monkeypatch.setattr(watchdog, "MAX_CPU_S", 0.1)
    monkeypatch.setattr(watchdog, "IDLE_CPU_SHARE", 0.1 if function == "read_pipe" else 0)
    pipe = os.pipe()
    with simulate(Work, name="work") as sim, pytest.raises(HandlerFailed, match=remedy):
        sim.client().call(f"work.{function}", pipe[0])
    for descriptor in pipe:
        os.close(descriptor)


async def iterate(client):
    return [result async for result in client.map(["a"], "work.echo")]


USES = {
    "call": lambda client: client.call("work.echo", "a"),
    "map": iterate,
    "store": lambda client: client.store("work").get("a"),
    "enqueue": lambda client: client.enqueue("work.echo", "a"),
    "instances": lambda client: client.instances(),
}


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("use", USES.values(), ids=list(USES))
def test_an_async_client_refuses_a_real_event_loop(work, use, in_thread, is_connected):
    client = work.async_client()
    if is_connected:
        work.complete(use(client))
    with pytest.raises(HarnessError, match=r"pass the coroutine to `sim.complete"), ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, use(client)).result() if in_thread else asyncio.run(use(client))


def test_complete_works_inside_a_real_event_loop(work):
    async def test():
        return work.complete(work.async_client().call("work.echo", "a"))

    assert asyncio.run(test()) == b"a"


def test_a_client_refuses_another_thread(work):
    with pytest.raises(HarnessError, match="in the thread that created it"), ThreadPoolExecutor() as pool:
        pool.submit(work.client().call, "work.echo", "a").result()


def test_a_test_cannot_wait_for_an_event_that_only_a_server_could_set(work, monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 1)  # earlier tests may have left threads
    with pytest.raises(HarnessError, match="the servers run only while"):
        threading.Event().wait()


def test_a_test_cannot_wait_busily_for_the_clock(work, monkeypatch):
    monkeypatch.setattr(clock, "MAX_READS_AT_ONE_TIME", 100)
    with pytest.raises(HarnessError, match="call `sim.run` in the loop"):
        while time.monotonic() < 1:
            pass
