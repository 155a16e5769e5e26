"""An event loop that blocking callers borrow to send a request and to read the reply."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from contextvars import ContextVar
from queue import SimpleQueue
from typing import Callable

import grpc
import grpc.aio
import pytest

from palm.errors import ClientClosed
from palm.net.threads.blocking_call import BlockingCall
from palm.net.threads.executor import MAX_BORROWING_ITEMS, ThreadExecutor
from palm.net.threads.own_threads import mark_own_thread
from palm.net.threads.shared_loop import SharedLoop
from tests.support.signals import no_signal_handlers  # noqa: F401  # a fixture

LONG_S = 20.0
"""A timeout that is reached only if a wakeup was lost."""

needs_epoll = pytest.mark.skipif(not hasattr(select, "epoll"), reason="borrowers read the sockets only on Linux")


@contextmanager
def running(ends: list[asyncio.Event] | None = None) -> Iterator[SharedLoop]:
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
        made[0].run(main())

    thread = threading.Thread(target=run)
    thread.start()
    assert ready.wait(LONG_S)
    try:
        yield made[0]
    finally:
        if not made[0].is_closed:
            made[0].submit(ends[0].set)
        thread.join(LONG_S)
        assert not thread.is_alive()


def is_called(shared: SharedLoop, schedule: Callable[[Callable[[], None]], object]) -> bool:
    """Return whether a callback scheduled through `schedule` is called."""
    called = threading.Event()
    schedule(called.set)
    return called.wait(LONG_S)


@contextmanager
def watched_socket(shared: SharedLoop, on_read: Callable[[], None]) -> Iterator[socket.socket]:
    """Yield a socket. The loop, or a thread that has borrowed it, calls `on_read` for each byte sent to that socket."""
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)

    def read() -> None:
        try:
            theirs.recv(1)
        except BlockingIOError:
            return
        on_read()

    def on_the_loop(change: Callable[[], None]) -> None:
        assert is_called(shared, lambda done: shared.submit(lambda: change() or done()))

    with ours, theirs:
        on_the_loop(lambda: shared.add_reader(theirs.fileno(), read))
        yield ours
        on_the_loop(lambda: shared.remove_reader(theirs.fileno()))


def threads_of_a_call(shared: SharedLoop) -> set[int]:
    """Return the threads that send a caller's request and read its reply."""
    seen: set[int] = set()

    def on_reply() -> None:
        seen.add(threading.get_ident())
        turn.set()

    def send() -> None:
        seen.add(threading.get_ident())
        ours.send(b"x")

    with watched_socket(shared, on_reply) as ours, BlockingCall(shared) as turn:
        shared.submit(send)
        assert turn.wait(LONG_S)
    return seen


@needs_epoll
def test_caller_sends_and_reads_on_its_own_thread() -> None:
    with running() as shared:
        assert all(threads_of_a_call(shared) == {threading.get_ident()} for _ in range(50))


