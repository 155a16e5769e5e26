"""A cancellation reaches nested calls as a request. `tests/released` compares many more such programs with releases."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext, suppress

import pytest

import palm
from palm.errors import BadRequest, DeadlineExpired, JobCancelled, PalmError
from palm.testing import simulate
from tests.support.examples import ALL
from tests.support.rare_states import reach

EVENTS: list[str] = []


@pytest.fixture(autouse=True)
def forget() -> None:
    EVENTS.clear()


class Back(palm.RegisteredServer):
    def sleeps(self, seconds: float) -> str:
        time.sleep(seconds)
        return "whole"

    def polls(self, seconds: float) -> str:
        for _ in range(round(10 * seconds)):
            if self.message.cancelled:
                return "partial"
            time.sleep(0.1)
        return "whole"

    def polls_lines(self, seconds: float) -> Iterator[str]:
        yield Back.polls(self, seconds)

    @palm.function(process=True)
    def polls_in_child(self, seconds: float) -> str:
        return Back.polls(self, seconds)

    @palm.function(batch=4)
    def polls_in_batch(self, seconds: list[float]) -> list[str]:
        return [Back.polls(self, seconds[0])] * len(seconds)

    def hides_the_error(self, seconds: float) -> str:
        try:
            return self.call("leaf.polls", seconds, returns=str)
        except JobCancelled:
            return "partial"

    @palm.function(cancellable=True)
    async def agrees(self, seconds: float) -> str:
        return await self.acall("leaf.sleeps", seconds, returns=str)

    @palm.function(cancellable=False)
    def protects(self, seconds: float) -> str:
        return self.call("leaf.polls", seconds, returns=str)

    def notes(self, event: str) -> None:
        EVENTS.append(event)

    async def steps(self, step: tuple[str, float]) -> None:
        name, seconds = step
        await asyncio.sleep(seconds)
        EVENTS.append(f"{name} was told" if name.startswith("protected") and self.message.cancelled else name)

    def time_left(self, seconds: float) -> float:
        return self.message.deadline_s


class Parts(palm.ScatterGatherServer):
    partial = "show"

    def scatter(self, seconds):
        yield from [b"0", seconds]

    def polls(self, seconds: float) -> str:
        return Back.polls(self, seconds)

    def gather(self, results):
        return b"partial"


class Front(palm.RegisteredServer):
    async def calls(self, route: str) -> None:
        await self._note(self.acall(route, 3, returns=str))

    async def waits(self, how: str) -> None:
        call = self._note(self.acall("back.polls", 3, returns=str)) if how != "to_thread" else None
        if how == "gather":
            await asyncio.gather(call)
        elif how == "wait_for":
            await asyncio.wait_for(call, 30)
        elif how == "gather in wait_for":
            await asyncio.wait_for(asyncio.gather(call), 30)
        elif how == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(call)
        elif how == "to_thread":
            await self._note(asyncio.to_thread(self.call, "back.polls", 3, returns=str))
        elif how == "gather of a task":
            await asyncio.gather(asyncio.create_task(call))
        else:
            self.kept = {"task": asyncio.create_task, "kept gather": asyncio.gather}[how](call)
            await self.kept

    async def groups(self, how: str) -> None:
        lock = asyncio.Lock()

        async def polls():
            try:
                if how == "stream":
                    return [line async for line in self.aremote(Back.polls_lines, server="back")(3)]
                if how == "to_thread":
                    return await asyncio.to_thread(self.call, "back.polls", 3)
                if how == "wait_for":
                    return await asyncio.wait_for(self.acall("back.polls", 3), 30)
                async with lock if how == "lock" else asyncio.Lock():
                    return await self.acall("back.polls", 3)
            finally:
                await asyncio.sleep(0.1)
                EVENTS.append("clean-up")

        async def transfer():
            await self.acall("leaf.steps", ("debit", 2))
            async with lock:
                await self.acall("leaf.steps", ("credit", 1))

        try:
            async with asyncio.TaskGroup() as group:
                for work in (polls, transfer, polls)[: 2 if how == "lock" else 3]:
                    group.create_task(work())
        except* JobCancelled:
            EVENTS.append("JobCancelled")

    async def queues(self, route: str) -> None:
        await asyncio.gather(self.calls("back.sleeps"), self.calls(route))

    async def is_late(self, route: str) -> None:
        """Make a call, but resume it only after its message has expired, as a busy event loop does."""
        await self.acall("middle.cleans_up", 0, returns=None | str)  # connects
        call = self.acall("middle.calls", route, timeout=1)
        call.send(None)
        await asyncio.sleep(1.5)
        with pytest.raises(palm.WaitTimeout):
            while True:
                call.send(None)
                await asyncio.sleep(0.1)

    async def cleans_up(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        await self._note(self.acall("back.sleeps", 0, returns=str))

    async def asks_for_time(self, seconds: float) -> float:
        return await self.acall("back.time_left", seconds, returns=float)

    async def idles(self, seconds: float) -> AsyncIterator[str]:
        await asyncio.sleep(seconds)
        EVENTS.append("whole")
        yield "item"

    async def idles_after_a_stop(self, where: str) -> AsyncIterator[str]:
        try:
            with suppress(JobCancelled) if where == "body" else nullcontext():
                await self.acall("back.polls", 3)
            await asyncio.sleep(30)
            yield "item"
        finally:
            await asyncio.sleep(7 if where == "finally" else 0)
            EVENTS.append("closed")

    async def idles_in(self, how: str) -> AsyncIterator[str]:
        try:
            if how == "task":
                self.kept = asyncio.create_task(self._note(self.acall("back.sleeps", 7, returns=str)))
                await self.kept
            else:
                self.kept = asyncio.create_task(self.acall("back.sleeps", 7))
                await asyncio.sleep(0.1)
                await asyncio.wait_for(asyncio.gather(self.acall("back.notes", "whole")), 30)
            yield "item"
        finally:
            EVENTS.append("closed")

    @palm.function(process=True)
    def child(self, seconds: float) -> None:
        try:
            EVENTS.append(self.call("back.sleeps", seconds, returns=str))
        finally:
            EVENTS.append("clean-up " + self.call("leaf.sleeps", 4, returns=str))

    @palm.function(process=True)
    def unprotected(self, program: dict) -> None:
        self._run("unprotected", program)

    @palm.function(process=True, cancellable=False)
    def protected(self, program: dict) -> None:
        self._run("protected", program)

    def _run(self, name: str, program: dict) -> None:
        try:
            for index, seconds in enumerate(program["body"]):
                self.call("back.steps", (f"{name} body {index}", seconds))
        finally:
            for index, seconds in enumerate(program["finally"]):
                self.call("back.steps", (f"{name} finally {index}", seconds))

    async def _note(self, call) -> None:
        try:
            EVENTS.append(await call)
        except PalmError as error:
            EVENTS.append(type(error).__name__)


def leave(function: str, payload: object, *, then_s: float = 7, **limits: float) -> list[str]:
    """Call a function, stop waiting after a second, and return the events."""
    with simulate(Front, name="front", instances=1, seed=1) as sim:
        sim.serve(Back, name="back")
        sim.serve(Back, name="leaf")
        if payload == "parts.polls":
            sim.serve(Parts, name="parts", instances=2)
        sim._let_servers_start()
        with pytest.raises(palm.WaitTimeout if "timeout" in limits or not limits else DeadlineExpired):
            sim.client().call(f"front.{function}", payload, **limits or {"timeout": 1})
        sim.run(then_s)
    return EVENTS


@pytest.mark.parametrize(
    "route",
    ["back.polls", "back.polls_in_child", "back.polls_in_batch", "back.hides_the_error", "back.agrees", "parts.polls"],
)
def test_partial_result_is_replaced_and_logged(route: str, caplog) -> None:
    assert leave("calls", route, then_s=1) == ["JobCancelled"]
    assert f"{route} was cancelled" in caplog.text and " raised " not in caplog.text


@pytest.mark.parametrize("route", ["back.sleeps", "back.protects"])
def test_result_is_delivered_if_the_function_never_looks(route: str, caplog) -> None:
    assert leave("calls", route, then_s=3) == ["whole"] and "cancelled" not in caplog.text


@pytest.mark.parametrize(
    "how", ["gather", "wait_for", "group", "to_thread", "task", "kept gather", "gather of a task", "gather in wait_for"]
)
def test_request_reaches_only_calls_that_nobody_else_can_wait_for(how: str) -> None:
    is_private = how in ("gather", "wait_for", "group", "to_thread", "gather of a task")
    assert leave("waits", how, then_s=3) == ["JobCancelled" if is_private else "whole"]


@pytest.mark.parametrize("how", ["call", "stream", "to_thread", "wait_for"])
def test_stopped_call_lets_the_rest_of_its_task_group_finish(how: str) -> None:
    assert leave("groups", how, then_s=3) == ["debit", "credit", "clean-up", "clean-up", "JobCancelled"]


@pytest.mark.long
def test_task_group_that_needs_the_stopped_task_is_cancelled_after_30_s(caplog) -> None:
    assert leave("groups", "lock", then_s=31)[:2] == ["debit", "clean-up"] and EVENTS[-1] == "JobCancelled"
    assert "other tasks have not finished" in caplog.text


@pytest.mark.parametrize(("route", "outcome"), [("back.sleeps", "whole"), ("back.polls", "JobCancelled")])
def test_queued_call_starts_and_sees_the_request(route: str, outcome: str) -> None:
    assert leave("queues", route) == ["whole", outcome]


@pytest.mark.parametrize(
    ("limits", "outcome"),
    [
        ({"timeout": 1}, "whole"),
        ({"timeout": 1, "deadline": 4}, "whole"),
        ({"timeout": 1, "deadline": 2}, "DeadlineExpired"),
        ({"deadline": 1}, "DeadlineExpired"),
    ],
)
def test_only_a_deadline_forbids_clean_up(limits: dict[str, float], outcome: str) -> None:
    assert leave("cleans_up", 3, then_s=3, **limits) == [outcome]


@pytest.mark.parametrize("route", ["back.polls", "back.agrees"])
def test_timeout_is_passed_on_although_the_caller_notices_it_late(route: str) -> None:
    with simulate(Front, name="front", instances=1, seed=1) as sim:
        sim.serve(Front, name="middle")
        sim.serve(Back, name="back")
        sim.serve(Back, name="leaf")
        sim._let_servers_start()
        sim.client().call("front.is_late", route, returns=None | str)
        sim.run(3)
    assert EVENTS == ["whole", "JobCancelled"]


def test_nested_function_knows_how_long_the_first_caller_waits() -> None:
    with simulate(Front, name="front", instances=1, seed=1) as sim:
        sim.serve(Back, name="back")
        assert 2 < sim.client().call("front.asks_for_time", 0, timeout=3, returns=float) < 3.2


@pytest.mark.parametrize(("seconds", "events"), [(5.5, ["whole"]), (6.5, [])])
def test_async_generator_has_five_seconds_for_its_next_item(seconds: float, events: list[str]) -> None:
    assert leave("idles", seconds) == events


@pytest.mark.parametrize("where", ["body", "finally"])
def test_generator_whose_call_has_stopped_is_cancelled_only_outside_its_clean_up(where: str) -> None:
    assert leave("idles_after_a_stop", where, then_s=8) == ["closed"]


@pytest.mark.parametrize("how", ["task", "queued call"])
def test_cancelling_an_idle_generator_spares_what_it_awaits(how: str) -> None:
    assert leave("idles_in", how) == ["closed", "whole"]


@pytest.mark.parametrize(("seconds", "events"), [(4, ["whole", "clean-up whole"]), (30, ["clean-up whole"])])
def test_child_has_five_seconds_after_the_call_that_it_was_waiting_for(seconds: float, events: list[str]) -> None:
    assert leave("child", seconds, then_s=10) == events


def generate_programs(name: str):
    """Yield programs that are waiting for a call when their caller leaves, and the events of a complete run."""
    rng = random.Random(0)
    for _ in range(100 if ALL else 6):
        body = [rng.choice([2, 4, 8]), *rng.choices([0.3, 3, 7], k=rng.randint(0, 3))]
        program = {"body": body, "finally": rng.choices([0.3, 3, 7], k=rng.randint(1, 2))}
        EVENTS.clear()
        yield program, [f"{name} {part} {index}" for part in program for index in range(len(program[part]))]


def test_child_that_is_not_cancellable_waits_for_calls_of_any_length() -> None:
    for program, whole in generate_programs("protected"):
        assert leave("protected", program, then_s=sum(program["body"] + program["finally"])) == whole, program


@pytest.mark.reaches("the first call was interrupted", "a later call was interrupted")
def test_child_that_waits_for_calls_reaches_its_clean_up_and_no_step_is_lost_silently(caplog) -> None:
    for program, whole in generate_programs("unprotected"):
        caplog.clear()
        events = leave("unprotected", program, then_s=18)
        assert "unprotected finally 0" in events, program
        assert sorted(events) == whole or "front.unprotected stopped waiting" in caplog.text, program
        if "front.unprotected stopped waiting" in caplog.text:
            reach("the first call was interrupted" if program["body"][0] > 6 else "a later call was interrupted")


def test_child_that_keeps_making_calls_is_stopped() -> None:
    events = leave("unprotected", {"body": [2] * 10, "finally": [2] * 10}, then_s=20)
    assert len(events) == 7  # the first call, and three in each period of five seconds


def test_cancelling_a_generator_between_two_calls_is_logged(caplog) -> None:
    leave("idles_in", "queued call")
    assert "front.idles_in stopped waiting" in caplog.text


def test_option_must_be_a_boolean() -> None:
    with pytest.raises(BadRequest, match="cancellable is 'no'; expected True, False or None"):
        palm.function(cancellable="no")(lambda self, payload: payload)
