"""The TCP proxy for real runs: the effect of each fault on a connection's bytes and its two ends."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from palm.testbed.proxy import MAX_BUFFERED_BYTES
from tests.support.aio import in_loop
from tests.support.proxy import LinkProxy

WITHIN_S = 10.0


class Server:
    """An echo server that records the lines that it receives."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.ends: list[str] = []
        self.writers: list[asyncio.StreamWriter] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while line := await reader.readline():
                self.received.append(line)
                writer.write(line)
            self.ends.append("closed")
        except ConnectionResetError:
            self.ends.append("reset")
        finally:
            writer.close()


@asynccontextmanager
async def through_a_proxy() -> AsyncIterator[tuple[Server, LinkProxy]]:
    server = Server()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    proxy = LinkProxy(f"127.0.0.1:{listening.sockets[0].getsockname()[1]}")
    proxy.start()
    try:
        async with asyncio.timeout(WITHIN_S):
            yield server, proxy
    finally:
        await proxy.aclose()
        listening.close()


async def dial(proxy: LinkProxy) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, port = proxy.endpoint.rpartition(":")
    return await asyncio.open_connection(host, int(port))


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


async def echoed(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, line: bytes) -> bytes:
    writer.write(line)
    return await reader.readline()


@in_loop
async def test_bytes_pass_unchanged_in_both_directions_before_eof() -> None:
    """The data exceeds all buffers, and the client reads late."""
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        line = b"x" * 60_000 + b"\n"
        count = 8 * MAX_BUFFERED_BYTES // len(line)

        async def send_lines() -> None:
            for _ in range(count):
                writer.write(line)
                await writer.drain()
            writer.write_eof()

        sender = asyncio.create_task(send_lines())
        echoed_bytes = [await reader.readline() for _ in range(count)]
        await sender
        assert echoed_bytes == [line] * count and server.received == echoed_bytes
        await until(lambda: server.ends == ["closed"])
        assert proxy.bytes_to_server == count * len(line)
        await until(lambda: proxy.open_connections == 0)


@in_loop
async def test_connection_before_start_waits() -> None:
    """The endpoint can be handed out before the proxy runs."""
    server = Server()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    proxy = LinkProxy(f"127.0.0.1:{listening.sockets[0].getsockname()[1]}")
    try:
        async with asyncio.timeout(WITHIN_S):
            reader, writer = await dial(proxy)
            writer.write(b"early\n")
            proxy.start()
            assert await reader.readline() == b"early\n"
    finally:
        await proxy.aclose()
        listening.close()


@in_loop
async def test_cut_resets_both_ends_and_new_connections_work() -> None:
    """The close is abrupt, as if a machine had restarted."""
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        assert await echoed(reader, writer, b"one\n") == b"one\n"
        assert proxy.cut() == 1
        with pytest.raises(ConnectionResetError):
            await reader.readexactly(1)
        await until(lambda: server.ends == ["reset"])
        assert await echoed(*await dial(proxy), b"two\n") == b"two\n"


@in_loop
async def test_refusal_lasts_until_resume() -> None:
    """Each new connection is reset immediately."""
    async with through_a_proxy() as (server, proxy):
        proxy.cut(refuse=True)
        reader, writer = await dial(proxy)
        writer.write(b"one\n")
        with pytest.raises(ConnectionResetError):
            await reader.readexactly(1)
        proxy.resume()
        assert await echoed(*await dial(proxy), b"two\n") == b"two\n"
        assert server.received == [b"two\n"]


@in_loop
async def test_stalled_data_is_delivered_after_resume() -> None:
    """Nothing is lost, even for clients that connect during the stall."""
    async with through_a_proxy() as (server, proxy):
        first = await dial(proxy)
        assert await echoed(*first, b"one\n") == b"one\n"
        proxy.stall()
        first[1].write(b"two\n")
        second = await dial(proxy)
        second[1].write(b"three\n")
        await until(lambda: proxy.held_bytes == len(b"two\nthree\n"))
        assert server.received == [b"one\n"]
        proxy.resume()
        assert [await first[0].readline(), await second[0].readline()] == [b"two\n", b"three\n"]


