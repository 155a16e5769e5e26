"""`Client` against real server processes: jobs, calls, errors, time limits, bad input."""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from palm import (
    Client,
    DeadlineExpired,
    HandlerFailed,
    JobCancelled,
    NoSuchFunction,
    NoSuchServer,
    PalmError,
    PayloadTooLarge,
    RegistryUnavailable,
    WaitTimeout,
)
from palm.errors import BadRequest, ClientClosed
from tests.support.cluster import Cluster, cluster, wait_until
from tests.support.etcd import free_ports

NUMBERS = [b"%d" % number for number in range(1000)]
CLIENT_S = 20.0
"""The client's default timeout in these tests."""


@pytest.fixture(scope="module")
def letters() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve()
        real_cluster.serve()
        real_cluster.serve("--name", "other")
        yield real_cluster


@pytest.fixture
def client(letters: Cluster) -> Iterator[Client]:
    with Client(letters.endpoint, timeout=CLIENT_S) as client:
        yield client


def ledger_of(job: Any) -> tuple[int, int, int, int, int, int]:
    assert job.ledger.adds_up
    return tuple(job.ledger)


def test_job_and_submit_deliver_all_results(client: Client) -> None:
    """This is the basic usage: `client.job(generator, route)`, then iterate over `client.submit()`."""
    job = client.job(iter(NUMBERS), ["letters.echo"])
    assert sorted(client.submit()) == sorted(NUMBERS)
    assert ledger_of(job) == (1000, 1000, 0, 0, 0, 0)


def test_ordered_job_returns_results_in_order(client: Client) -> None:
    """The route has two stages on two servers, and there are two instances."""
    assert list(client.map(NUMBERS, ["letters.echo", "other.shout"], ordered=True)) == NUMBERS


def test_a_route_may_visit_a_server_twice(client: Client) -> None:
    route = ["letters.echo", "other.echo", "letters.shout"]
    assert sorted(client.map([b"a", b"b"], route)) == [b"A", b"B"]


def test_results_stream_while_the_source_still_runs(client: Client) -> None:
    """The source yields each message only after the previous one has been answered."""
    answered = threading.Semaphore(1)

    def source() -> Iterator[bytes]:
        for number in range(20):
            assert answered.acquire(timeout=20)
            yield b"%d" % number

    for _ in client.map(source(), "letters.echo"):
        answered.release()


def test_nothing_is_sent_before_submit(client: Client) -> None:
    """Creating a job does not read its source."""
    touched: list[bool] = []

    def source() -> Iterator[bytes]:
        touched.append(True)
        yield b"x"

    job = client.job(source(), "letters.echo")
    client.call("letters.echo", b"x")
    assert not touched and ledger_of(job) == (0, 0, 0, 0, 0, 0)


def test_empty_source_is_a_valid_job(client: Client) -> None:
    """The job ends immediately, with no results."""
    assert list(client.map([], "letters.echo")) == []


def test_a_job_is_submitted_once(client: Client) -> None:
    """Submitting twice, or without a job, raises a clear error."""
    job = client.job([b"x"], "letters.echo")
    list(client.submit(job))
    with pytest.raises(ValueError, match="was already submitted"):
        client.submit(job)
    with pytest.raises(TypeError, match="not 'letters.echo'; use call for one message"):
        client.submit("letters.echo")  # type: ignore[call-overload]  # a mistake that users of other tools make


def test_concurrent_calls_get_their_own_results(client: Client) -> None:
    wrong: list[bytes] = []

    def ask(number: int) -> None:
        for step in range(50):
            payload = b"%d-%d" % (number, step)
            if client.call("letters.echo", payload) != payload:
                wrong.append(payload)

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []


# -- errors of user code ----------------------------------------------------------------------------------------------


