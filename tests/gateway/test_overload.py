"""Under load, urgent calls go first, and rejected calls tell their client when to retry."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import grpc.aio
import pytest
from aiohttp import ClientSession
from aiohttp.test_utils import make_mocked_request

from palm import errors
from palm.gateway.problems import problem_response
from palm.gateway.rpc import _abort
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served
from tests.gateway.test_grpc import Stub
from tests.support.aio import in_loop


def overloaded(kind: type[errors.Overloaded], retry_after: float) -> errors.Overloaded:
    error = kind("too much work")
    error.retry_after = retry_after
    return error


@pytest.mark.parametrize(
    ("error", "header"),
    [
        (overloaded(errors.OverloadedTimeout, 2.4), "3"),
        (overloaded(errors.OverloadedDeadline, 0.02), "1"),
        (errors.Overloaded("the gateway's memory is in use"), "1"),
    ],
)
@in_loop
async def test_overload_is_503_with_retry_after(error: errors.Overloaded, header: str) -> None:
    """It is not the 504 of the timeout that the error also is. The header is rounded up to whole seconds."""
    response: Any = problem_response(make_mocked_request("POST", "/call/letters.echo"), error)
    problem = json.loads(response.body)
    assert (response.status, response.headers["Retry-After"]) == (503, header)
    assert (problem["error"], problem["retry_after"]) == ("Overloaded", error.retry_after or 1)


@in_loop
async def test_overload_is_unavailable_with_pushback_in_grpc() -> None:
    """The `Error` keeps the name that released clients catch."""

    async def reject(request: bytes, context: Any) -> bytes:
        await _abort(context, overloaded(errors.OverloadedTimeout, 2.4))

    server = grpc.aio.server()
    methods = {"Call": grpc.unary_unary_rpc_method_handler(reject)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("palm.gateway.v1.Gateway", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await Stub(channel).call(pb.Message())
    finally:
        await server.stop(0)
    trailers = dict(caught.value.trailing_metadata())
    assert (caught.value.code(), trailers["grpc-retry-pushback-ms"]) == (grpc.StatusCode.UNAVAILABLE, "2400")
    error = pb.Error.FromString(trailers["palm-error-bin"])
    assert (error.name, error.cause, error.retry_after_us) == ("WaitTimeout", "Overloaded", 2_400_000)


@in_loop
async def test_calls_that_cannot_finish_in_time_get_503(served: Served) -> None:
    """Ten seconds of work arrive at once with a timeout of two, after the server's speed has been measured."""
    async with ClientSession() as http:

        async def call(timeout: str) -> tuple[int, str | None]:
            url = f"{served.url}/call/letters.nap"
            async with http.post(url, data=b"0.1", headers={"Palm-Timeout": timeout}) as response:
                return response.status, response.headers.get("Retry-After")

        assert [await call("30") for _ in range(5)] == [(200, None)] * 5
        responses = await asyncio.gather(*(call("2") for _ in range(100)))
    delays = [int(delay or 0) for status, delay in responses if status == 503]
    assert delays and min(delays) >= 1


@in_loop
async def test_urgent_call_overtakes_queued_calls(served: Served) -> None:
    """It finishes before the last of the calls that were queued ahead of it."""
    async with ClientSession() as http:

        async def call(seconds: bytes, priority: int) -> None:
            url = f"{served.url}/call/letters.nap"
            async with http.post(url, data=seconds, headers={"Palm-Priority": str(priority)}) as response:
                assert response.status == 200

        queued = [asyncio.create_task(call(b"0.5", 0)) for _ in range(40)]
        await asyncio.wait(queued, return_when=asyncio.FIRST_COMPLETED)
        await call(b"0", 1)
        assert sum(not one.done() for one in queued) >= 10
        for one in queued:
            one.cancel()
        await asyncio.wait(queued)
