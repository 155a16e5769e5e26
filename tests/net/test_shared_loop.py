"""An event loop that its own thread and blocking callers take turns to run."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Callable

import grpc
import grpc.aio
import pytest

from palm.errors import ClientClosed
from palm.net.threads import shared_loop
from palm.net.threads.shared_loop import SharedLoop, Turn

LONG_S = 20.0
"""A timeout that is reached only if a wakeup was lost."""


@contextmanager
def running(
    ends: list[asyncio.Event] | None = None, prepare: Callable[[SharedLoop], object] = lambda made: None
) -> Iterator[SharedLoop]:
    """Run a shared loop on its own thread until the block ends, or until the event appended to `ends` is set."""
    made: list[SharedLoop] = []
    ends = [] if ends is None else ends
    ready = threading.Event()

    async def main() -> None:
        ends.append(asyncio.Event())
        ready.set()
        await ends[0].wait()

    def run() -> None:
        made.append(SharedLoop())
        prepare(made[0])
        made[0].run(main())

    thread = threading.Thread(target=run)
    thread.start()
    assert ready.wait(LONG_S)
    try:
        yield made[0]
    finally:
        if not made[0].is_over:
            made[0].submit(ends[0].set)
        thread.join(LONG_S)
        assert not thread.is_alive()


def heard(shared: SharedLoop, say: Callable[[Callable[[], None]], object]) -> bool:
    """Return whether a callback scheduled through `say` is called."""
    called = threading.Event()
    say(called.set)
    return called.wait(LONG_S)


def thread_of_a_turn(shared: SharedLoop) -> int:
    """Return the thread that runs the callbacks that a caller submits during its turn."""
    seen: list[int] = []
    with Turn(shared) as turn:

        def later() -> None:
            seen.append(threading.get_ident())
            turn.set()

        shared.submit(lambda: seen.append(threading.get_ident()))
        shared.submit(lambda: None if shared.loop.call_later(0.001, later) else None)
        assert turn.wait(LONG_S)
    assert seen[0] == seen[1]
    return seen[0]


def test_caller_runs_the_loop_while_it_waits() -> None:
    """No other thread is involved in consecutive turns."""
    with running() as shared:
        assert {thread_of_a_turn(shared) for _ in range(50)} == {threading.get_ident()}


def test_loop_thread_resumes_when_callers_are_idle() -> None:
    """A timer that is due after the last turn fires on the loop's own thread."""
    with running() as shared:
        threads: list[int] = []
        fired = threading.Event()

        def fire() -> None:
            threads.append(threading.get_ident())
            fired.set()

        with Turn(shared):
            shared.submit(lambda: None if shared.loop.call_later(0.05, fire) else None)
        assert fired.wait(LONG_S)
        assert threads != [threading.get_ident()]


def test_loop_thread_resumes_after_a_long_turn() -> None:
    with running() as shared:
        with Turn(shared) as turn:
            assert not turn.wait(20 * shared_loop.GRACE_S)
        assert heard(shared, shared.loop.call_soon_threadsafe)


def test_submit_from_another_thread_skips_the_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    """A submission between turns wakes the loop's thread at once."""
    monkeypatch.setattr(shared_loop, "GRACE_S", 10 * LONG_S)
    with running() as shared:
        thread_of_a_turn(shared)
        begin = time.monotonic()
        other = threading.Thread(target=lambda: heard(shared, shared.submit))
        other.start()
        other.join()
        assert time.monotonic() - begin < LONG_S


def test_other_waiters_are_served_after_a_turn_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Work that another thread started during the turn continues even if the caller never returns."""
    monkeypatch.setattr(shared_loop, "GRACE_S", 10 * LONG_S)
    with running() as shared:
        ended = threading.Event()
        answers: list[bool] = []

        def other() -> None:
            with Turn(shared) as gate:
                shared.submit(lambda: None if shared.loop.call_later(0.1, gate.set) else None)
                shared.submit(ended.set)
                answers.append(gate.wait(LONG_S))

        thread = threading.Thread(target=other)
        with Turn(shared) as turn:
            thread.start()
            while not ended.is_set():
                turn.wait(0.001)
        thread.join(2 * LONG_S)
        assert answers == [True]


def test_wait_returns_false_after_its_timeout() -> None:
    """The wait never ends early, and a shorter timeout after a longer one also works."""
    with running() as shared, Turn(shared) as turn:
        for limit_s in (0.05, 0.02, 0.03):
            begin = time.monotonic()
            assert not turn.wait(limit_s)
            assert limit_s <= time.monotonic() - begin < LONG_S


def test_interrupt_ends_a_wait_and_leaves_the_loop_usable() -> None:
    """KeyboardInterrupt is raised at once, the signal handler is restored, and the next turn works normally."""
    before = signal.getsignal(signal.SIGINT)
    with running() as shared:
        begin = time.monotonic()
        with pytest.raises(KeyboardInterrupt), Turn(shared) as turn:
            threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
            turn.wait(LONG_S)
        assert time.monotonic() - begin < LONG_S
        assert signal.getsignal(signal.SIGINT) is before
        assert thread_of_a_turn(shared) == threading.get_ident()
        assert heard(shared, shared.loop.call_soon_threadsafe)


def test_interrupt_is_deferred_until_the_callback_ends() -> None:
    with running() as shared:
        steps: list[str] = []

        def callback() -> None:
            signal.raise_signal(signal.SIGINT)
            steps.append("whole")

        with pytest.raises(KeyboardInterrupt), Turn(shared) as turn:
            shared.loop.call_soon(callback)
            turn.wait(LONG_S)
        assert steps == ["whole"]


def test_wait_continues_after_a_signal_handler_that_does_not_raise() -> None:
    called: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, frame: called.append(number))
    try:
        with running() as shared, Turn(shared) as turn:
            shared.submit(lambda: None if shared.loop.call_later(0.05, turn.set) else None)
            shared.loop.call_soon(signal.raise_signal, signal.SIGINT)
            assert turn.wait(LONG_S)
        assert called == [signal.SIGINT]
    finally:
        signal.signal(signal.SIGINT, before)


def test_caller_inside_another_event_loop_does_not_run_the_shared_loop() -> None:
    """asyncio allows one running loop per thread, so such a caller relies on the loop's own thread."""
    with running() as shared:

        async def call() -> bool:
            with Turn(shared) as gate:
                shared.submit(gate.set)
                return gate.wait(LONG_S)

        assert asyncio.run(call())