def test_handler_exception_reaches_the_caller(client: Client) -> None:
    """The error has the type, text, remote traceback, server, function, instance and attempt."""
    with pytest.raises(HandlerFailed) as caught:
        client.call("letters.fail", b"key")
    failed = caught.value
    assert (failed.kind, failed.text, failed.server, failed.function) == ("KeyError", "'key'", "letters", "fail")
    assert failed.attempt == 1 and failed.instance in {each.peer for each in client.instances()}
    assert "letters.py" in failed.remote_traceback and "raise KeyError" in failed.remote_traceback


def test_failure_skips_later_stages(client: Client) -> None:
    """The second stage does not run, and the error names the first."""
    with pytest.raises(HandlerFailed) as caught:
        client.call(["letters.fail", "other.echo"], b"key")
    assert caught.value.server == "letters"


def test_errors_raise_lets_iteration_continue(client: Client) -> None:
    """`next` raises for each failed message, and can be called again."""
    job = client.job(NUMBERS[:100], "letters.odd", ordered=True)
    results, delivered, failed = client.submit(job), [], []
    while True:
        try:
            delivered.append(next(results))
        except HandlerFailed as error:
            failed.append(error.sequence)
        except StopIteration:
            break
    assert delivered == NUMBERS[:100:2] and failed == list(range(1, 100, 2))
    assert ledger_of(job) == (100, 50, 50, 0, 0, 0)


def test_errors_yield_returns_errors_in_place_of_results(client: Client) -> None:
    """The exception object takes the position of the result."""
    results = list(client.map(NUMBERS[:4], "letters.odd", ordered=True, errors="yield"))
    assert [type(result) for result in results] == [bytes, HandlerFailed, bytes, HandlerFailed]


def test_errors_skip_only_counts_failures(client: Client) -> None:
    """Only results are yielded, and the ledger counts the failures."""
    job = client.job(NUMBERS[:100], "letters.odd", errors="skip")
    assert sorted(client.submit()) == sorted(NUMBERS[:100:2])
    assert ledger_of(job) == (100, 50, 50, 0, 0, 0)


def test_result_that_is_not_bytes_is_explained(client: Client) -> None:
    """The error names the function, the type that it returned, and the fix."""
    with pytest.raises(HandlerFailed, match="'text' of server 'letters' returned str, but bytes are needed: encode it"):
        client.call("letters.text", b"x")


# -- bad input --------------------------------------------------------------------------------------------------------


def test_source_exception_is_raised_after_earlier_results(client: Client) -> None:
    """Messages sent before the exception are delivered, and then the original exception is raised once."""

    def source() -> Iterator[bytes]:
        yield from NUMBERS[:500]
        raise LookupError("the source is broken")

    job = client.job(source(), "letters.echo")
    delivered: list[bytes] = []
    with pytest.raises(LookupError, match="the source is broken"):
        for result in client.submit(job):
            delivered.append(result)
    assert sorted(delivered) == sorted(NUMBERS[:500])
    assert ledger_of(job) == (500, 500, 0, 0, 0, 0)


def test_thread_bound_source_gets_a_helpful_error(client: Client) -> None:
    """An SQLite cursor works only in the thread that opened its connection."""
    rows = (row for (row,) in sqlite3.connect(":memory:").execute("select 'x'"))
    with pytest.raises(sqlite3.ProgrammingError) as refused:
        list(client.map(rows, "letters.echo", returns=str))
    assert "inside the generator" in refused.value.__notes__[0]


@pytest.mark.parametrize("bad", [None, object(), bytearray(b"x")])
def test_a_payload_that_has_no_codec_is_refused(client: Client, bad: Any) -> None:
    """A call fails immediately. A job fails after the earlier payloads have run."""
    with pytest.raises(TypeError, match="letters.echo cannot be sent: .*(no|needed)"):
        client.call("letters.echo", bad)
    results = client.map([b"good", bad], "letters.echo")
    assert next(results) == b"good"
    with pytest.raises(TypeError, match="message 1 of the job to letters.echo"):
        next(results)


