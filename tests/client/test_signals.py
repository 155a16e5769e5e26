"""Signal handlers that raise or use the client, at every point of a blocking method where Python can run them."""

from __future__ import annotations

import gc
import signal
import sys
import threading
from contextlib import contextmanager
from functools import partial
from inspect import CO_GENERATOR
from itertools import count, islice
from traceback import walk_stack

import pytest

from palm import Client, HandlerFailed, PalmError
from palm.errors import NoSuchJob
from tests.support.cluster import cluster, wait_until
from tests.support.signals import no_signal_handlers  # noqa: F401  # a fixture

SERVER = """
import asyncio, signal, sys, threading, traceback, palm

class TimeLimit(Exception):
    pass

class Echo(palm.RegisteredServer):
    def echo(self, payload):
        return payload

    def arm(self, payload):
        # Send a signal at the next point at which this thread has borrowed the server's event loop, if there is one.
        def on_event(frame, event, argument):
            if frame.f_code.co_name == "listen":
                sys.setprofile(None)
                signal.raise_signal(signal.SIGUSR1)

        def on_signal(*_):
            raise TimeLimit

        signal.signal(signal.SIGUSR1, on_signal)
        sys.setprofile(on_event)
        return b"armed"

    def interrupt_between(self, payload):
        # From now on, send a signal at every call and return that the main thread makes outside a function.
        def on_event(frame, event, argument):
            names = {caller.f_code.co_name for caller, _ in traceback.walk_stack(frame)}
            is_edge = (event, frame.f_code.co_name) in {("call", "_error_outcome"), ("return", "run_each")}
            if is_edge or event in ("call", "return") and not names & {"run_each", "_call_batch"}:
                signal.raise_signal(signal.SIGUSR1)

        def on_signal(*_):
            self.signals += 1
            raise TimeLimit

        self.signals = 0
        signal.signal(signal.SIGUSR1, on_signal)
        assert signal.getsignal(signal.SIGUSR1) is signal.signal(signal.SIGUSR1, on_signal) is on_signal
        sys.setprofile(on_event)
        return b""

    def stop_interrupting(self, payload):
        sys.setprofile(None)
        return b"%d" % self.signals

    def limited(self, payload):
        if payload == b"slow":
            signal.raise_signal(signal.SIGUSR1)
        return payload

    @palm.function(batch=4)
    def limited_batch(self, payloads):
        signal.raise_signal(signal.SIGUSR1)
        return payloads

    async def interrupt_idle(self, payload):
        main = threading.main_thread().ident
        while sys._current_frames()[main].f_code.co_name != "_run_worker":
            await asyncio.sleep(0.01)
        signal.pthread_kill(main, signal.SIGUSR1)
        return b""

    def nested(self, route):
        def on_signal(*_):
            raise TimeLimit

        def on_event(frame, event, argument):
            if event in ("call", "c_return") and next(events) == point:
                signal.raise_signal(signal.SIGUSR1)

        self.call(route.decode(), b"")
        signal.signal(signal.SIGUSR1, on_signal)
        for point in range(10_000):
            events = iter(range(10_000))
            try:
                sys.setprofile(on_event)
                self.call(route.decode(), b"", timeout=20)
                sys.setprofile(None)
                return b"%d" % point
            except TimeLimit:
                assert self.call(route.decode(), b"next", timeout=20) == b"next"
"""


FINALIZERS = {"__del__", "_remove", "remove"}


class TimeLimit(RuntimeError, TimeoutError):
    """Has base classes that PALM catches for its own reasons."""


def raise_time_limit(*_) -> None:
    raise TimeLimit


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    script = tmp_path_factory.mktemp("signals") / "echo.py"
    script.write_text(SERVER)
    with cluster() as made:
        for name in ("echo", "front"):
            made.serve("--name", name, script=str(script))
        yield made.endpoint


@pytest.fixture
def client(endpoint, tmp_path):
    with Client(endpoint, timeout=20, journal=f"sqlite:///{tmp_path}/journal.db") as opened:
        yield opened


@contextmanager
def handling(number, handler):
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


