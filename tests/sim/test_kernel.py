"""The simulator's kernel: ordering, time, coroutines, and how a run ends."""

from __future__ import annotations

import pytest
import simpy

from palm.errors import HarnessError
from palm.sim.kernel import Cancelled, Future, Kernel
from tests.support.kernels import is_idle, run_to_end


def test_simultaneous_callbacks_run_in_scheduling_order() -> None:
    """A counter breaks ties for both `call_at` and `call_soon`."""
    kernel, seen = Kernel(1), list[str]()
    for name in "abc":
        kernel.call_at(5, lambda name=name: seen.append(name))
    kernel.call_at(5, lambda: kernel.call_soon(lambda: seen.append("soon")))
    kernel.call_at(5, lambda: seen.append("d"))
    kernel.run()
    assert seen == ["a", "b", "c", "d", "soon"] and kernel.now == 5


def test_ten_sleeps_of_a_tenth_equal_one_second() -> None:
    """Time is in integer nanoseconds."""
    kernel, ends = Kernel(1), list[int]()

    async def sleep(times: int, duration: int) -> None:
        for _ in range(times):
            await kernel.sleep(duration)
        ends.append(kernel.now)

    kernel.spawn(sleep(10, 100_000_000), "tenths")
    kernel.spawn(sleep(1, 1_000_000_000), "one")
    kernel.run()
    assert ends == [1_000_000_000, 1_000_000_000]


def test_callback_in_the_past_runs_now() -> None:
    """`call_at` never turns the clock back."""
    kernel, seen = Kernel(1), list[int]()
    kernel.call_at(10, lambda: kernel.call_at(3, lambda: seen.append(kernel.now)))
    kernel.run()
    assert seen == [10]


def test_cancelled_timer_is_not_called() -> None:
    """Cancelling twice, or after the call, is harmless."""
    kernel, seen = Kernel(1), list[str]()
    cancelled = kernel.call_at(5, lambda: seen.append("cancelled"))
    called = kernel.call_at(6, lambda: seen.append("called"))
    cancelled.cancel()
    cancelled.cancel()
    kernel.run()
    called.cancel()
    assert seen == ["called"] and is_idle(kernel)


def test_cancelled_timers_do_not_pile_up() -> None:
    """Many cancelled timeouts leave a short heap, and the other timers keep their order."""
    kernel, seen = Kernel(1), list[int]()
    for moment in range(100_000):
        kernel.call_at(1_000_000 + moment, lambda: seen.append(-1)).cancel()
        if moment % 1000 == 0:
            kernel.call_at(moment, lambda moment=moment: seen.append(moment))
    assert len(kernel._queue) < 10_000
    kernel.run()
    assert seen == list(range(0, 100_000, 1000))


def test_run_stops_at_its_limit_and_can_continue() -> None:
    """Callbacks due exactly at the limit still run, and the clock stops there."""
    kernel, seen = Kernel(1), list[int]()
    for moment in (1, 10, 11):
        kernel.call_at(moment, lambda: seen.append(kernel.now))
    kernel.run(until=10)
    assert seen == [1, 10] and kernel.now == 10
    kernel.run(until=20)
    assert seen == [1, 10, 11] and kernel.now == 20


def test_run_until_stops_at_the_event_that_satisfies_it() -> None:
    """It returns False at the limit, or when no events are left."""
    kernel, seen = Kernel(1), list[int]()
    for moment in (1, 2, 3):
        kernel.call_at(moment, lambda: seen.append(kernel.now))
    assert kernel.run_until(lambda: 2 in seen) and kernel.now == 2
    assert not kernel.run_until(lambda: 9 in seen, 7) and kernel.now == 7
    assert not kernel.run_until(lambda: 9 in seen) and is_idle(kernel)


def test_exception_in_a_callback_ends_the_run_with_a_harness_error() -> None:
    """The error is chained and gives the time, and the world cannot continue."""
    kernel = Kernel(1)
    kernel.call_at(5, lambda: {}["missing"])
    with pytest.raises(HarnessError, match="at 5 ns: KeyError") as caught:
        kernel.run()
    assert isinstance(caught.value.__cause__, KeyError)
    with pytest.raises(HarnessError, match="at 5 ns: KeyError"):
        kernel.run()


def test_exception_in_a_coroutine_ends_the_run() -> None:
    kernel = Kernel(1)

    async def fail() -> None:
        await kernel.sleep(3)
        raise ValueError("no")

    kernel.spawn(fail(), "failing")
    with pytest.raises(HarnessError, match="at 3 ns: ValueError: no"):
        kernel.run()


def test_kernel_cannot_be_run_from_a_callback() -> None:
    """That would break the order of events."""
    kernel = Kernel(1)
    kernel.call_soon(kernel.run)
    with pytest.raises(HarnessError, match="already running"):
        kernel.run()


def test_cancellation_passes_through_except_exception() -> None:
    """`Cancelled` is a BaseException, raised at the current wait. `finally` blocks run and can wait."""
    kernel, seen = Kernel(1), list[str]()

    async def stubborn() -> None:
        try:
            try:
                await kernel.sleep(100)
            except Exception:
                seen.append("swallowed")
        finally:
            await kernel.sleep(5)
            seen.append(f"cleaned up at {kernel.now}")

    task = kernel.spawn(stubborn(), "stubborn")
    kernel.call_at(10, task.cancel)
    kernel.run()
    assert seen == ["cleaned up at 15"] and task.done and kernel.now == 15