def test_a_payload_over_the_limit_is_refused(letters: Cluster) -> None:
    """The error gives both sizes and the fix. A payload exactly at the limit is accepted."""
    with Client(letters.endpoint, max_payload_bytes=1000) as client:
        assert len(client.call("letters.echo", bytes(1000))) == 1000
        with pytest.raises(PayloadTooLarge, match=r"payload of 1001 bytes exceeds 1000 \(raise max_payload_bytes"):
            client.call("letters.echo", bytes(1001))
        with pytest.raises(PayloadTooLarge, match="message 0 .*payload of 1001 bytes"):
            list(client.map([bytes(1001)], "letters.echo"))


def test_large_payloads_are_delivered(client: Client) -> None:
    """Payloads of up to 32 MiB are accepted."""
    payload = bytes(8 * 1024 * 1024)
    assert client.call("letters.echo", payload) == payload


@pytest.mark.parametrize("kind", [list, iter])
def test_source_is_read_only_up_to_window_bytes(letters: Cluster, kind: Any) -> None:
    """Three 400-byte payloads fill a 1,000-byte window, even before their size is known."""
    with Client(letters.endpoint, timeout=CLIENT_S, window_bytes=1_000) as client:
        job = client.job(kind([b"x" * 400] * 20), "letters.echo")
        ahead = [job.ledger.sent - received for received, _ in enumerate(client.submit())]
    assert len(ahead) == 20 and max(ahead) <= 3


def test_an_unknown_function_is_refused_at_once(client: Client) -> None:
    """The error lists the server's functions, and suggests the closest name."""
    with pytest.raises(NoSuchFunction, match=r"no function 'ecko' \(did you mean 'echo'\?\); it lists .*shout"):
        client.call("letters.ecko", b"x")
    with pytest.raises(NoSuchFunction, match="did you mean 'echo'"):
        list(client.map([b"x"], "letters.ecko"))