def signal_at(point, number, operation) -> str:
    """Call `operation`, and send a signal at the `point`-th function entry or return from C. Returns the place, or
    "" if there are fewer points. Finalizers are skipped, because Python ignores their exceptions.
    """
    events, sent = count(), []

    def on_event(frame, event, argument) -> None:
        if event == "call" and frame.f_code.co_flags & CO_GENERATOR:
            return  # it may be closing, and Python runs no handler then
        if event not in ("call", "c_return") or next(events) < point:
            return
        callers = [(caller.f_code.co_name, line) for caller, line in walk_stack(frame)]
        if FINALIZERS.isdisjoint(name for name, _ in callers):
            sys.setprofile(None)
            sent.extend(f"{name}:{line}" for name, line in callers[:5])
            signal.raise_signal(number)

    gc.disable()
    try:
        sys.setprofile(on_event)
        operation()
    finally:
        sys.setprofile(None)
        gc.enable()
    return " < ".join(sent)


def interrupt_everywhere(number, expected, operation, check) -> None:
    for point in count():
        try:
            was_sent = signal_at(point, number, operation)
        except expected:
            pass
        else:
            assert not was_sent, f"the handler's exception was swallowed at {was_sent}"
            assert point > 3
            return
        check()


def call(client) -> None:
    assert client.call("echo.echo", b"one") == b"one"


def use_store(client) -> None:
    assert client.store("echo").increment("counter") > 0


def run_job(client) -> None:
    assert sorted(client.submit(client.job([1, 2], "echo.echo", returns=int))) == [1, 2]


def list_instances(client) -> None:
    assert len(client.instances()) == 2


def enqueue(client) -> None:
    assert client.enqueue("nobody.work", b"one").id


def delete_job(client) -> None:
    try:
        client.named_jobs.delete("missing")
    except NoSuchJob:
        return
    raise AssertionError("there is no such job")


LONG = pytest.mark.long
OPERATIONS = [
    call,
    enqueue,
    delete_job,
    list_instances,
    pytest.param(use_store, marks=LONG),
    pytest.param(run_job, marks=LONG),
]


@pytest.mark.parametrize("operation", OPERATIONS)
def test_handler_can_raise_anywhere(client, operation) -> None:
    operation(client)
    with handling(signal.SIGUSR1, raise_time_limit):
        interrupt_everywhere(signal.SIGUSR1, TimeLimit, lambda: operation(client), lambda: operation(client))


@pytest.mark.parametrize("operation", OPERATIONS)
def test_handler_can_use_the_client_anywhere(client, operation) -> None:
    operation(client)
    with handling(signal.SIGUSR1, lambda *_: operation(client)):
        points = next(point for point in count() if not signal_at(point, signal.SIGUSR1, lambda: operation(client)))
    assert points > 3


@pytest.mark.parametrize("operation", [call, pytest.param(use_store, marks=LONG)])
def test_ctrl_c_can_arrive_anywhere(client, operation) -> None:
    """The program has no handler of its own, so the main thread borrows the event loop."""

    def check() -> None:
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        operation(client)

    check()
    interrupt_everywhere(signal.SIGINT, KeyboardInterrupt, lambda: operation(client), check)


def test_call_keeps_a_sigint_handler_that_was_installed_meanwhile(client) -> None:
    call(client)
    with handling(signal.SIGUSR1, lambda *_: signal.signal(signal.SIGINT, raise_time_limit)):
        for point in count():
            with handling(signal.SIGINT, signal.default_int_handler):
                if not signal_at(point, signal.SIGUSR1, lambda: call(client)):
                    break
                assert signal.getsignal(signal.SIGINT) is raise_time_limit


