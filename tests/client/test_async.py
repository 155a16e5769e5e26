"""`AsyncClient` against real server processes: the same semantics as `Client`, on the caller's event loop."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator

import pytest

from palm import (
    AsyncClient,
    HandlerFailed,
    JobCancelled,
    NoSuchFunction,
    NoSuchServer,
    PayloadTooLarge,
    RegistryUnavailable,
    WaitTimeout,
)
from palm.client.connection import open_world
from palm.errors import ClientClosed
from tests.support.aio import in_loop
from tests.support.cluster import Cluster, cluster
from tests.support.etcd import free_ports

NUMBERS = [b"%d" % number for number in range(1000)]


@pytest.fixture(scope="module")
def letters() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve()
        real_cluster.serve("--name", "other")
        yield real_cluster


async def trickle(payloads: list[bytes]) -> AsyncIterator[bytes]:
    """An async source that periodically yields to other tasks."""
    for index, payload in enumerate(payloads):
        if index % 100 == 0:
            await asyncio.sleep(0.001)
        yield payload


@in_loop
async def test_a_call_returns_its_result(letters: Cluster) -> None:
    async with AsyncClient(letters.endpoint) as client:
        assert await client.call("letters.shout", b"x") == b"X"


@in_loop
async def test_calls_run_concurrently(letters: Cluster) -> None:
    """A hundred half-second calls would take 50 s in sequence. Each gets its own answer."""
    async with AsyncClient(letters.endpoint) as client:
        started_at = time.monotonic()
        payloads = [b"0.5" + b"0" * index for index in range(100)]
        assert await asyncio.gather(*(client.call("letters.doze", payload) for payload in payloads)) == payloads
        assert time.monotonic() - started_at < 50


@in_loop
async def test_engine_can_run_on_the_callers_event_loop(letters: Cluster) -> None:
    """Covers calls, blocking sources, a failed first connection and closing, all without an I/O thread."""
    [port] = free_ports(1)
    for endpoint, timeout in (f"127.0.0.1:{port}", 0.3), (letters.endpoint, 60):
        client = AsyncClient(world=open_world(endpoint, "palm", "here", timeout=timeout, on_callers_loop=True))
        if endpoint != letters.endpoint:
            for _ in range(2):
                with pytest.raises(RegistryUnavailable):
                    await client.connect()
        else:
            assert await client.call("letters.shout", b"x") == b"X"
            assert "palm-here" not in {thread.name for thread in threading.enumerate()}
            assert [result async for result in client.map(iter(NUMBERS), "letters.echo", ordered=True)] == NUMBERS
        await client.aclose()
        with pytest.raises(ClientClosed):
            await client.call("letters.shout", b"x")


@in_loop
async def test_a_job_streams_from_an_async_source(letters: Cluster) -> None:
    """An ordered job on a two-stage route."""
    async with AsyncClient(letters.endpoint) as client:
        job = client.job(trickle(NUMBERS), ["letters.echo", "other.echo"], ordered=True)
        assert [result async for result in client.submit()] == NUMBERS
        assert tuple(job.ledger) == (1000, 1000, 0, 0, 0, 0)


@in_loop
async def test_async_source_is_read_only_up_to_window_bytes(letters: Cluster) -> None:
    """Three 400-byte payloads fill a 1,000-byte window, even before their size is known."""
    async with AsyncClient(letters.endpoint, window_bytes=1_000) as client:
        job = client.job(trickle([b"x" * 400] * 20), "letters.echo")
        ahead: list[int] = []
        async for _ in client.submit():
            ahead.append(job.ledger.sent - len(ahead))
    assert len(ahead) == 20 and max(ahead) <= 3


@in_loop
async def test_a_plain_source_may_block(letters: Cluster) -> None:
    """A plain iterable is read in a thread, so it can wait for something that the event loop does."""
    loop = asyncio.get_running_loop()

    def source() -> Iterator[bytes]:
        for number in range(5):
            yield asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01, b"%d" % number), loop).result(20)

    async with AsyncClient(letters.endpoint) as client:
        assert sorted([result async for result in client.map(source(), "letters.echo")]) == NUMBERS[:5]


@in_loop
async def test_results_stream_while_an_async_source_still_runs(letters: Cluster) -> None:
    """The source yields each message only after the previous one has been answered."""
    answered = asyncio.Semaphore(1)

    async def source() -> AsyncIterator[bytes]:
        for number in range(20):
            await answered.acquire()
            yield b"%d" % number

    results = []
    async with AsyncClient(letters.endpoint, timeout=20) as client:
        async for result in client.map(source(), "letters.echo"):
            results.append(result)
            answered.release()
    assert results == [b"%d" % number for number in range(20)]


@in_loop
async def test_fast_result_loop_does_not_starve_other_tasks(letters: Cluster) -> None:
    """A reader that always finds a result must still yield to the event loop."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async with AsyncClient(letters.endpoint) as client:
        counting = asyncio.create_task(count())
        received = [result async for result in client.map(NUMBERS * 10, "letters.echo")]
        counting.cancel()
    assert len(received) == 10_000 and turns > 10_000 // 128


