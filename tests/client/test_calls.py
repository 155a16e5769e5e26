"""A blocking call runs the client's event loop on the caller's thread. These tests check that other work is
unaffected."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from palm import Client, JobCancelled, PalmError, WaitTimeout
from palm.errors import ClientClosed
from palm.net.threads import blocking_call
from palm.net.zmq.channel import ZmqChannel
from palm.runtime.registry.registration import LEASE_TTL_S
from tests.support.cluster import Cluster, cluster, wait_until

CALL_S = 20.0
SERVER = """
import os, time
from tests.support.letters import Letters

class Holding(Letters):
    def hold(self, path):
        if path:
            open(path, "w").close()
            while os.path.exists(path):
                time.sleep(0.01)
        return path

    def wait_for(self, path):
        while not os.path.exists(path):
            time.sleep(0.01)
        return path
"""


@pytest.fixture(scope="module")
def letters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    script = tmp_path_factory.mktemp("calls") / "server.py"
    script.write_text(SERVER)
    with cluster() as real_cluster:
        real_cluster.serve("--name", "letters", script=str(script))
        yield real_cluster


@pytest.fixture
def client(letters: Cluster) -> Iterator[Client]:
    with Client(letters.endpoint, timeout=CALL_S) as client:
        client.call("letters.echo", b"warm")
        yield client


def test_interrupt_ends_a_call_and_leaves_the_client_usable(client: Client) -> None:
    """After a KeyboardInterrupt, the next call gets its own result in time."""
    started_at = time.monotonic()
    for number in range(5):
        with pytest.raises(KeyboardInterrupt):
            threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
            client.call("letters.doze", b"60")
        assert client.call("letters.echo", b"%d" % number) == b"%d" % number
    assert time.monotonic() - started_at < CALL_S, "an interrupt waited for the end of its call"


def test_interrupts_at_any_moment_leave_the_client_usable(client: Client) -> None:
    """Later calls are answered, no matter where in a call the interrupt arrives."""
    for number in range(100):
        timer = threading.Timer(0.002 + number / 50_000, os.kill, (os.getpid(), signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):
            timer.start()
            while True:
                assert client.call("letters.echo", b"x") == b"x"
        timer.join()
    assert client.call("letters.echo", b"y") == b"y"


def test_exception_from_a_signal_handler_during_a_send_does_not_disturb_later_calls(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pyzmq runs signal handlers as soon as it has sent a message, before the client has recorded the message."""
    send = ZmqChannel.try_send_small

    def send_and_raise(channel: ZmqChannel, routing_id: bytes, envelope: bytes) -> bool:
        is_sent = send(channel, routing_id, envelope)
        if b"interrupted" in envelope and threading.current_thread() is threading.main_thread():
            raise SystemExit
        return is_sent

    monkeypatch.setattr(ZmqChannel, "try_send_small", send_and_raise)
    # The calling thread sends only if the program has no handlers of its own, and `nohup` makes the tests install one.
    monkeypatch.setattr(blocking_call, "active_handlers", lambda: blocking_call.ONLY_CTRL_C)
    for number in range(5):
        with pytest.raises(SystemExit):
            for _ in range(100):  # a call that has to wait is sent by the I/O thread
                client.call("letters.echo", b"interrupted")
        assert client.call("letters.echo", b"%d" % number) == b"%d" % number


def test_lease_is_renewed_between_calls_and_during_one(client: Client) -> None:
    """Neither an idle caller nor a long call stops the client from renewing its lease."""
    client.call("letters.echo", b"x")
    time.sleep(LEASE_TTL_S + 1)  # the passage of time is what is being tested
    assert client.call("letters.echo", b"x") == b"x"
    assert client.call("letters.doze", b"%d" % (LEASE_TTL_S + 1), timeout=3 * LEASE_TTL_S) is not None
    assert client.call("letters.echo", b"x") == b"x"


def test_timed_out_call_does_not_affect_the_next(client: Client, tmp_path: Path) -> None:
    """The late answer is dropped, and is not given to another caller."""
    marker = tmp_path / "released"
    for _ in range(3):
        marker.unlink(missing_ok=True)
        with pytest.raises(WaitTimeout):
            client.call("letters.wait_for", bytes(marker), timeout=0.05)
        marker.touch()
        assert client.call("letters.echo", b"mine") == b"mine"


def test_caller_that_wakes_late_gets_a_timeout(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine the message can expire first, but the caller set no deadline and must not see one."""
    monkeypatch.setattr("palm.messaging.calls.caller.DEADLINE_FACTOR", 0.5)
    with pytest.raises(WaitTimeout, match="no answer from letters.doze within 0.2 s"):
        client.call("letters.doze", b"20", timeout=0.2)


def test_job_and_calls_run_concurrently(client: Client) -> None:
    """With a job in one thread and calls in another, each gets all of its own results."""
    received: list[bytes] = []
    numbers = [b"%d" % number for number in range(5_000)]
    reader = threading.Thread(target=lambda: received.extend(client.map(numbers, "letters.echo")))
    reader.start()
    calls = 0
    while reader.is_alive():
        assert client.call("letters.echo", b"call %d" % calls) == b"call %d" % calls
        calls += 1
    assert sorted(received) == sorted(numbers) and calls


def test_instances_can_be_listed_during_calls(client: Client) -> None:
    """A registry request finishes while another thread makes calls continuously."""
    answers: list[Any] = []
    asker = threading.Thread(target=lambda: answers.extend(client.instances() for _ in range(20)))
    asker.start()
    while asker.is_alive():
        client.call("letters.echo", b"x")
    assert [len(instances) for instances in answers] == [1] * 20


def test_closing_the_client_fails_a_pending_call(letters: Cluster) -> None:
    """Another thread closes the client while the caller is running the event loop."""
    client = Client(letters.endpoint)
    client.call("letters.echo", b"x")
    errors: list[PalmError] = []

    def call() -> None:
        try:
            client.call("letters.doze", b"60")
        except PalmError as error:
            errors.append(error)

    caller = threading.Thread(target=call)
    caller.start()
    while not any(job.in_flight or not job.ready for job in list(client._core.engine.node.jobs.values())):
        time.sleep(0.001)
    client.close()
    caller.join(CALL_S)
    assert not caller.is_alive() and len(errors) == 1
    assert isinstance(errors[0], JobCancelled | ClientClosed), errors


def test_usually_quick_function_can_block_without_stalling_its_instance(client: Client, tmp_path: Path) -> None:
    """Thousands of quick calls must not move a function onto the thread that handles heartbeats and the lease."""
    for _ in range(2000):
        client.call("letters.hold", b"")
    marker = tmp_path / "held"
    with ThreadPoolExecutor() as threads:
        held = threads.submit(client.call, "letters.hold", bytes(marker), timeout=3 * CALL_S)
        wait_until(marker.exists, CALL_S, lambda: "the function has not started")
        try:
            client.call("letters._ping", b"")  # times out if it waits for the function
        finally:
            marker.unlink()
        assert held.result() == bytes(marker)