def test_closing_the_loop_raises_in_the_current_turn() -> None:
    ends: list[asyncio.Event] = []
    with running(ends) as shared:
        with pytest.raises(ClientClosed), Turn(shared) as turn:
            shared.submit(ends[0].set)
            turn.wait(LONG_S)
        with pytest.raises(ClientClosed), Turn(shared):
            pass


def test_callback_error_goes_to_the_loop_handler_and_not_the_caller() -> None:
    with running() as shared:
        told: list[object] = []
        shared.loop.set_exception_handler(lambda loop, context: told.append(context["exception"]))
        with Turn(shared):
            shared.submit(lambda: print(1 // 0))
        assert [type(error) for error in told] == [ZeroDivisionError]


def test_concurrent_callers_all_get_their_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some callers run the loop and serve the others, and none waits for the grace period."""
    monkeypatch.setattr(shared_loop, "GRACE_S", 10 * LONG_S)
    with running() as shared:
        answers: list[bool] = []

        def call() -> None:
            for _ in range(300):
                with Turn(shared) as gate:

                    def soon(gate: Turn = gate) -> None:
                        shared.loop.call_later(0.0002, gate.set)

                    shared.submit(soon)
                    answers.append(gate.wait(LONG_S))

        threads = [threading.Thread(target=call) for _ in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(3 * LONG_S)
        assert answers == [True] * 1800


class LateLock:
    """A lock that wakes a waiting caller late, so that other threads acquire and release it first."""

    def __init__(self, shared: SharedLoop) -> None:
        self._lock = threading.Lock()
        self._shared = shared
        self.was_late = self.came = False

    def acquire(self, blocking: bool = True) -> bool:
        if not blocking:
            return self._lock.acquire(blocking=False)
        self.was_late = True
        until = time.monotonic() + 0.3
        while time.monotonic() < until:
            self._shared.submit(lambda: None)  # pending work wakes the loop's own thread at once
            time.sleep(0.001)
        self.came = self._lock.acquire(timeout=LONG_S / 4)
        if not self.came:
            raise TimeoutError("the loop's thread keeps the loop")
        return True

    def release(self) -> None:
        self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()


def test_caller_that_wakes_late_still_gets_the_loop() -> None:
    """The caller may be scheduled long after the loop was released for it, and be overtaken by the loop's own
    thread.
    """
    locks: list[LateLock] = []

    def prepare(made: SharedLoop) -> None:
        locks.append(LateLock(made))
        made._baton = locks[0]  # type: ignore[assignment]

    with running(prepare=prepare) as shared:
        assert heard(shared, shared.submit)
        with Turn(shared):
            assert locks[0].was_late and locks[0].came


def test_grpc_completion_for_a_closed_loop_does_not_disturb_other_loops() -> None:
    """A client closed while connecting leaves a pending call, whose completion can arrive on any loop that uses
    gRPC.
    """
    wrong: list[dict[str, object]] = []

    with socket.create_server(("127.0.0.1", 0)) as silent:

        async def asked(within_s: float) -> grpc.aio.UnaryUnaryCall:
            channel = grpc.aio.insecure_channel(f"127.0.0.1:{silent.getsockname()[1]}")
            call = channel.unary_unary("/nobody/answers")(b"", timeout=within_s)
            await asyncio.sleep(0)
            return call

        async def other() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda loop, context: wrong.append(context))
            with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
                await (await asked(0.3))

        closed = shared_loop._Loop()
        closed.set_exception_handler(lambda loop, context: None)  # the loop is closed with a pending task
        left = closed.run_until_complete(asked(0.1))
        closed.close()
        asyncio.run(other())
        assert not wrong and not left.done()