@pytest.mark.parametrize("step", [Client.connect, Client.close])
@pytest.mark.parametrize("raises", [True, pytest.param(False, marks=LONG)])
def test_signal_during_connect_or_close_leaves_no_second_engine(endpoint, step, raises) -> None:
    def engines():
        return [thread for thread in threading.enumerate() if thread.name == "palm-signalled"]

    for point in count(0, 3):
        client = Client(endpoint, name="signalled", timeout=20)
        if step is Client.close:
            client.connect()
        with handling(signal.SIGUSR1, raise_time_limit if raises else lambda *_, client=client: step(client)):
            try:
                was_sent = signal_at(point, signal.SIGUSR1, partial(step, client))
            except TimeLimit:
                was_sent = True
        if step is Client.connect:
            call(client)
        client.close()
        wait_until(lambda: not engines(), 20, lambda: "an I/O thread is still running")
        if not was_sent:
            break


@pytest.mark.filterwarnings("error:coroutine .* was never awaited")
def test_handler_can_raise_anywhere_at_the_end_of_an_iteration(client) -> None:
    finished = []

    def finish_job() -> None:
        finished.append(client.map([b"one"], "echo.echo"))
        assert list(finished[-1]) == [b"one"]

    finish_job()
    with handling(signal.SIGUSR1, raise_time_limit):
        interrupt_everywhere(signal.SIGUSR1, TimeLimit, lambda: next(finished[-1], None), finish_job)


@pytest.mark.parametrize("ordered", [pytest.param(True, marks=LONG), False])
def test_interrupted_iteration_continues_or_says_that_it_cannot(client, ordered) -> None:
    """As with any iterator, the one result that is being returned may be lost. Nothing else is, silently."""
    payloads, continued = [b"%d" % index for index in range(8)], 0
    with handling(signal.SIGUSR1, raise_time_limit):
        for point in count():
            results, seen = client.submit(client.job(payloads, "echo.echo", ordered=ordered, window=4)), []
            try:
                if not signal_at(point, signal.SIGUSR1, partial(seen.extend, islice(results, 5))):
                    break
            except TimeLimit:
                pass
            try:
                seen.extend(results)
            except PalmError as error:
                assert "signal handler" in str(error)
            else:
                continued += 1
                assert len(set(seen)) == len(seen) >= len(payloads) - 1
    assert continued


def test_nested_calls_survive_a_handler_that_raises_anywhere(client) -> None:
    assert int(client.call("front.nested", b"echo.echo", timeout=120)) > 3


def test_server_with_a_handler_keeps_its_event_loop_off_the_main_thread(client) -> None:
    assert client.call("front.arm", b"") == b"armed"
    assert [client.call("front.echo", b"one") for _ in range(3)] == [b"one"] * 3


def test_idle_server_survives_a_handler_that_raises(client) -> None:
    client.call("front.arm", b"")
    before = {instance.peer for instance in client.instances()}
    client.call("front.interrupt_idle", b"")
    assert client.call("front.echo", b"one") == b"one" and {instance.peer for instance in client.instances()} == before


def test_handler_that_raises_between_functions_fails_no_message(client) -> None:
    client.call("front.interrupt_between", b"")
    outcomes = client.map([b"one", b"slow", b"two"], "front.limited", ordered=True, timeout=20).outcomes()
    assert [one.error.kind if one.error else one.results[0] for one in outcomes] == [b"one", "TimeLimit", b"two"]
    with pytest.raises(HandlerFailed, match="TimeLimit"):
        client.call("front.limited_batch", b"one")
    assert int(client.call("front.stop_interrupting", b"")) > 10


REDUCER = """
import signal, palm

def is_interrupted():
    signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
    try:
        signal.raise_signal(signal.SIGUSR1)
    except ZeroDivisionError:
        return b"yes"
    return b"no"

class Reducer(palm.ReduceServer):
    def on_start(self):
        self.in_hook = is_interrupted()

    def key(self, payload):
        self.in_key = is_interrupted()
        return b""

    def join(self, one, other):
        return b" ".join([self.in_hook, self.in_key, is_interrupted()])
"""


def test_handler_interrupts_hooks_keys_and_reduce_functions(tmp_path) -> None:
    script = tmp_path / "reducer.py"
    script.write_text(REDUCER)
    with cluster() as made, Client(made.endpoint, timeout=20) as client:
        made.serve("--name", "reducer", script=str(script))
        assert list(client.map([b"one", b"two"], "reducer.join")) == [b"yes yes yes"]
