"""A time limit raises an exception in a thread that uses a shared client, which must keep serving the others."""

from __future__ import annotations

import gc
import sqlite3
import sys
import threading
from concurrent.futures import Future
from functools import partial
from inspect import CO_GENERATOR
from itertools import count
from queue import SimpleQueue
from traceback import walk_stack

import pytest

from palm import Client
from tests.client.test_signals import FINALIZERS, call, client, endpoint, enqueue, run_job, use_store  # noqa: F401

HUNG_S = 30


class TimeIsUp(BaseException):
    pass


def in_thread(function):
    """Call `function` in a daemon thread, so that a hang fails the test. Its name must not make it one of PALM's."""
    outcome = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, name="palm-lookalike", daemon=True).start()
    return outcome.result(HUNG_S)


def is_entry_or_return_from_c(frame, event, argument) -> bool:
    return event == "c_return" or (event == "call" and not frame.f_code.co_flags & CO_GENERATOR)


def is_return_from_sqlite(frame, event, argument) -> bool:
    return event == "c_return" and isinstance(argument.__self__, sqlite3.Connection | sqlite3.Cursor)


def is_interrupted_at(point: int, operation, is_point=is_entry_or_return_from_c) -> bool:
    """Raise in `operation` at its `point`-th point, as `PyThreadState_SetAsyncExc` can, unless it has fewer."""
    events = count()

    def on_event(frame, event, argument) -> None:
        is_due = is_point(frame, event, argument) and next(events) >= point
        if is_due and FINALIZERS.isdisjoint(caller.f_code.co_name for caller, _ in walk_stack(frame)):
            raise TimeIsUp

    gc.disable()
    try:
        sys.setprofile(on_event)
        operation()
    except TimeIsUp:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False


def read_stream(shared: Client) -> None:
    assert list(shared.stream("echo.echo", b"one")) == [b"one"]


@pytest.mark.parametrize("operation", [call, use_store, read_stream, pytest.param(run_job, marks=pytest.mark.long)])
def test_limit_can_end_a_thread_anywhere(client, operation) -> None:  # noqa: F811
    use = partial(operation, client)
    use()
    for point in count():
        if not in_thread(partial(is_interrupted_at, point, use)):
            break
        in_thread(use)
    assert point > 3


def test_limit_can_end_an_enqueue_in_any_call_of_sqlite(client) -> None:  # noqa: F811
    """A thread releases the GIL in these calls, so that is where a limit usually arrives."""
    use = partial(enqueue, client)
    use()
    for point in count():
        if not in_thread(partial(is_interrupted_at, point, use, is_return_from_sqlite)):
            break
        in_thread(use)
    assert point > 2


@pytest.mark.parametrize("limits", [100, pytest.param(1_000, marks=pytest.mark.long)])
def test_client_survives_the_time_limits_of_dramatiq(client, limits: int) -> None:  # noqa: F811
    import dramatiq
    from dramatiq.brokers.stub import StubBroker
    from dramatiq.middleware import TimeLimit, TimeLimitExceeded

    errors = SimpleQueue()

    class Report(dramatiq.Middleware):
        def after_process_message(self, broker, message, *, result=None, exception=None) -> None:
            errors.put(exception)

    time_limit = TimeLimit(interval=1)
    broker = StubBroker(middleware=[Report(), time_limit])

    @dramatiq.actor(broker=broker, time_limit=10)
    def call_forever() -> None:
        while True:
            call(client)

    call(client)
    broker.emit_after("process_boot")
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    worker.start()
    try:
        for _ in range(limits):
            call_forever.send()
            assert isinstance(errors.get(timeout=HUNG_S), TimeLimitExceeded)
            in_thread(partial(call, client))
    finally:
        worker.stop(timeout=1_000)
        time_limit.manager.interval = 86_400  # its thread cannot be stopped
