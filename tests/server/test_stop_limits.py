"""A function's nested calls end some time after a timeout, and stopping is not a failure."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

import palm
from palm.errors import JobCancelled, PalmError
from palm.server.nested import Nested
from palm.testing import simulate

TIMES: dict[str, float] = {}
"""When each event first happened."""


def note(event: str) -> None:
    TIMES.setdefault(event, time.monotonic())


class Back(palm.RegisteredServer):
    async def sleeps(self, seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds

    async def polls(self, seconds: float) -> float:
        for _ in range(round(2 * seconds)):
            if self.message.cancelled:
                note("told")
                break
            await asyncio.sleep(0.5)
        return seconds

    async def loops(self, seconds: float) -> float:
        try:
            for _ in range(round(seconds / 4)):
                await self.acall("back.sleeps", 4)
        finally:
            note("loop ended")
        return seconds


class Front(palm.RegisteredServer):
    async def calls(self, call: tuple[str, float]) -> None:
        try:
            await self.acall(*call, timeout=200)
            note("whole")
        except JobCancelled:
            note("raised")

    @palm.function(cancellable=False)
    async def protected(self, call: tuple[str, float]) -> None:
        await self.calls(call)

    @palm.function(batch=2)
    async def batched(self, calls: list[tuple[str, float]]) -> list[None]:
        await self.calls(calls[0])
        return [None] * len(calls)

    async def cleans_up(self, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        await self.calls(("back.sleeps", 50))
        with suppress(JobCancelled):
            for _ in range(9):
                await self.acall("back.sleeps", 4)
                note("cleaned")
        note("returned")

    async def shares(self, wait_s: float) -> None:
        self.kept = asyncio.create_task(self.calls(("back.polls", 35)))
        await asyncio.wait([self.kept], timeout=wait_s)

    async def calls_later(self, seconds: float) -> None:
        await asyncio.sleep(1.5)
        await self.calls(("back.polls", seconds))

    async def takes_turns(self, seconds: float) -> None:
        turn = asyncio.Lock()

        async def page() -> None:
            async with turn:
                await self.acall("back.polls", 20)

        try:
            async with asyncio.TaskGroup() as group:
                for work in (page(), page(), self.calls(("back.sleeps", seconds))):
                    group.create_task(work)
        finally:
            note("returned")

    async def yields(self, how: str) -> AsyncIterator[str]:
        try:
            if how == "background":
                self.kept = asyncio.create_task(self.calls(("back.sleeps", 7)))
                await asyncio.sleep(20)
            for _ in range(2 if how == "transfer" else 20):
                await self.acall("back.sleeps", 7 if how == "transfer" else 0)
                await asyncio.sleep(0.5)
            note("whole")
            yield "item"
        finally:
            note("closed")

    @palm.function(timeout=2)
    def limited(self, seconds: float) -> None:
        try:
            for _ in range(round(20 / seconds)):
                self.call("back.sleeps", seconds)
        finally:
            note("raised")
            self.call("back.sleeps", 0)
            note("cleaned")
            with suppress(JobCancelled):
                self.call("back.sleeps", 20)
            note("returned")


def times_of(action, then_s: float) -> dict[str, int]:
    """Run `action(client)` and wait. Return the seconds from the start to each event, rounded down."""
    TIMES.clear()
    with simulate(Front, name="front", instances=1, seed=1) as sim:
        sim.serve(Back, name="back")
        client = sim.async_client()

        async def main() -> float:
            await client.call("front.calls", ("back.sleeps", 0))
            TIMES.clear()
            began = time.monotonic()
            with suppress(PalmError, TimeoutError):
                await action(client)
            await asyncio.sleep(began + then_s - time.monotonic())
            return began

        began = sim.complete(main())
        return {event: int(at - began) for event, at in TIMES.items()}


def after_timeout(function: str, payload: object, then_s: float, timeout: float = 1.5) -> dict[str, int]:
    return times_of(lambda client: client.call(f"front.{function}", payload, timeout=timeout), then_s)


def between(seconds: int) -> object:
    """A coroutine's call notices a limit within a second."""
    return pytest.approx(seconds + 0.5, abs=0.5)


@pytest.mark.parametrize(("function", "events"), [("calls", {"raised": between(31)}), ("protected", {"whole": 34})])
def test_wait_raises_30_s_after_the_timeout_unless_the_function_opts_out(function, events, caplog) -> None:
    assert after_timeout(function, ("back.sleeps", 34), 35) == events
    is_logged = "front.calls was interrupted" in caplog.text and "a task or set cancellable=False" in caplog.text
    assert is_logged == ("raised" in events)


@pytest.mark.long
@pytest.mark.parametrize(("pause_s", "raised_s"), [(0, 31), (40, 40)])
def test_clean_up_calls_get_ten_more_seconds(pause_s: float, raised_s: int) -> None:
    times = after_timeout("cleans_up", pause_s, raised_s + 14)
    assert times["raised"] == between(raised_s) and times["cleaned"] == times["raised"] + 4
    assert times["returned"] == between(times["raised"] + 10)


@pytest.mark.long
def test_limit_counts_from_the_timeout_although_the_message_expires_later() -> None:
    assert after_timeout("calls", ("back.sleeps", 150), 133, timeout=100) == {"raised": between(130)}