@in_loop
async def test_half_open_connection_stays_silent_and_new_ones_work() -> None:
    """As if the other machine had vanished, neither data nor EOF arrives, although the server has closed the
    connection.
    """
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        assert await echoed(reader, writer, b"one\n") == b"one\n"
        proxy.stall(new_too=False)
        server.writers[0].close()
        writer.write(b"two\n")
        proxy.resume()
        assert await echoed(*await dial(proxy), b"three\n") == b"three\n"
        assert server.received == [b"one\n", b"three\n"]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.readexactly(1), 0.1)


@in_loop
async def test_held_answers_do_not_block_requests() -> None:
    """The server receives the request and answers, but the answer never arrives on that connection."""
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        assert await echoed(reader, writer, b"one\n") == b"one\n"
        proxy.hold_answers()
        writer.write(b"two\n")
        await until(lambda: proxy.held_bytes == len(b"two\n"))
        assert server.received == [b"one\n", b"two\n"]
        assert await echoed(*await dial(proxy), b"three\n") == b"three\n"


@in_loop
async def test_connection_can_break_after_losing_an_answer() -> None:
    """It does not break before there is an answer to lose."""
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        assert await echoed(reader, writer, b"one\n") == b"one\n"
        proxy.hold_answers(break_after_s=0.05)
        writer.write(b"two\n")
        with pytest.raises(ConnectionResetError):
            await reader.readexactly(1)
        assert server.received == [b"one\n", b"two\n"] and proxy.held_bytes == len(b"two\n")


@in_loop
async def test_held_requests_never_arrive_and_their_connection_breaks() -> None:
    """New connections work."""
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        assert await echoed(reader, writer, b"one\n") == b"one\n"
        proxy.hold_requests(break_after_s=0.05)
        writer.write(b"two\n")
        with pytest.raises(ConnectionResetError):
            await reader.readexactly(1)
        assert await echoed(*await dial(proxy), b"three\n") == b"three\n"
        assert server.received == [b"one\n", b"three\n"]


@in_loop
async def test_lag_delays_answers_and_keeps_their_order() -> None:
    """The delays do not accumulate, and ending the lag releases the delayed data at once."""
    async with through_a_proxy() as (server, proxy):
        reader, writer = await dial(proxy)
        assert await echoed(reader, writer, b"zero\n") == b"zero\n"
        proxy.lag(0.3)
        begin = time.monotonic()
        for n in range(30):
            writer.write(b"%d\n" % n)
            await until(lambda expected=n + 2: len(server.received) == expected)
        assert [await reader.readline() for _ in range(30)] == [b"%d\n" % n for n in range(30)]
        assert 0.3 <= time.monotonic() - begin < 30 * 0.3
        proxy.lag(60.0)
        writer.write(b"late\n")
        await until(lambda: proxy.late_bytes == len(b"".join(server.received)) - len(b"zero\n"))
        proxy.lag(0.0)
        assert await reader.readline() == b"late\n"


@in_loop
async def test_ending_a_lag_also_releases_delayed_closes() -> None:
    """Each finished connection closes right after its last data."""
    async with through_a_proxy() as (server, proxy):
        clients = [await dial(proxy) for _ in range(3)]
        for reader, writer in clients:
            assert await echoed(reader, writer, b"one\n") == b"one\n"
        proxy.lag(60.0)
        for _, writer in clients:
            writer.write(b"two\n")
            writer.write_eof()
        await until(lambda: server.ends == ["closed"] * 3 and proxy.late_bytes == 3 * len(b"two\n"))
        proxy.lag(0.0)
        assert [await reader.read() for reader, _ in clients] == [b"two\n"] * 3
        await until(lambda: proxy.open_connections == 0)


@in_loop
async def test_limit_resets_each_connection_after_a_byte_count() -> None:
    """This imitates a stream that breaks midway on every attempt."""
    async with through_a_proxy() as (_, proxy):
        proxy.limit(8)
        for _ in range(2):
            reader, writer = await dial(proxy)
            assert await echoed(reader, writer, b"one\n") == b"one\n"
            with pytest.raises(ConnectionResetError):
                await echoed(reader, writer, b"two\n")
        assert proxy.cuts_by_limit == 2


@in_loop
async def test_unreachable_upstream_resets_the_client() -> None:
    proxy = LinkProxy("127.0.0.1:9")
    proxy.start()
    try:
        async with asyncio.timeout(WITHIN_S):
            reader, writer = await dial(proxy)
            with pytest.raises(ConnectionResetError):
                await echoed(reader, writer, b"one\n")
    finally:
        await proxy.aclose()