@in_loop
async def test_source_exception_is_raised_after_earlier_results(letters: Cluster) -> None:
    """Messages sent before the exception are delivered, and then the original exception is raised."""

    async def source() -> AsyncIterator[bytes]:
        for payload in NUMBERS[:300]:
            yield payload
        raise LookupError("the source is broken")

    async with AsyncClient(letters.endpoint) as client:
        job = client.job(source(), "letters.echo")
        received: list[bytes] = []
        with pytest.raises(LookupError, match="the source is broken"):
            async for result in client.submit():
                received.append(result)
        assert sorted(received) == sorted(NUMBERS[:300])
        assert tuple(job.ledger) == (300, 300, 0, 0, 0, 0)


@in_loop
async def test_errors_match_those_of_the_blocking_client(letters: Cluster) -> None:
    """Failed functions, bad payloads, wrong names and timeouts give the same types and messages."""
    async with AsyncClient(letters.endpoint, max_payload_bytes=1000) as client:
        with pytest.raises(HandlerFailed, match="raised KeyError: 'x'"):
            await client.call("letters.fail", b"x")
        with pytest.raises(PayloadTooLarge):
            await client.call("letters.echo", bytes(1001))
        with pytest.raises(PayloadTooLarge):
            _ = [result async for result in client.map(trickle([bytes(1001)]), "letters.echo")]
        with pytest.raises(TypeError, match="cannot be sent: None cannot be a payload"):
            await client.call("letters.echo", None)
        with pytest.raises(NoSuchFunction, match="did you mean 'echo'"):
            await client.call("letters.ecko", b"x")
        with pytest.raises(NoSuchServer, match="did you mean 'letters'"):
            await client.call("leters.echo", b"x", timeout=0.5)
        with pytest.raises(WaitTimeout, match="no answer from letters.doze within 0.5 s"):
            await client.call("letters.doze", b"20", timeout=0.5)
        with pytest.raises(WaitTimeout, match="no result within 0.5 s"):
            await anext(client.map([b"20"], "letters.doze", timeout=0.5))


@in_loop
async def test_error_modes_match_those_of_the_blocking_client(letters: Cluster) -> None:
    """Covers "raise" (after which iteration continues), "yield" and "skip"."""
    async with AsyncClient(letters.endpoint) as client:
        raising = client.map(NUMBERS[:3], "letters.odd", ordered=True)
        assert await anext(raising) == b"0"
        with pytest.raises(HandlerFailed, match="1 is odd"):
            await anext(raising)
        assert await anext(raising) == b"2"
        yielded = [each async for each in client.map(NUMBERS[:2], "letters.odd", ordered=True, errors="yield")]
        assert [type(each) for each in yielded] == [bytes, HandlerFailed]
        assert [each async for each in client.map(NUMBERS[:2], "letters.odd", errors="skip")] == [b"0"]