@pytest.mark.parametrize(("size", "is_borrowed"), [(4, True), (MAX_BORROWING_ITEMS + 1, False)])
def test_worker_thread_reports_only_a_small_batch_itself(
    size: int, is_borrowed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("palm.net.threads.executor.FLUSH_INTERVAL_NS", 10**12)
    monkeypatch.setattr("palm.net.threads.executor.POLL_INTERVAL_S", LONG_S)
    same_thread: SimpleQueue[bool] = SimpleQueue()
    with running() as shared:
        executor = ThreadExecutor(shared.loop, "letters")

        def done(threads: list[int]) -> None:
            same_thread.put(threads == [threading.get_ident()] * size)

        shared.submit(lambda: executor.execute("f", lambda item: threading.get_ident(), range(size), done))
        assert same_thread.get(timeout=LONG_S) == is_borrowed
        assert asyncio.run_coroutine_threadsafe(executor.aclose(LONG_S), shared.loop).result(LONG_S)


@pytest.mark.parametrize("kind", ["thread", "coroutine"])
@pytest.mark.parametrize("loop_state", ["asleep", "busy"])
def test_only_call_reports_its_outcome_itself_unless_the_loop_is_busy(
    kind: str, loop_state: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_return, has_tried = threading.Event(), threading.Event()
    same_thread: SimpleQueue[bool] = SimpleQueue()

    def function(item: object) -> int:
        assert may_return.wait(LONG_S)
        return threading.get_ident()

    async def coroutine(item: object) -> int:
        # A coroutine that ends in its first step gets a second try, by which time the loop may be free again.
        await asyncio.sleep(0)
        return function(item)

    def done(index: int, thread: int) -> None:
        same_thread.put(thread == threading.get_ident())

    def try_to_borrow(wait: bool) -> bool:
        is_borrowed = SharedLoop.borrow(shared, wait)
        has_tried.set()
        return is_borrowed

    with running() as shared:
        executor = ThreadExecutor(shared.loop, "letters")
        monkeypatch.setattr(executor.loop_watch, "start", lambda loop: None)  # its timer would wake the loop
        assert shared.borrow()
        if kind == "thread":
            shared.call(executor.execute_in_threads, function, [0], done)
        else:
            shared.call(executor.execute_async, coroutine, [0], done)
        monkeypatch.setattr(shared, "borrow", try_to_borrow)
        if loop_state == "busy":
            may_return.set()
            assert has_tried.wait(LONG_S)
        shared.give_back()
        may_return.set()
        assert same_thread.get(timeout=LONG_S) == (loop_state == "asleep")
        assert asyncio.run_coroutine_threadsafe(executor.aclose(LONG_S), shared.loop).result(LONG_S)


def on_each_listen(shared: SharedLoop, action: Callable[[], object]) -> None:
    """Call `action` whenever a listener is about to wait for the sockets."""

    def listen(timeout_s: float) -> None:
        action()
        SharedLoop.listen(shared, timeout_s)

    shared.listen = listen


def always_lend(shared: SharedLoop) -> None:
    """Make borrowers wait for the loop, so that a test does not depend on whether it is already asleep."""
    shared.borrow = lambda wait=True: SharedLoop.borrow(shared)


@contextmanager
def listening_pool(shared: SharedLoop) -> Iterator[tuple[ThreadExecutor, threading.Thread]]:
    """Yield an executor and its only pool thread, which is reading the sockets. Closing must end that thread."""
    listeners: SimpleQueue[threading.Thread] = SimpleQueue()
    always_lend(shared)
    on_each_listen(shared, lambda: listeners.put(threading.current_thread()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("palm.net.threads.executor.LISTEN_S", 10 * LONG_S)
        executor = ThreadExecutor(shared.loop, "letters")
        shared.submit(lambda: executor.execute_in_threads(str, [0], lambda index, outcome: None))
        thread = listeners.get(timeout=LONG_S)
        yield executor, thread
        assert asyncio.run_coroutine_threadsafe(executor.aclose(LONG_S), shared.loop).result(LONG_S)
        thread.join(LONG_S)
        assert not thread.is_alive()


@needs_epoll
def test_pool_thread_reads_runs_and_reports_the_next_call() -> None:
    threads: SimpleQueue[threading.Thread] = SimpleQueue()

    def record(*_: object) -> None:
        threads.put(threading.current_thread())

    def on_request() -> None:
        record()
        executor.execute_in_threads(record, [0], record)

    with running() as shared, listening_pool(shared) as (executor, thread), watched_socket(shared, on_request) as ours:
        ours.send(b"x")
        assert [threads.get(timeout=LONG_S) for _ in range(3)] == [thread] * 3


@needs_epoll
@pytest.mark.parametrize("count", [1, 2, 5])
def test_items_from_the_loop_run_concurrently_while_a_pool_thread_listens(count: int) -> None:
    """The listener takes one of them, and the loop reads the sockets while they run."""
    barrier, read = threading.Barrier(count + 1), threading.Event()
    with running() as shared, listening_pool(shared) as (executor, _), watched_socket(shared, read.set) as ours:

        def function(item: object) -> None:
            barrier.wait(LONG_S)
            read.wait(2 * LONG_S)

        shared.submit(lambda: executor.execute_in_threads(function, range(count), lambda index, outcome: None))
        barrier.wait(LONG_S)
        ours.send(b"x")
        assert read.wait(LONG_S)


@needs_epoll
def test_pool_thread_does_not_listen_while_an_item_is_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    """Just before the thread borrows the loop, the loop reports its outcome and queues the next item."""
    monkeypatch.setattr("palm.net.threads.executor.LISTEN_S", 10 * LONG_S)
    has_run = threading.Event()

    def start_next(index: int, outcome: object) -> None:
        executor.execute_in_threads(threading.Event.set, [has_run], lambda index, outcome: None)

    def borrow_late(wait: bool) -> bool:
        del shared.borrow  # only once
        shared.submit(executor._run_loop_callbacks)
        return is_called(shared, shared.submit) and SharedLoop.borrow(shared)

    with running() as shared:
        shared.borrow = borrow_late
        executor = ThreadExecutor(shared.loop, "letters")
        shared.submit(lambda: executor.execute_in_threads(str, [0], start_next))
        assert has_run.wait(LONG_S)
        assert asyncio.run_coroutine_threadsafe(executor.aclose(LONG_S), shared.loop).result(LONG_S)


def test_call_works_without_linux_system_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on macOS, the caller sends and the loop's own thread reads."""
    monkeypatch.delattr(os, "eventfd", raising=False)
    with running() as shared:
        assert len(threads_of_a_call(shared)) == 2


def test_timer_that_a_borrower_sets_wakes_the_loop() -> None:
    """A timer that is due after the last turn fires on the loop's own thread."""
    with running() as shared:
        threads: list[int] = []
        fired = threading.Event()

        def fire() -> None:
            threads.append(threading.get_ident())
            fired.set()

        with BlockingCall(shared):
            shared.submit(lambda: None if shared.loop.call_later(0.05, fire) else None)
        assert fired.wait(LONG_S)
        assert threads != [threading.get_ident()]


def test_timer_wakes_the_loop_only_if_it_is_due_before_the_loop_would_wake() -> None:
    with running() as shared:
        assert is_called(shared, lambda call: shared.submit(lambda: (shared.loop.call_later(2 * LONG_S, id), call())))
        fired = threading.Event()
        with BlockingCall(shared):
            shared.submit(lambda: shared.loop.call_later(3 * LONG_S, id))
            assert not shared.has_new_work
            shared.submit(lambda: shared.loop.call_later(0.01, fired.set))
            assert shared.has_new_work
        assert fired.wait(LONG_S)


def test_timers_run_while_a_caller_waits() -> None:
    with running() as shared, BlockingCall(shared) as turn:
        shared.submit(lambda: None if shared.loop.call_later(0.01, turn.set) else None)
        assert turn.wait(LONG_S)


def test_loop_reads_the_sockets_again_after_a_turn() -> None:
    read = threading.Event()
    with running() as shared, watched_socket(shared, read.set) as ours:
        with BlockingCall(shared) as turn:
            assert not turn.wait(0.01)
            ours.send(b"x")
        assert read.wait(LONG_S)


@needs_epoll
def test_read_that_a_borrower_leaves_is_done_by_the_loop() -> None:
    """ZeroMQ may have messages without signalling its descriptor, so a scheduled read must never be dropped."""
    read = threading.Event()
    with running() as shared:
        with BlockingCall(shared):
            shared.submit(lambda: shared.read_soon(read.set))
        assert read.wait(LONG_S)


def test_main_thread_with_a_signal_handler_leaves_the_work_to_the_loop() -> None:
    before = signal.signal(signal.SIGUSR1, print)
    try:
        with running() as shared:
            assert threading.get_ident() not in threads_of_a_call(shared)
    finally:
        signal.signal(signal.SIGUSR1, before)


@needs_epoll
def test_caller_borrows_the_loop_only_while_it_is_alone() -> None:
    with running() as shared, ThreadPoolExecutor(1, initializer=mark_own_thread) as other:
        thread = other.submit(threading.get_ident).result()
        with BlockingCall(shared) as turn:
            assert not turn.wait(0) and other.submit(threads_of_a_call, shared).result() == {thread}
        shared.callers.add(threading.get_ident())
        assert thread not in other.submit(threads_of_a_call, shared).result()


def test_thread_of_the_application_leaves_the_work_to_the_loop() -> None:
    with running() as shared, ThreadPoolExecutor(1) as other:
        assert other.submit(threading.get_ident).result() not in other.submit(threads_of_a_call, shared).result()


def test_callbacks_of_a_borrower_see_the_loop_and_none_of_its_context_variables() -> None:
    secret: ContextVar[str] = ContextVar("secret", default="unset")
    secret.set("set")
    seen: list[object] = []
    with running() as shared, BlockingCall(shared):
        shared.submit(lambda: seen.extend((asyncio.get_running_loop() is shared.loop, secret.get())))
        assert seen == [True, "unset"] and asyncio._get_running_loop() is None


def test_callbacks_that_a_borrower_schedules_directly_see_none_of_its_context_variables() -> None:
    secret: ContextVar[str] = ContextVar("secret", default="unset")
    secret.set("set")
    seen: SimpleQueue[str] = SimpleQueue()
    with running() as shared:
        with BlockingCall(shared):
            shared.loop.call_soon(lambda: seen.put(secret.get()))
            shared.loop.call_later(0, lambda: seen.put(secret.get()))
        assert [seen.get(timeout=LONG_S), seen.get(timeout=LONG_S)] == ["unset", "unset"]


def test_other_waiters_are_served_after_a_turn_ends() -> None:
    """Work that another thread started during the turn continues even if the caller never returns."""
    with running() as shared:
        ended = threading.Event()
        answers: list[bool] = []

        def other() -> None:
            with BlockingCall(shared) as gate:
                shared.submit(lambda: None if shared.loop.call_later(0.1, gate.set) else None)
                shared.submit(ended.set)
                answers.append(gate.wait(LONG_S))

        thread = threading.Thread(target=other)
        with BlockingCall(shared) as turn:
            thread.start()
            while not ended.is_set():
                turn.wait(0.001)
        thread.join(2 * LONG_S)
        assert answers == [True]


def test_wait_returns_false_after_its_timeout() -> None:
    """The wait never ends early, and a shorter timeout after a longer one also works."""
    with running() as shared, BlockingCall(shared) as turn:
        for limit_s in (0.05, 0.02, 0.03):
            begin = time.monotonic()
            assert not turn.wait(limit_s)
            assert limit_s <= time.monotonic() - begin < LONG_S


def test_interrupt_ends_a_wait_and_leaves_the_loop_usable() -> None:
    """KeyboardInterrupt is raised at once, the signal handler is restored, and the next turn works normally."""
    before = signal.getsignal(signal.SIGINT)
    with running() as shared:
        begin = time.monotonic()
        with pytest.raises(KeyboardInterrupt), BlockingCall(shared) as turn:
            threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
            turn.wait(LONG_S)
        assert time.monotonic() - begin < LONG_S
        assert signal.getsignal(signal.SIGINT) is before
        assert threading.get_ident() in threads_of_a_call(shared)
        assert is_called(shared, shared.loop.call_soon_threadsafe)


def test_interrupt_is_deferred_until_the_callback_ends() -> None:
    with running() as shared:
        steps: list[str] = []

        def callback() -> None:
            signal.raise_signal(signal.SIGINT)
            steps.append("whole")

        with pytest.raises(KeyboardInterrupt), BlockingCall(shared) as turn:
            shared.submit(callback)
            turn.wait(LONG_S)
        assert steps == ["whole"]


def test_wait_continues_after_a_signal_handler_that_does_not_raise() -> None:
    called: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, frame: called.append(number))
    try:
        with running() as shared, BlockingCall(shared) as turn:
            shared.submit(lambda: None if shared.loop.call_later(0.05, turn.set) else None)
            shared.submit(lambda: signal.raise_signal(signal.SIGINT))
            assert turn.wait(LONG_S)
        assert called == [signal.SIGINT]
    finally:
        signal.signal(signal.SIGINT, before)


def test_caller_inside_another_event_loop_keeps_its_running_loop() -> None:
    with running() as shared:

        async def call() -> bool:
            own = asyncio.get_running_loop()
            return threading.get_ident() in threads_of_a_call(shared) and asyncio.get_running_loop() is own

        with closing(asyncio.new_event_loop()) as loop:  # `asyncio.run` would install a signal handler
            assert loop.run_until_complete(call())


@needs_epoll
def test_closing_the_loop_raises_in_the_current_turn() -> None:
    ends: list[asyncio.Event] = []
    with running(ends) as shared:
        with pytest.raises(ClientClosed), BlockingCall(shared) as turn:
            shared.submit(ends[0].set)
            turn.wait(LONG_S)
        with pytest.raises(ClientClosed), BlockingCall(shared):
            pass


def test_callback_error_goes_to_the_loop_handler_and_not_the_caller() -> None:
    with running() as shared:
        reported: list[object] = []
        shared.loop.set_exception_handler(lambda loop, context: reported.append(context["exception"]))
        with BlockingCall(shared):
            shared.submit(lambda: print(1 // 0))
        assert [type(error) for error in reported] == [ZeroDivisionError]


def test_concurrent_callers_all_get_their_answers() -> None:
    """A caller that is alone is the listener, and the others wait to be woken."""
    with running() as shared:
        answers: list[bool] = []

        def call() -> None:
            mark_own_thread()
            for _ in range(300):
                with BlockingCall(shared) as gate:

                    def soon(gate: BlockingCall = gate) -> None:
                        shared.loop.call_later(0.0002, gate.set)

                    shared.submit(soon)
                    answers.append(gate.wait(LONG_S))

        threads = [threading.Thread(target=call) for _ in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(3 * LONG_S)
        assert answers == [True] * 1800


def test_busy_borrowers_do_not_starve_the_loop() -> None:
    """A caller that borrows the loop again at once must let the loop's own thread run its timers."""
    fired = threading.Event()
    with running() as shared:
        shared.submit(lambda: None if shared.loop.call_later(0.01, fired.set) else None)
        until = time.monotonic() + LONG_S
        while not fired.is_set() and time.monotonic() < until:
            with BlockingCall(shared):
                time.sleep(0.001)
        assert fired.is_set()


def test_busy_loop_does_not_starve_a_borrower() -> None:
    with running() as shared:
        is_busy = True

        def spin() -> None:
            if is_busy:
                shared.loop.call_soon(spin)

        shared.submit(spin)
        assert all(threading.get_ident() in threads_of_a_call(shared) for _ in range(10))
        is_busy = False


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

        closed = SharedLoop().loop
        closed.set_exception_handler(lambda loop, context: None)  # the loop is closed with a pending task
        left = closed.run_until_complete(asked(0.1))
        closed.close()
        asyncio.run(other())
        assert not wrong and not left.done()
