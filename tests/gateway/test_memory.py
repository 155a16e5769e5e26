"""The gateway's memory stays bounded however much its clients send."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import grpc.aio
import psutil
import pytest
from aiohttp import ClientSession

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import Overloaded
from palm.gateway.memory import MAX_WAITERS, MIB, MIN_WINDOW_BYTES, MemoryBudget, ResultDropped
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.raw_http import RawPost
from tests.gateway.test_grpc import message, stub
from tests.gateway.test_stream import connected
from tests.support.aio import in_loop


def memory_mib(served: Served, field: str) -> int:
    status = Path(f"/proc/{served.gateway.pid}/status").read_text()
    return int(re.findall(rf"{field}:\s+(\d+) kB", status)[0]) >> 10


@pytest.fixture(scope="module")
def capped(served: Served) -> Served:
    """A gateway with 64 MiB of buffer memory, in which allocating 300 MiB more than at its start fails."""
    started = gateway(served.cluster, "--buffer-memory", "64", "--grpc-port", "0")
    with RawPost(started.url, "/call/letters.echo", "Content-Length: 0") as warm_up:
        assert warm_up.response.status == 200
    cap = (memory_mib(started, "VmData") + 300) * MIB
    psutil.Process(started.gateway.pid).rlimit(psutil.RLIMIT_DATA, (cap, cap))
    return started


async def post_megabytes(http: ClientSession, url: str, count: int, *, is_chunked: bool) -> int:
    """Send a body of one long line, and return the status."""

    async def body() -> AsyncIterator[bytes]:
        for _ in range(count):
            yield b"x" * MIB

    headers = {} if is_chunked else {"Content-Length": str(count * MIB)}
    async with http.post(url, data=body(), headers=headers) as response:
        await response.read()
        return response.status


@pytest.mark.parametrize(
    ("route", "megabytes", "is_chunked", "status"),
    [
        ("call", 40, False, 413),
        pytest.param("call", 40, True, 413, marks=pytest.mark.long),
        ("job", 40, False, 413),
        ("call", 30, False, 200),
    ],
)
@in_loop
async def test_twelve_large_requests_at_once_stay_under_the_cap(
    capped: Served, route: str, megabytes: int, is_chunked: bool, status: int
) -> None:
    """The requests together exceed the cap. Each succeeds, or gets 503 if it waits too long on a slow machine."""
    url = f"{capped.url}/{route}/letters.pid"
    async with ClientSession() as http:
        statuses = await asyncio.gather(
            *(post_megabytes(http, url, megabytes, is_chunked=is_chunked) for _ in range(12))
        )
    assert set(statuses) - {503} == {status}


@pytest.mark.long
@in_loop
async def test_twelve_large_grpc_calls_at_once_stay_under_the_cap(capped: Served) -> None:
    """They share the budget with HTTP."""
    request = message(bytes(30 * MIB), "letters.pid")
    async with stub(capped) as client:
        codes = [await call.code() for call in [client.call(request) for _ in range(12)]]
    assert set(codes) - {grpc.StatusCode.UNAVAILABLE} == {grpc.StatusCode.OK}


@in_loop
async def test_small_calls_pass_while_large_ones_are_rejected(capped: Served) -> None:
    """An upload holds the memory for large payloads until its client disconnects."""
    large = {"begin": pb.Begin(route=["letters.pid"], call=True), "payload": [bytes(20 * MIB)]}
    async with connected(capped) as websocket, ClientSession() as http:
        with RawPost(capped.url, "/call/letters.pid", f"Content-Length: {32 * MIB}", "Expect: 100-continue") as upload:
            assert upload.socket.recv(12) == b"HTTP/1.1 100"
            await websocket.send(1, **large)
            error = (await websocket.receive()).error
            assert error.name == "Overloaded" and error.definite and "--buffer-memory" in error.text
            assert await websocket.job([b"small"], "letters.echo") == [(0, b"small")]
        assert await post_megabytes(http, f"{capped.url}/call/letters.pid", 20, is_chunked=False) == 200


@in_loop
async def test_waiting_request_gets_memory_when_it_is_released() -> None:
    """Nothing stays reserved afterwards, not even for a request that was cancelled while it waited."""
    budget = MemoryBudget(64 * MIB)
    with budget.reservation() as cancelled, budget.reservation() as second:
        with budget.reservation() as first:
            await first.reserve(MAX_PAYLOAD_BYTES)
            waits = [asyncio.create_task(one.reserve(MAX_PAYLOAD_BYTES)) for one in (cancelled, second)]
            await asyncio.sleep(0)
            waits[0].cancel()
            await asyncio.wait([waits[0]])
            assert not waits[1].done()
        await waits[1]
        assert budget.used_bytes == second.size_bytes > MAX_PAYLOAD_BYTES
    assert budget.used_bytes == 0


@in_loop
async def test_waiting_is_limited_in_time_and_in_number() -> None:
    """The request after the last allowed waiter is rejected at once, and the others after the timeout."""
    budget = MemoryBudget(64 * MIB, max_wait_s=0.01)
    await budget.reservation().reserve(MAX_PAYLOAD_BYTES)
    waits = [asyncio.create_task(budget.reservation().reserve(MAX_PAYLOAD_BYTES)) for _ in range(MAX_WAITERS + 1)]
    await asyncio.sleep(0)
    assert [wait.done() for wait in waits] == [False] * MAX_WAITERS + [True]
    assert {type(error) for error in await asyncio.gather(*waits, return_exceptions=True)} == {Overloaded}


@in_loop
async def test_windows_shrink_so_that_a_thousand_jobs_fit() -> None:
    """A job that starts alone gets a large window again."""
    budget = MemoryBudget(256 * MIB, max_wait_s=0)
    with ExitStack() as jobs:
        windows = [await jobs.enter_context(budget.reservation()).reserve_window() for _ in range(1000)]
        assert (windows[0], windows[-1]) == (32 * MIB, MIN_WINDOW_BYTES)
        assert sum(windows) < budget.used_bytes <= budget.limit_bytes
    assert await budget.reservation().reserve_window() == 32 * MIB


def test_unread_results_may_fill_twice_the_budget() -> None:
    """Beyond that a large result is dropped, with an error that says that the function ran."""
    budget = MemoryBudget(64 * MIB)
    for _ in range(4):
        budget.reservation().hold_result(30 * MIB)
    with pytest.raises(ResultDropped, match="the function ran") as dropped:
        budget.reservation().hold_result(30 * MIB)
    assert not dropped.value.definite