def test_task_cancelled_before_it_starts_never_runs() -> None:
    """Cancelling again, or after it is done, does nothing."""
    kernel, seen = Kernel(1), list[str]()

    async def body() -> None:
        seen.append("began")

    task = kernel.spawn(body(), "body")
    task.cancel()
    task.cancel()
    kernel.run()
    task.cancel()
    kernel.run()
    assert not seen and task.done


def test_value_that_arrives_as_its_waiter_is_cancelled_is_dropped() -> None:
    """This tie loses items in a simpy Store. Here the task is cancelled, and the next waiter still gets its own
    value.
    """
    kernel, got = Kernel(1), list[str]()
    first, second = Future[str](), Future[str]()

    async def wait(future: Future[str]) -> None:
        got.append(await future)

    cancelled = kernel.spawn(wait(first), "first")
    kernel.spawn(wait(second), "second")
    kernel.call_at(5, lambda: first.set("lost"))
    kernel.call_at(5, cancelled.cancel)
    kernel.call_at(5, lambda: second.set("second"))
    kernel.run()
    assert got == ["second"] and cancelled.done


def test_killing_runs_finally_blocks_but_no_further_waits() -> None:
    """A killed coroutine is closed at its current wait, even if it resists."""
    kernel, seen = Kernel(1), list[str]()

    async def clinging() -> None:
        try:
            await kernel.sleep(100)
        finally:
            seen.append("finally")
            await kernel.sleep(1)
            seen.append("after a wait")

    task = kernel.spawn(clinging(), "clinging")
    kernel.call_at(10, task.kill)
    kernel.run()
    assert seen == ["finally"] and task.done


def test_run_to_end_returns_the_value_or_raises_the_exception() -> None:
    """The exception is not wrapped, and the world can continue afterwards."""
    kernel = Kernel(1)

    async def answer(raises: bool) -> int:
        await kernel.sleep(5)
        if raises:
            raise ValueError("as it is")
        return 42

    assert run_to_end(kernel, answer(False)) == 42
    with pytest.raises(ValueError, match="as it is"):
        run_to_end(kernel, answer(True))
    assert kernel.now == 10


def test_run_to_end_has_a_time_limit() -> None:
    """A coroutine that is still waiting at the limit is killed, and the run fails."""
    kernel = Kernel(1)
    with pytest.raises(HarnessError, match="still waiting"):
        run_to_end(kernel, kernel.sleep(100), limit_ns=50)


def test_awaiting_a_foreign_awaitable_is_an_error() -> None:
    """The task would otherwise sleep forever."""
    kernel = Kernel(1)

    class Stranger:
        def __await__(self):  # type: ignore[no-untyped-def] imitates another library's awaitable
            yield "a stranger"

    async def body() -> None:
        await Stranger()

    kernel.spawn(body(), "body")
    with pytest.raises(HarnessError, match="awaits 'a stranger'"):
        kernel.run()


def test_simpy_events_run_alongside_the_kernel() -> None:
    """A test can add its own simpy model, which shares the clock and the event order."""
    kernel, seen = Kernel(1), list[tuple[str, int]]()

    def model(environment: simpy.Environment):  # type: ignore[no-untyped-def]  # simpy's generators have no useful type
        for _ in range(2):
            yield environment.timeout(10)
            seen.append(("simpy", kernel.now))

    kernel.environment.process(model(kernel.environment))
    kernel.call_at(10, lambda: seen.append(("ours", kernel.now)))
    kernel.run()
    assert seen == [("ours", 10), ("simpy", 10), ("simpy", 20)]


def test_trace_hash_covers_content_link_time_and_fate() -> None:
    """The sink gets one line per record."""
    hashes, lines = set[str](), list[str]()
    for now, dst, fate, parts in [
        (1, "b", "sent", (b"xy",)), (2, "b", "sent", (b"xy",)), (1, "c", "sent", (b"xy",)),
        (1, "b", "lost", (b"xy",)), (1, "b", "sent", (b"x", b"y")), (1, "b", "sent", (b"xz",)),
    ]:  # fmt: skip
        kernel = Kernel(1, trace=lines.append)
        kernel.call_at(now, lambda k=kernel, d=dst, f=fate, p=parts: k.trace.record("a", d, f, *p))
        kernel.run()
        hashes.add(kernel.trace.hexdigest())
    assert len(hashes) == 6 and len(lines) == 6


def test_cancelled_is_not_an_exception() -> None:
    """User code that catches `Exception` cannot keep a task alive."""
    assert not issubclass(Cancelled, Exception)


def test_endless_callbacks_at_one_time_are_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A callback that keeps rescheduling itself for the same time would silently hang the run."""
    monkeypatch.setattr("palm.sim.kernel.MAX_EVENTS_AT_ONE_TIME", 1000)
    kernel = Kernel(0)

    def again() -> None:
        kernel.call_at(kernel.now, again)

    kernel.call_at(5, again)
    with pytest.raises(HarnessError, match="at 5 ns: 1000 callbacks ran without time advancing: .*again"):
        kernel.run()
