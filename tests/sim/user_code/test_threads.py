"""Threads of user code run deterministically, in simulated time, and die with their process."""

from __future__ import annotations

import asyncio
import contextvars
import importlib
import queue
import random
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor, as_completed

import cachetools
import cachetools.func
import pytest

from palm import RegisteredServer
from palm.sim.user_code import sandbox
from palm.testing import Simulation, simulate
from tests.sim.user_code.test_sandbox import run_simulated

POOL = ThreadPoolExecutor(2)
LOCAL = threading.local()
CACHE = cachetools.TTLCache(10, ttl=50)


def nap(seconds: float) -> float:
    time.sleep(seconds)
    return seconds


def test_threads_run_concurrently_and_can_be_joined() -> None:
    def body():
        lines = queue.Queue()
        threads = [threading.Thread(target=lambda n=n: lines.put(nap(n))) for n in (2, 1)]
        threads.append(threading.Timer(1.5, lambda: lines.put(threading.current_thread() is threads[2])))
        for thread in threads:
            thread.start()
        threads[0].join(0.5)
        was_alive = threads[0].is_alive()
        taken = [lines.get() for _ in threads]
        threads[0].join()
        return was_alive, taken, threads[0].is_alive(), time.monotonic()

    assert run_simulated(body) == (True, [1, True, 2], False, 5.0)


def test_a_pool_limits_its_threads_and_passes_on_exceptions() -> None:
    def body():
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(nap, [1] * 6)), type(pool.submit(nap, -1).exception()), time.monotonic()

    assert run_simulated(body) == ([1] * 6, ValueError, 6.0)


def test_the_order_of_finished_futures_is_a_function_of_the_seed() -> None:
    def body():
        with ThreadPoolExecutor(8) as pool:
            futures = [pool.submit(lambda: nap(random.random())) for _ in range(30)]
        return [future.result() for future in as_completed(futures)]

    assert run_simulated(body) == run_simulated(body) != run_simulated(body, seed=8)


def test_an_exception_in_a_thread_goes_to_the_excepthook(monkeypatch) -> None:
    seen = []
    monkeypatch.setattr(threading, "excepthook", lambda raised: seen.append(raised.exc_type))
    run_simulated(lambda: threading.Thread(target=nap, args=[-1]).start())
    assert seen == [ValueError]


@cachetools.func.ttl_cache(ttl=50)
def cached_time() -> float:
    return time.monotonic()


class Work(RegisteredServer):
    lock = threading.Lock()

    def __init__(self) -> None:
        self.cache = cachetools.TTLCache(10, ttl=50)
        self.ticks = 0
        threading.Thread(target=self._tick, daemon=True).start()

    def _tick(self) -> None:
        while True:
            self.ticks += nap(1)

    def count(self, payload) -> int:
        return self.ticks

    def pooled(self, payload) -> list[int]:
        def keep(number: int) -> int:
            LOCAL.number = number
            nap(1)
            return LOCAL.number

        return list(POOL.map(keep, range(4)))

    async def awaited(self, payload) -> float:
        began, loop = time.monotonic(), asyncio.get_running_loop()
        with ThreadPoolExecutor(1) as pool:
            await asyncio.gather(*(loop.run_in_executor(pool, nap, 1) for _ in range(3)))
        return time.monotonic() - began

    def locked(self, payload) -> float:
        with self.lock:
            return nap(5)

    def caches(self, payload) -> list[float]:
        now = time.monotonic()
        return [self.cache.setdefault("at", now), CACHE.setdefault("at", now), cached_time()]


def test_a_thread_of_the_constructor_runs_until_the_process_dies() -> None:
    with simulate(Work, name="work") as sim:
        sim.run(5.5)
        assert sim.client().call("work.count", b"", returns=int) == 5
        sim.restart("work[0]")
        sim.run(2.5)
        assert sim.client().call("work.count", b"", returns=int) == 2


def test_a_module_level_pool_works_in_every_process_and_run() -> None:
    """Its threads have their own thread-local data."""
    for _ in range(2):
        with simulate(Work, name="work") as sim:
            for _ in range(2):
                assert sim.client().call("work.pooled", b"", returns=list[int]) == [0, 1, 2, 3]
                sim.restart("work[0]")


def test_run_in_executor_respects_the_size_of_the_pool() -> None:
    with simulate(Work, name="work") as sim:
        assert sim.client().call("work.awaited", b"", returns=float) == pytest.approx(3)


def test_a_shared_lock_is_free_after_its_holder_was_killed() -> None:
    """Real processes would each have their own."""
    with simulate(Work, name="work") as sim:
        sim.at(2, lambda: sim.restart("work[0]"))
        sim.client().call("work.locked", b"", timeout=30)


