"""The gateway's gRPC service, tested with a plain grpcio client that knows only protos/gateway.proto."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from aiohttp import ClientSession

from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_http import in_flight
from tests.support.aio import in_loop, until
from tests.support.cluster import cluster, palm
from tests.support.etcd import make_certificates


class Stub:
    """The equivalent of the stub that `protoc` generates."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        def method(kind: Callable[..., Any], name: str) -> Any:
            return kind(
                f"/palm.gateway.v1.Gateway/{name}",
                request_serializer=pb.Message.SerializeToString,
                response_deserializer=pb.Result.FromString,
            )

        self.call = method(channel.unary_unary, "Call")
        self.job = method(channel.stream_stream, "Job")


@pytest.fixture(scope="module")
def served() -> Any:
    with cluster() as made:
        made.serve()
        yield gateway(made, "--grpc-port", "0")


def address(served: Served) -> str:
    return served.gateway.output.partition("by gRPC at ")[2].split()[0]


@asynccontextmanager
async def stub(served: Served) -> AsyncIterator[Stub]:
    async with grpc.aio.insecure_channel(address(served)) as channel:
        yield Stub(channel)


def message(payload: bytes, *route: str, **options: Any) -> pb.Message:
    return pb.Message(begin=pb.Begin(route=route, **options) if route else None, payload=payload)


@in_loop
async def test_call_returns_its_result_or_a_status(served: Served) -> None:
    """A failure has a gRPC status, and the same `Error` message that WebSocket clients get."""
    async with stub(served) as client:
        assert (await client.call(message(b"two", "letters.echo", "letters.shout"))).result == b"TWO"
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await client.call(message(b"3", "letters.odd"))
        error = pb.Error.FromString(dict(caught.value.trailing_metadata())["palm-error-bin"])
        assert (caught.value.code(), error.name, error.handler.kind) == (
            grpc.StatusCode.UNKNOWN,
            "HandlerFailed",
            "ValueError",
        )
        for wrong, code in (
            (message(b"x", "letters.shuot"), grpc.StatusCode.NOT_FOUND),
            (message(b"x", "no route"), grpc.StatusCode.INVALID_ARGUMENT),
            (message(b"x"), grpc.StatusCode.INVALID_ARGUMENT),
            (message(b"2", "letters.doze", timeout_us=200_000), grpc.StatusCode.DEADLINE_EXCEEDED),
        ):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await client.call(wrong)
            assert caught.value.code() == code


@pytest.mark.parametrize("letter", ["x", "%", "港"])
@in_loop
async def test_long_error_fits_in_the_trailers(served: Served, letter: str) -> None:
    """A client with gRPC's usual limit of 8 KiB gets the status, and the start and the end of the text."""
    limits = [("grpc.max_metadata_size", 8191), ("grpc.absolute_max_metadata_size", 8192)]
    async with grpc.aio.insecure_channel(address(served), limits) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await Stub(channel).call(message(f"start {letter * 50_000} end".encode(), "letters.fail"))
    assert caught.value.code() == grpc.StatusCode.UNKNOWN
    error = pb.Error.FromString(dict(caught.value.trailing_metadata())["palm-error-bin"])
    assert (error.name, error.handler.kind, error.handler.function) == ("HandlerFailed", "KeyError", "fail")
    for text in (caught.value.details(), error.text, error.handler.text):
        assert f"start {letter}" in text and f"{letter} end" in text


@in_loop
async def test_job_returns_an_outcome_for_each_message(served: Served) -> None:
    """Results can be ordered, and one failed message does not affect the others."""

    async def messages() -> AsyncIterator[pb.Message]:
        yield pb.Message(begin=pb.Begin(route=["letters.odd"], ordered=True))
        for number in range(300):
            yield message(b"%d" % (3 if number == 100 else 2 * number))

    async with stub(served) as client:
        results = [result async for result in client.job(messages())]
    assert [result.message for result in results] == list(range(300))
    assert results.pop(100).error.name == "HandlerFailed"
    assert [int(result.result) for result in results] == [2 * number for number in range(300) if number != 100]


@in_loop
async def test_unread_results_stop_the_source(served: Served) -> None:
    """The source stops well before its 200 MB are sent. It continues when the client reads on."""
    read, count = 0, 2_000

    async def messages() -> AsyncIterator[pb.Message]:
        nonlocal read
        while read < count:
            read += 1
            yield message(b"x" * 100_000, *(["letters.echo"] if read == 1 else []))

    async with stub(served) as client:
        results = aiter(client.job(messages()))
        assert len((await anext(results)).result) == 100_000
        before = -1
        while before != read:
            before = read
            await asyncio.sleep(1)
        assert read < 1_500
        count = read + 100
        rest = [len(result.result) async for result in results]
        assert rest == [100_000] * (count - 1)


@in_loop
async def test_cancelled_messages_that_have_not_started_are_not_run(served: Served) -> None:
    """Six messages of 6 s each are queued, by a job and then by calls that time out. At most two of them run."""

    async def messages() -> AsyncIterator[pb.Message]:
        for number in range(6):
            yield message(b"6", *(["letters.nap"] if not number else []))
        await asyncio.sleep(3600)

    async with stub(served) as client, ClientSession() as http:

        async def wait_for_in_flight(count: int) -> None:
            async def has_that_count() -> bool:
                return await in_flight(http, served) == count

            await until(has_that_count, 24, every_s=0.25)

        job = client.job(messages())
        await wait_for_in_flight(2)  # the others wait in the gateway
        job.cancel()
        await wait_for_in_flight(0)
        calls = [client.call(message(b"6", "letters.nap"), timeout=2) for _ in range(6)]
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert {end.code() for end in ends} == {grpc.StatusCode.DEADLINE_EXCEEDED}
        await wait_for_in_flight(0)


@in_loop
async def test_token_is_required_if_one_is_set(served: Served, tmp_path: Path) -> None:
    """gRPC uses the same token and certificate as HTTP."""
    (tmp_path / "token").write_text("right")
    certificates = make_certificates(tmp_path)
    tls = "--tls-cert", certificates.cert, "--tls-key", certificates.key
    closed = gateway(served.cluster, "--grpc-port", "0", "--token-file", str(tmp_path / "token"), *tls)
    trust = grpc.ssl_channel_credentials(Path(certificates.ca).read_bytes())
    async with grpc.aio.secure_channel(address(closed), trust) as channel:
        client = Stub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await client.call(message(b"x", "letters.echo"), metadata=[("authorization", "Bearer wrong")])
        assert caught.value.code() == grpc.StatusCode.UNAUTHENTICATED
        assert (
            await client.call(message(b"x", "letters.echo"), metadata=[("authorization", "Bearer right")])
        ).result == b"x"


def test_port_in_use_is_reported(served: Served) -> None:
    """The message is one line."""
    taken = address(served)
    ended = palm("gateway", "--port", "0", "--grpc-port", taken.rpartition(":")[2], "--etcd", served.cluster.endpoint)
    assert ended.returncode == 2
    assert ended.stderr.decode() == (f"palm gateway: gRPC cannot listen at {taken}: choose a free --grpc-port\n")