@pytest.mark.long
@pytest.mark.parametrize(("function", "ended_s"), [("calls", between(31)), ("protected", 40)])
def test_first_callers_timeout_limits_a_nested_function_only_if_it_is_passed_on(function, ended_s) -> None:
    assert after_timeout(function, ("back.loops", 40), 42)["loop ended"] == ended_s


@pytest.mark.long
def test_batch_has_until_its_latest_timeout() -> None:
    def both(client):
        calls = (client.call("front.batched", ("back.sleeps", 50), timeout=timeout) for timeout in (1.5, 8.5))
        return asyncio.gather(client.call("front.batched", ("back.sleeps", 0.1)), *calls, return_exceptions=True)

    assert times_of(both, 41)["raised"] == between(38)


@pytest.mark.long
@pytest.mark.parametrize("caller", ["cancelled call", "job", "stream"])
def test_other_callers_that_leave_set_no_limit(caller: str) -> None:
    async def leave(client) -> None:
        call = "front.calls", ("back.sleeps", 34)
        async with asyncio.timeout(1):
            if caller == "cancelled call":
                await client.call(*call)
            await anext(client.stream(*call) if caller == "stream" else client.map([call[1]], call[0]))

    assert times_of(leave, 35) == {"whole": 34}


def test_shared_call_is_told_ten_seconds_after_the_timeout() -> None:
    times = after_timeout("shares", 20, 14)
    assert 11 <= times["told"] == times["raised"] <= 12


@pytest.mark.long
def test_limits_end_when_the_function_returns() -> None:
    assert after_timeout("shares", 5, 36) == {"whole": 35}


def test_call_that_starts_after_the_timeout_is_never_told() -> None:
    assert after_timeout("calls_later", 13, 15, timeout=1) == {"whole": 14}


@pytest.mark.long
@pytest.mark.parametrize(
    ("seconds", "events"), [(2, {"whole": 2, "returned": 31}), (40, {"whole": 40, "returned": 40})]
)
def test_task_group_that_needs_a_stopped_task_ends_unless_a_call_is_in_progress(seconds, events) -> None:
    times = times_of(lambda client: asyncio.wait_for(client.call("front.takes_turns", seconds), 1), 42)
    assert times == {"told": 1} | events


@pytest.mark.parametrize(
    ("how", "events"),
    [("transfer", {"whole": 15, "closed": 15}), ("loop", {"closed": 6}), ("background", {"closed": 6, "whole": 7})],
)
def test_generator_is_idle_only_while_it_waits_for_no_call(how: str, events: dict[str, int]) -> None:
    assert times_of(lambda client: asyncio.wait_for(anext(client.stream("front.yields", how)), 1.2), 16) == events


@pytest.mark.parametrize("seconds", [20, 0.7])
def test_plain_function_returns_before_it_is_reported_as_hung(seconds: float, caplog) -> None:
    assert after_timeout("limited", seconds, 8, timeout=60) == {"raised": 5, "cleaned": 5, "returned": 6}
    assert "front.limited was interrupted" in caplog.text and "is hung" not in caplog.text


def test_task_is_shared_if_asyncio_has_other_internals(monkeypatch) -> None:
    class Gathers(Front):
        async def calls(self, call: tuple[str, float]) -> None:
            await asyncio.gather(Front.calls(self, call))

    monkeypatch.setattr(
        "palm.runtime.user_code.python_internals._callbacks_of", lambda future: future.no_such_attribute
    )
    TIMES.clear()
    with simulate(Gathers, name="front", instances=1, seed=1) as sim:
        sim.serve(Back, name="back")
        sim._let_servers_start()
        with pytest.raises(palm.WaitTimeout):
            sim.client().call("front.calls", ("back.polls", 3), timeout=1)
        sim.run(3)
    assert list(TIMES) == ["whole"]


@pytest.mark.parametrize("at_most_once", [False, True])
@pytest.mark.parametrize("kind", [palm.RegisteredServer, palm.ButterflyServer])
def test_stopped_function_is_not_counted_as_failed(kind: type, at_most_once: bool) -> None:
    class Index(kind):
        async def search(self, seconds: float) -> float:
            return await Back.polls(self, seconds)

    class Desk(palm.RegisteredServer):
        @palm.function(at_most_once=at_most_once)
        def search(self, seconds: float) -> float:
            return self.call("index.search", seconds, returns=float)

    TIMES.clear()
    with simulate(Desk, name="desk", instances=1, seed=1) as sim:
        sim.serve(Index, name="index", instances=2)
        sim._let_servers_start()
        with pytest.raises(palm.WaitTimeout):
            sim.client().call("desk.search", 5, timeout=1)
        sim.run(1)
        servers = [sim.instance(name).serving for name in ("desk[0]", "index[0]", "index[1]")]
        assert "told" in TIMES and not any(server.node.counters.failed for server in servers)
        assert not any(stats.failed for server in servers for stats in server.invoker.stats_of.values())
        [counts] = sim.instance("desk[0]").context.get_or_create(Nested, Nested).core.engine.tally.by_route().values()
        assert (counts.failed, counts.cancelled) == (0, 1)