@in_loop
async def test_a_cancelled_wait_loses_no_result(letters: Cluster) -> None:
    """After `asyncio.timeout` interrupts `anext`, a later `anext` gets the result."""
    async with AsyncClient(letters.endpoint) as client:
        results = client.map([b"2"], "letters.doze")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3):
                await anext(results)
        assert await anext(results) == b"2"


@in_loop
async def test_a_cancelled_call_is_forgotten(letters: Cluster) -> None:
    """The client keeps working, and ignores the late answer."""
    async with AsyncClient(letters.endpoint) as client:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3):
                await client.call("letters.doze", b"2")
        assert await client.call("letters.doze", b"2.5") == b"2.5"


@in_loop
async def test_an_async_source_is_closed_with_its_job(letters: Cluster) -> None:
    """Closing the client in the middle of a job runs the source's cleanup code."""
    closed = asyncio.Event()

    async def source() -> AsyncIterator[bytes]:
        try:
            yield b"x"
            await asyncio.sleep(3600)
        finally:
            closed.set()

    async with AsyncClient(letters.endpoint) as client:
        assert await anext(client.map(source(), "letters.echo")) == b"x"
    async with asyncio.timeout(60):
        await closed.wait()


@in_loop
async def test_a_cancelled_job_ends(letters: Cluster) -> None:
    """Messages in flight end as cancelled, and the ledger adds up."""
    async with AsyncClient(letters.endpoint) as client:
        job = client.job([b"0", b"30"], "letters.doze", errors="yield")
        results = client.submit()
        assert await anext(results) == b"0"
        job.cancel()
        assert [type(each).__name__ async for each in results] == [JobCancelled.__name__]
        assert tuple(job.ledger) == (2, 1, 1, 0, 0, 0)


@in_loop
async def test_closing_the_client_fails_a_pending_call(letters: Cluster) -> None:
    """The call raises instead of hanging."""
    async with AsyncClient(letters.endpoint) as client:
        calling = asyncio.create_task(client.call("letters.doze", b"60"))
        await client.call("letters.echo", b"x")
        await client.aclose()
        with pytest.raises((JobCancelled, ClientClosed)):
            await calling
        with pytest.raises(ClientClosed):
            await client.call("letters.echo", b"x")


@in_loop
async def test_missing_registry_is_reported_within_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the endpoint and the fix. The registry's own timeout is much longer here."""
    monkeypatch.setattr("palm.client.connection.REGISTRY_S", 60.0)
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    started_at = time.monotonic()
    with pytest.raises(RegistryUnavailable, match=f"{endpoint}.*palm run"):
        async with AsyncClient(endpoint, timeout=1):
            pass
    assert time.monotonic() - started_at < 30


@in_loop
async def test_asyncio_timeout_works_while_the_registry_is_down() -> None:
    """This holds for every operation, although the client itself would keep trying for longer."""
    async with asyncio.timeout(60):
        client = AsyncClient(f"127.0.0.1:{free_ports(1)[0]}")
        for ask in (
            lambda: client.call("letters.echo", b"x"),
            lambda: anext(client.map([b"x"], "letters.echo")),
            lambda: client.store("letters").get("x"),
            client.instances,
        ):
            with pytest.raises(TimeoutError) as caught:
                async with asyncio.timeout(0.3):
                    await ask()
            assert caught.type is TimeoutError
        with pytest.raises(WaitTimeout, match=r"no answer from the registry within 0\.2 s"):
            await client.call("letters.echo", b"x", timeout=0.2)
        await client.aclose()


@in_loop
async def test_many_tasks_connect_a_client_once(letters: Cluster) -> None:
    """The first use connects, and concurrent uses wait for it."""
    client = AsyncClient(letters.endpoint)
    assert await asyncio.gather(*(client.call("letters.echo", b"x") for _ in range(20))) == [b"x"] * 20
    await client.aclose()


@in_loop
async def test_survey_lists_live_instances(letters: Cluster) -> None:
    """Each instance reports its own state."""
    async with AsyncClient(letters.endpoint) as client:
        standings = await client.survey()
    assert [standing.instance.server for standing in standings] == ["letters", "other"]
    assert all(standing.pong is not None and standing.rate is not None for standing in standings)