def test_caches_that_bound_the_clock_at_import_expire_in_simulated_time() -> None:
    """In the server object, at module level, and in a decorator."""
    with simulate(Work, name="work") as sim:
        client, seen = sim.client(), []
        for _ in range(3):
            seen.append([round(at) for at in client.call("work.caches", b"", returns=list[float])])
            sim.run(30)
    assert seen == [[0] * 3, [0] * 3, [60] * 3]


def test_a_library_that_imported_datetime_sees_the_simulated_date(tmp_path, monkeypatch) -> None:
    """Otherwise a token that user code has just issued would look expired."""
    (tmp_path / "site-packages").mkdir()
    source = "from datetime import datetime\ndef year(): return datetime.now().year"
    (tmp_path / "site-packages" / "dated_library.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    sandbox._uninstall()  # another test's world may have left the replacements in place
    library = importlib.import_module("dated_library")
    assert run_simulated(library.year) == 2023 < library.year()


class Connections(threading.local):
    def __init__(self, url, *, user):
        self.opened = [url, user]


class Library:
    handler = types.SimpleNamespace(storage=Connections("db", user="ann"))
    request = contextvars.ContextVar("request", default="none")


def test_local_state_is_separate_wherever_it_is_kept() -> None:
    class Orm(RegisteredServer):
        async def use(self, name: str) -> list[str]:
            Library.handler.storage.opened.append(name)
            return [*Library.handler.storage.opened, Library.request.get()]

    def test():
        Library.request.set("of the test")
        with simulate(Orm, name="one") as sim:
            sim.serve(Orm, name="two")
            return [sim.client().call(f"{name}.use", name, returns=list[str]) for name in ("one", "two")]

    assert contextvars.Context().run(test) == [["db", "ann", "one", "none"], ["db", "ann", "two", "none"]]
    assert Library.handler.storage.opened == ["db", "ann"]


def test_thread_can_run_its_own_event_loop() -> None:
    async def main(events):
        background = asyncio.create_task(asyncio.sleep(60))
        background.add_done_callback(lambda task: events.append(task.cancelled()))
        await asyncio.gather(asyncio.sleep(1), asyncio.to_thread(nap, 2))
        nap(1)
        raise KeyError(LOCAL.name)

    def in_thread(events):
        LOCAL.name = "own"
        events.append(asyncio.run(asyncio.sleep(1, "first")))
        asyncio.run(main(events))

    def body():
        events, began = [], time.monotonic()
        error = POOL.submit(in_thread, events).exception()
        return events, repr(error), round(time.monotonic() - began)

    assert run_simulated(body) == (["first", True], "KeyError('own')", 4)


async def clean_up_after_a_later_task(events, lock):
    async def supervise():
        try:
            await asyncio.sleep(999)
        finally:
            await asyncio.wait(tasks[1:])
            events.append(tasks[1].cancelled())

    tasks = [asyncio.create_task(supervise()), asyncio.create_task(asyncio.sleep(5))]
    await asyncio.sleep(0)


async def leave_a_thread_running(events, lock):
    asyncio.get_running_loop().run_in_executor(None, lambda: (time.sleep(0.01), events.append("written")))


async def take_the_threads_lock(events, lock):
    events.append(lock.acquire(blocking=False))


async def ask_from_another_thread(events, lock):
    events.append(await asyncio.to_thread(asyncio.get_running_loop().is_running))


async def exit_the_thread(events, lock):
    await clean_up_after_a_later_task(events, lock)
    raise SystemExit


@pytest.mark.parametrize(
    "main",
    [
        clean_up_after_a_later_task,
        leave_a_thread_running,
        take_the_threads_lock,
        ask_from_another_thread,
        exit_the_thread,
    ],
)
def test_event_loop_of_a_thread_behaves_like_a_real_one(main) -> None:
    def in_thread(events):
        lock = threading.RLock()
        with lock:
            asyncio.run(main(events, lock))
        events.append("returned")

    def body():
        events = []
        with ThreadPoolExecutor(1) as pool:
            return events, repr(pool.submit(in_thread, events).exception())

    assert run_simulated(body) == body()


def test_event_loop_of_a_thread_dies_with_its_process(capsys) -> None:
    async def tick():
        try:
            while True:
                print(await asyncio.sleep(10, "tick"))
        finally:
            print("cleaned up")

    class Ticker(RegisteredServer):
        def on_start(self):
            threading.Thread(target=lambda: asyncio.run(tick()), daemon=True).start()

        def echo(self, payload):
            return payload

    with Simulation() as sim:
        sim.serve(Ticker)
        sim.run(25)
        sim.crash("ticker[0]")
        sim.run(25)
    assert capsys.readouterr().out == "tick\ntick\n"