def test_waiting_for_a_missing_server_logs_a_warning(
    client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A server may start late, so even a wrong name is waited for. One warning is logged for all waiting callers."""
    monkeypatch.setattr("palm.messaging.missing_servers.WAIT_WARNING_S", 0.2)
    monkeypatch.setattr("palm.messaging.missing_servers.WARNING_INTERVAL_S", 2.0)
    monkeypatch.setattr("palm.messaging.jobs.result_wait.WAIT_WARNING_S", 0.2)
    monkeypatch.setattr("palm.messaging.calls.caller.WAIT_WARNING_S", 0.2)
    for wait in (
        lambda: client.call("leters.echo", b"x", timeout=2.5),
        lambda: list(client.map([b"x"], "leters.echo", timeout=2.5)),
    ):
        caplog.clear()
        with ThreadPoolExecutor() as pool:
            for waiting in [pool.submit(wait) for _ in range(3)]:
                with pytest.raises(NoSuchServer):
                    waiting.result()
        [line] = caplog.messages
        assert line.startswith("waiting for") and "(did you mean 'letters'?)" in line


def test_unknown_server_is_reported_after_the_timeout(client: Client) -> None:
    """The error lists the live servers, and suggests the closest name."""
    started_at = time.monotonic()
    with pytest.raises(NoSuchServer, match=r"'leters' \(did you mean 'letters'\?\) after 0.5 s; .* servers: letters"):
        client.call("leters.echo", b"x", timeout=0.5)
    with pytest.raises(NoSuchServer, match="did you mean 'letters'"):
        list(client.map([b"x"], "leters.echo", timeout=0.5))
    assert 1.0 <= time.monotonic() - started_at < CLIENT_S


@pytest.mark.parametrize(
    "wrong", [{"window": 0}, {"window": -1}, {"window": "5"}, {"window_bytes": 0}, {"max_payload_bytes": 64 << 20}]
)
def test_unusable_size_limits_are_refused(client: Client, wrong: dict[str, Any]) -> None:
    """A zero window would hang forever, and a payload too large for a frame would crash the client."""
    [name] = wrong
    with pytest.raises(BadRequest, match=f"{name} is .*; it must be a whole number from 1 to"):
        Client(**wrong)
    if name == "window":
        with pytest.raises(BadRequest, match="window is"):
            client.job([b"x"], ["letters.echo"], **wrong)


def test_jobs_with_list_sources_need_no_threads(client: Client) -> None:
    """Threads are limited, and a client can have thousands of jobs. Invalid payloads are still reported."""
    jobs = [client.job([b"%d" % number] * 3, "letters.echo") for number in range(40)]
    jobs += [client.job([number], "letters.echo") for number in range(40, 50)]
    results = [client.submit(job) for job in jobs]
    assert [next(each) for each in results] == [b"%d" % number for number in range(50)]
    assert not [thread for thread in threading.enumerate() if thread.name == "palm-feed"]
    assert [len(list(each)) for each in results] == [2] * 40 + [0] * 10
    with pytest.raises(TypeError, match="message 1 of the job to letters.echo"):
        list(client.map([b"x", None], "letters.echo"))


def test_the_largest_payload_that_a_client_may_send_arrives(letters: Cluster) -> None:
    """Its result would be too large, and the error says how to fix that."""
    with Client(letters.endpoint, max_payload_bytes=63 << 20, timeout=60) as client:
        with pytest.raises(HandlerFailed, match="66060288 bytes, over the limit of 33554432 .*yield it in pieces"):
            client.call("letters.echo", bytes(63 << 20))


@pytest.mark.parametrize("route", ["letters", "a.b.c", [], ["letters.echo", 3], "let ters.echo", "letters.é"])
def test_malformed_route_is_refused(client: Client, route: Any) -> None:
    """The error is raised immediately, and shows the expected form."""
    with pytest.raises(BadRequest):
        client.call(route, b"x")
    with pytest.raises(BadRequest):
        client.job([b"x"], route)


@pytest.mark.parametrize("limit", [0, -1, float("nan"), 1e18, "5", timedelta(seconds=5)])
def test_invalid_timeout_is_refused(client: Client, limit: Any) -> None:
    """Covers zero, negative, NaN, absurdly large and string values. The error names the argument."""
    with pytest.raises(BadRequest, match="timeout"):
        client.call("letters.echo", b"x", timeout=limit)
    with pytest.raises(BadRequest, match="deadline"):
        client.job([b"x"], "letters.echo", deadline=limit)


def test_unknown_error_mode_is_refused(client: Client) -> None:
    """The error lists the three valid modes."""
    with pytest.raises(ValueError, match="'raise', 'yield' or 'skip'"):
        client.job([b"x"], "letters.echo", errors="ignore")  # type: ignore[arg-type]  # that is the point


def test_missing_registry_is_reported_within_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the endpoint and the fix. The registry's own timeout is much longer here."""
    monkeypatch.setattr("palm.client.connection.REGISTRY_S", 60.0)
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    client = Client(endpoint, timeout=1)
    started_at = time.monotonic()
    with pytest.raises(RegistryUnavailable, match=f"{endpoint}.*palm run"):
        client.call("letters.echo", b"x")
    assert time.monotonic() - started_at < 30


# -- time -------------------------------------------------------------------------------------------------------------


def test_slow_call_times_out(client: Client) -> None:
    """WaitTimeout names the busy instance and function, and the client keeps working."""
    started_at = time.monotonic()
    with pytest.raises(WaitTimeout, match=r"no answer from letters.doze within 1 s: .*busy in doze"):
        client.call("letters.doze", b"20", timeout=1)
    assert 1.0 <= time.monotonic() - started_at < CLIENT_S
    assert client.call("letters.echo", b"x") == b"x"


def test_iteration_can_continue_after_a_timeout(client: Client) -> None:
    """WaitTimeout loses no result."""
    results = client.map([b"2"], "letters.doze", timeout=0.5)
    with pytest.raises(WaitTimeout, match="no result within 0.5 s"):
        next(results)
    texts: list[str] = []
    received = b""
    while not received:
        assert len(texts) < 40, texts[-1]
        try:
            received = next(results)
        except WaitTimeout as error:
            texts.append(str(error))
    assert received == b"2"


def test_a_deadline_ends_messages_that_are_late(client: Client) -> None:
    """Each message's deadline counts from when it was sent. Late ones expire, and the rest are delivered."""
    job = client.job([b"0", b"20", b"0"], "letters.doze", deadline=3.0, errors="yield", ordered=True)
    results = list(client.submit())
    assert results[0] == results[2] == b"0" and isinstance(results[1], DeadlineExpired)
    assert ledger_of(job) == (3, 2, 0, 1, 0, 0)


def test_calls_with_different_timeouts_share_a_job(client: Client) -> None:
    """A caller that computes a new timeout for each call must not leak jobs."""
    for step in range(200):
        client.call("letters.echo", b"x", timeout=10 + step / 1000)
    assert len(client.connect().node.jobs) <= 2


# -- ends -------------------------------------------------------------------------------------------------------------


def test_a_cancelled_job_ends(client: Client) -> None:
    """Messages in flight end as cancelled, and the ledger adds up."""
    job = client.job([b"0", b"30", b"30"], "letters.doze", errors="yield")
    results = client.submit()
    assert next(results) == b"0"
    wait_until(lambda: job.ledger.sent == 3, 60, lambda: f"the ledger is {job.ledger}")
    job.cancel()
    assert [type(error).__name__ for error in results] == [JobCancelled.__name__] * 2
    assert ledger_of(job) == (3, 1, 2, 0, 0, 0)


def test_function_can_detect_cancellation(client: Client) -> None:
    """The function polls `self.message.cancelled`."""
    job = client.job([b""], "letters.attend")
    client.submit(job)
    store = client.store("letters")
    wait_until(lambda: store.get("attend") == b"began", 60, lambda: "it did not begin")
    job.cancel()
    wait_until(lambda: store.get("attend") == b"ended", 60, lambda: "it goes on")


def test_closing_the_client_wakes_a_blocked_reader(letters: Cluster) -> None:
    """The thread that is waiting for a result gets an error instead of hanging."""
    client = Client(letters.endpoint)
    results = client.map([b"60"], "letters.doze")
    errors: list[PalmError] = []

    def read() -> None:
        try:
            next(results)
        except PalmError as error:
            errors.append(error)

    reader = threading.Thread(target=read)
    client.call("letters.echo", b"x")
    reader.start()
    client.close()
    reader.join(20)
    assert not reader.is_alive() and len(errors) == 1


def test_closed_client_raises(letters: Cluster) -> None:
    """Every use after `close` raises, but closing twice is harmless."""
    client = Client(letters.endpoint)
    client.call("letters.echo", b"x")
    client.close()
    client.close()
    for use in (lambda: client.call("letters.echo", b"x"), lambda: list(client.map([b"x"], "letters.echo"))):
        with pytest.raises(ClientClosed):
            use()


def test_a_client_leaves_no_thread_behind(letters: Cluster) -> None:
    """Closing it stops its event loop, feed threads and sockets."""

    def ours() -> set[str]:
        return {thread.name for thread in threading.enumerate() if thread.name.startswith("palm-")}

    before = ours()
    with Client(letters.endpoint) as client:
        list(client.map(NUMBERS, "letters.echo"))
        client.submit(client.job((b"0.01" for _ in range(10)), "letters.doze"))
        started = client.map((b"%d" % (60 * number) for number in range(10)), "letters.doze")
        assert next(started) == b"0"
    end = time.monotonic() + 50
    while ours() - before and time.monotonic() < end:
        time.sleep(0.02)
    assert ours() - before == set()


def test_a_long_lived_client_forgets_its_jobs(client: Client) -> None:
    """A job that was read to the end leaves no state in the client."""
    for _ in range(20):
        list(client.map(NUMBERS[:10], "letters.echo"))
    assert not client.connect().node.jobs
