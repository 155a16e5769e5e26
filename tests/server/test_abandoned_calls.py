"""The limit of 30 s ends an abandoned function's wait and a generator's polling, but never a call that others share."""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import pytest

import palm
from palm.errors import JobCancelled, PalmError
from palm.testing import simulate
from tests.support.examples import sampled

EVENTS: dict[str, list[float]] = defaultdict(list)


def note(event: str) -> None:
    EVENTS[event].append(time.monotonic())


class Back(palm.RegisteredServer):
    async def sleeps(self, seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds


async def as_completed(task):
    return await next(asyncio.as_completed([task]))


async def in_group(task):
    async def wait():
        return await asyncio.shield(task)

    async with asyncio.TaskGroup() as group:
        waiting = group.create_task(wait())
    return waiting.result()


async def wait(task):
    await asyncio.wait([task])
    return task.result()


SHARED_WAITS = {
    "shield": asyncio.shield,
    "await": lambda task: task,
    "wait_for": lambda task: asyncio.wait_for(task, 99),
    "gather": asyncio.gather,
    "wait_for(shield)": lambda task: asyncio.wait_for(asyncio.shield(task), 99),
    "wait": wait,
    "group": in_group,
}
PRIVATE_WAITS = {
    "await": lambda call: call,
    "wait_for(gather)": lambda call: asyncio.wait_for(asyncio.gather(call), 99),
    "wait": lambda call: asyncio.wait([asyncio.create_task(call)]),
    "as_completed": as_completed,
}


MAX_POLLS = 50
POLLS = {
    "call": lambda server: server.acall("back.sleeps", 8),
    "pause": lambda server: server.acall("back.sleeps", 8),
    "gather": lambda server: asyncio.gather(server.acall("back.sleeps", 8), return_exceptions=True),
    "thread": lambda server: asyncio.to_thread(server.call, "back.sleeps", 8),
}


class Front(palm.RegisteredServer):
    loading = None

    async def load(self, steps: list[float]) -> None:
        try:
            for seconds in steps:
                await self.acall("back.sleeps", seconds)
            note("loaded")
        except JobCancelled:
            note("load failed")

    async def shares(self, request: tuple[str, list[float]]) -> None:
        self.loading = self.loading or asyncio.create_task(self.load(request[1]))
        try:
            await SHARED_WAITS[request[0]](self.loading)
        finally:
            note("returned")

    async def owns(self, how: str) -> None:
        await PRIVATE_WAITS[how](self.load([50]))

    def polls(self, count: int) -> None:
        for _ in range(count):
            self.call("back.sleeps", 25)
            note("polled")

    async def works_beside(self, _: bytes) -> None:
        self.loading = asyncio.create_task(self.load([36]))
        await asyncio.sleep(34)
        note("returned")

    async def follows(self, has_news: bool) -> AsyncIterator[str]:
        try:
            yield "connected"
            for _ in range(4):
                await self.acall("back.sleeps", 12)
                note("polled")
                if has_news and len(EVENTS["polled"]) == 3:
                    yield "news"
        finally:
            with suppress(JobCancelled):
                for _ in range(3):
                    await self.acall("back.sleeps", 4)
                    note("cleaned")
            note("closed")

    @palm.function(cancellable=False)
    async def protected(self, _: bool) -> AsyncIterator[str]:
        yield "connected"
        await self.load([12] * 4)

    @asynccontextmanager
    async def lock(self) -> AsyncIterator[None]:
        await self.acall("back.sleeps", 0)
        try:
            yield
        finally:
            await self.acall("back.sleeps", 0)
            note("unlocked")

    async def ends_late(self, how: str) -> AsyncIterator[str]:
        yield "connected"
        if how == "with":
            for _ in range(2):
                async with self.lock():
                    await self.acall("back.sleeps", 32)
            return
        try:
            await self.acall("back.sleeps", 32)
        finally:
            await asyncio.gather(self.acall("back.sleeps", 0))
            note("unlocked")

    def ends_late_plainly(self, _: str) -> Iterator[str]:
        try:
            yield "connected"
            self.call("back.sleeps", 32)
        finally:
            self.call("back.sleeps", 0)
            note("unlocked")

    async def ignores_errors(self, how: str) -> AsyncIterator[str]:
        try:
            yield "connected"
            for _ in range(MAX_POLLS):
                try:
                    await POLLS[how](self)
                except Exception:
                    if how == "pause":
                        await asyncio.sleep(1)
            note("kept polling")
        finally:
            await self.acall("back.sleeps", 1)
            note("ended")

    async def ignores_cancellation(self, _: str) -> AsyncIterator[str]:
        yield "connected"
        for _ in range(MAX_POLLS):
            turn = asyncio.Event()
            asyncio.get_running_loop().call_soon(turn.set)
            with suppress(JobCancelled, asyncio.CancelledError):  # as a bare `except` does
                await self.acall("back.sleeps", 8)
        note("shared the loop" if turn.is_set() else "blocked the loop")

    def ignores_errors_plainly(self, _: str) -> Iterator[str]:
        try:
            yield "connected"
            for _ in range(MAX_POLLS):
                with suppress(Exception):
                    self.call("back.sleeps", 8)
            note("kept polling")
        finally:
            self.call("back.sleeps", 1)
            note("ended")

    async def starts_a_load(self, _: bool) -> AsyncIterator[str]:
        self.loading = asyncio.create_task(self.load([32, 1]))
        yield "connected"
        await self.acall("back.sleeps", 34)

    def follows_plainly(self, has_news: bool) -> Iterator[str]:
        try:
            yield "connected"
            for _ in range(4):
                self.call("back.sleeps", 12)
                note("polled")
                if has_news and len(EVENTS["polled"]) == 3:
                    yield "news"
        finally:
            with suppress(JobCancelled):
                for _ in range(3):
                    self.call("back.sleeps", 4)
                    note("cleaned")
            note("closed")


def times_of(action, then_s: float) -> dict[str, list[int]]:
    """Run `action(client)` and wait. Return the seconds from the start to each event, rounded down."""
    EVENTS.clear()
    with simulate(Front, name="front", instances=1, seed=1) as sim:
        sim.serve(Back, name="back")
        sim._let_servers_start()
        client = sim.async_client()

        async def main() -> float:
            began = time.monotonic()
            with suppress(PalmError, TimeoutError):
                await action(client)
            await asyncio.sleep(began + then_s - time.monotonic())
            return began

        began = sim.complete(main())
        return {event: [int(at - began) for at in times] for event, times in EVENTS.items()}


@pytest.mark.parametrize("how", sampled(SHARED_WAITS, ["shield", "await"]))
def test_shared_load_outlives_its_first_caller(how: str, caplog) -> None:
    times = times_of(lambda client: client.call("front.shares", (how, [33, 2]), timeout=1.5), 37)
    assert times == {"returned": [32], "loaded": [35]}
    assert "front.shares was interrupted" in caplog.text


@pytest.mark.parametrize("steps", [[36], [0.4] * 90], ids=["one call", "many calls"])
def test_patient_caller_gets_the_shared_result(steps: list[float]) -> None:
    async def both(client) -> None:
        first = asyncio.create_task(client.call("front.shares", ("shield", steps), timeout=1.5))
        await asyncio.sleep(0.5)
        await asyncio.gather(first, client.call("front.shares", ("shield", steps)), return_exceptions=True)

    times = times_of(both, 38)
    assert times["loaded"] == [36] and times["returned"][0] in (31, 32) and times["returned"][1] == 36


@pytest.mark.parametrize("how", sampled(PRIVATE_WAITS, ["wait_for(gather)"]))
def test_call_that_only_its_function_needs_is_cancelled(how: str) -> None:
    times = times_of(lambda client: client.call("front.owns", how, timeout=1.5), 34)
    assert times in ({"load failed": [31]}, {"load failed": [32]})


@pytest.mark.long
def test_function_that_does_not_wait_for_its_call_is_not_interrupted() -> None:
    times = times_of(lambda client: client.call("front.works_beside", b"", timeout=1.5), 37)
    assert times == {"returned": [34], "loaded": [36]}


async def leave(results) -> None:
    await anext(results)
    await asyncio.wait_for(anext(results), 1)


@pytest.mark.parametrize("has_news", [False, True])
@pytest.mark.parametrize("function", sampled(["follows", "follows_plainly"], ["follows"]))
def test_abandoned_generator_finishes_its_call_and_cleans_up(function: str, has_news: bool, caplog) -> None:
    """Without news its next call raises. With news it is closed at the `yield`."""
    times = times_of(lambda client: leave(client.stream(f"front.{function}", has_news)), 49)
    assert times.pop("closed") in ([46], [47]) and times == {"polled": [12, 24, 36], "cleaned": [40, 44]}
    assert caplog.text.count("because its reader left over 30 s ago") == 1


@pytest.mark.parametrize(
    ("function", "how"), [("ends_late", "with"), ("ends_late", "finally"), ("ends_late_plainly", "finally")]
)
def test_abandoned_generator_cleans_up_without_an_exception(function: str, how: str, caplog) -> None:
    assert times_of(lambda client: leave(client.stream(f"front.{function}", how)), 33) == {"unlocked": [32]}
    assert ("was interrupted" in caplog.text) == (how == "with")  # which tries to take the lock again


@pytest.mark.parametrize(
    ("function", "how"), [*(("ignores_errors", how) for how in POLLS), ("ignores_errors_plainly", "")]
)
def test_abandoned_generator_that_ignores_errors_ends_and_cleans_up(function: str, how: str) -> None:
    assert list(times_of(lambda client: leave(client.stream(f"front.{function}", how)), 55)) == ["ended"]


def test_abandoned_generator_that_ignores_cancellation_does_not_block_other_functions() -> None:
    times = times_of(lambda client: leave(client.stream("front.ignores_cancellation", "")), 65)
    assert list(times) == ["shared the loop"]


def test_background_task_of_an_abandoned_generator_continues() -> None:
    assert times_of(lambda client: leave(client.stream("front.starts_a_load", False)), 35) == {"loaded": [33]}


@pytest.mark.long
def test_generator_that_is_not_cancellable_keeps_polling() -> None:
    assert times_of(lambda client: leave(client.stream("front.protected", False)), 49) == {"loaded": [48]}


@pytest.mark.long
def test_generator_of_a_cancelled_job_keeps_polling() -> None:
    times = times_of(lambda client: asyncio.wait_for(anext(client.map([False], "front.follows")), 1), 49)
    assert times["polled"] == [12, 24, 36, 48]


@pytest.mark.parametrize(("function", "payload", "polls"), [("follows", False, 4), ("polls", 5, 5)])
def test_task_keeps_polling_after_its_caller_has_stopped_waiting(function: str, payload: int, polls: int) -> None:
    """The plain function also runs for over 30 s beyond a call's default timeout."""

    async def give_up(client) -> None:
        task = await client.enqueue(f"front.{function}", payload)
        await task.result(timeout=1)

    assert len(times_of(give_up, 127)["polled"]) == polls
