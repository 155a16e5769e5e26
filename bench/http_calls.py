"""HTTP calls per second that a gateway serves with one core, over many connections.

The baseline is the same HTTP library with a handler that echoes the request.
"""

from __future__ import annotations

import asyncio
import json
from urllib.parse import urlsplit

import psutil
from aiohttp import ClientSession, TCPConnector, web

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask, cpu_s

PAYLOAD_BYTES = 100
CONNECTIONS = 16


def measure(*, smoke: bool, rounds: int) -> Figure:
    calls = 200 if smoke else 10_000
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("echo", etcd)
        gateway, bare = fleet.gateway(etcd), fleet.announcing("bench.http_calls:serve_bare")

        def rate(url: str) -> float:
            """Return the calls per second of the server's CPU time."""
            ask("bench.http_calls:load", url=url, calls=calls // 10)
            pids = [listener_pid(url)]
            before_s = cpu_s(pids)
            ask("bench.http_calls:load", url=url, calls=calls)
            return calls / (cpu_s(pids) - before_s)

        palm, baseline = alternate(rounds, lambda: rate(gateway), lambda: rate(bare))
    return compared(
        "http_calls",
        "calls per gateway CPU second",
        palm,
        baseline,
        "at least 0.6 of bare aiohttp",
        lambda _, ratio: ratio >= 0.6,
        calls=calls,
        payload_bytes=PAYLOAD_BYTES,
        connections=CONNECTIONS,
    )


def load(url: str, calls: int) -> None:
    """Make `calls` calls over `CONNECTIONS` concurrent connections."""
    payload = b"x" * PAYLOAD_BYTES

    async def call_repeatedly(session: ClientSession, remaining: list[None]) -> None:
        while remaining:
            remaining.pop()
            async with session.post(f"{url}call/echo.echo", data=payload) as answer:
                assert await answer.read() == payload

    async def run_connections() -> None:
        remaining = [None] * calls
        async with ClientSession(connector=TCPConnector(limit=CONNECTIONS)) as session:
            await asyncio.gather(*(call_repeatedly(session, remaining) for _ in range(CONNECTIONS)))

    asyncio.run(run_connections())


def serve_bare() -> None:
    async def echo(request: web.Request) -> web.Response:
        return web.Response(body=await request.read(), content_type="application/octet-stream")

    async def serve() -> None:
        app = web.Application()
        app.add_routes([web.post("/call/{route}", echo)])
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        print(json.dumps(f"http://127.0.0.1:{runner.addresses[0][1]}/"), flush=True)
        await asyncio.Event().wait()

    asyncio.run(serve())


def listener_pid(url: str) -> int:
    port = urlsplit(url).port
    [pid] = {
        connection.pid
        for connection in psutil.net_connections("tcp")
        if connection.status == "LISTEN" and tuple(connection.laddr)[1:] == (port,)
    }
    assert pid is not None, f"another user's process listens at {url}"
    return pid
