"""Calls and jobs over HTTP, against real processes."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from aiohttp import ClientSession, ClientTimeout
from yarl import URL

from palm import AsyncClient
from palm.gateway.response import HEADERS
from tests.gateway.conftest import Served, gateway
from tests.support.aio import in_loop, until
from tests.support.cluster import cluster

CHAT = str(Path(__file__).parents[1] / "support" / "chat.py")
ORDERED = {"ordered": "true"}
TEXT = {"Accept": "text/plain"}
JSON = {"Content-Type": "application/json"}


def session() -> ClientSession:
    return ClientSession(timeout=ClientTimeout(total=60))


async def lines_of(response: Any) -> list[Any]:
    return [json.loads(line) async for line in response.content]


@in_loop
async def test_call_passes_bytes_unchanged(served: Served) -> None:
    """Any bytes pass, and browsers are told not to guess their type."""
    async with session() as http:
        async with http.post(f"{served.url}/call/letters.shout", data=b"\xff<b>harbour") as response:
            assert (response.status, await response.read()) == (200, b"\xff<B>HARBOUR")
            assert response.content_type == "application/octet-stream"
            assert response.headers["X-Content-Type-Options"] == "nosniff"
        async with http.post(f"{served.url}/call/letters.shout,letters.echo", data=b"two stages") as response:
            assert await response.read() == b"TWO STAGES"


@in_loop
async def test_calls_that_bypass_the_router_get_the_same_response(served: Served) -> None:
    """A query string or a percent-encoded character sends a call through aiohttp's router."""
    cases = [
        ("letters.echo", b"", {}),
        ("letters.echo", bytes(300_000), {}),
        ("letters.echo", b"x", {"Origin": "https://other.example"}),
        ("letters.echo", b"x", {"Content-Encoding": "br"}),
        ("letters.shuot", b"x", {}),
    ]
    async with session() as http:
        for route, body, headers in cases:
            responses = []
            for path in (route, route.replace(".", "%2E"), route.replace("l", "%6C")):
                url = URL(f"{served.url}/call/{path}", encoded=True)
                async with http.post(url, data=body, headers=headers) as response:
                    assert HEADERS.items() <= dict(response.headers).items()
                    responses.append((response.status, {**response.headers, "Date": ""}, await response.read()))
            assert responses[0] == responses[1] == responses[2]


@pytest.mark.parametrize(
    ("path", "headers", "status", "error", "detail"),
    [
        ("/call/letters.fail", {}, 500, "HandlerFailed", "KeyError"),
        ("/call/letters.shuot", {}, 404, "NoSuchFunction", "shout"),
        ("/call/lettres.shout", {"Palm-Timeout": "0.5"}, 503, "NoSuchServer", "did you mean 'letters'"),
        ("/call/letters", {}, 400, "BadRequest", "server.function"),
        ("/call/letters.doze", {"Palm-Timeout": "0.2"}, 504, "WaitTimeout", "within 0.2 s"),
        ("/call/letters.echo", {"Palm-Timeout": "soon"}, 400, "BadRequest", "soon"),
        ("/call/letters.echo", {"Palm-Priority": "high"}, 400, "BadRequest", "high"),
        ("/job/letters.echo", {"Palm-Priority": "101"}, 400, "BadRequest", "-100 to 100"),
        ("/job/letters.shuot", {}, 404, "NoSuchFunction", "shout"),
        ("/job/letters.fail", TEXT, 500, "HandlerFailed", "KeyError"),
        ("/job/letters.echo", JSON, 400, "BadRequest", "not a JSON array"),
        ("/job/letters.echo?ordered=perhaps", {}, 400, "BadRequest", "perhaps"),
        ("/stream/letters.shuot", {}, 404, "NoSuchFunction", "shout"),
        ("/stream/letters.fail", {}, 500, "HandlerFailed", "KeyError"),
        ("/nowhere", {}, 404, None, "/nowhere"),
    ],
)
def test_error_has_its_status_and_names_the_cause(
    served: Served, path: str, headers: dict[str, str], status: int, error: str | None, detail: str
) -> None:
    """The body has the format of RFC 9457, and a 503 has Retry-After."""

    @in_loop
    async def ask() -> None:
        async with session() as http, http.post(f"{served.url}{path}", data=b"2", headers=headers) as response:
            problem = await response.json(content_type="application/problem+json")
            assert (response.status, problem["status"], problem.get("error")) == (status, status, error)
            assert detail in problem["detail"]
            assert ("Retry-After" in response.headers) == (status == 503)

    ask()


@in_loop
async def test_job_accepts_lines_or_a_json_array(served: Served) -> None:
    """Each result carries the index of its message, and failures appear among the results."""
    url = f"{served.url}/job/letters.odd"
    async with session() as http:
        async with http.post(url, data=b"0\r\n1\n2", params=ORDERED) as response:
            first, failed, last = await lines_of(response)
            assert (first, last) == ({"message": 0, "text": "0"}, {"message": 2, "text": "2"})
            assert (failed["message"], failed["error"]["kind"], failed["error"]["status"]) == (1, "ValueError", 500)
        async with http.post(url, data=b'[4, "6"]', headers=JSON | TEXT, params=ORDERED) as response:
            assert await response.read() == b"4\n6\n"
        async with http.post(url, data=b"[4, 6", headers=JSON, params=ORDERED) as response:
            whole, broken = await lines_of(response)
            assert (whole["text"], broken["error"]["error"]) == ("4", "BadRequest")


@in_loop
async def test_stream_sends_results_while_the_function_runs(served: Served) -> None:
    """The function waits after each result until the client has it. This holds for JSON lines and for plain text."""
    chat = served.cluster.serve("--functions", "answer", script=CHAT)
    async with session() as http, AsyncClient(served.cluster.endpoint) as client:

        async def acknowledge(text: bytes) -> bytes:
            await client.store("chat").put(text.decode(), b"heard")
            return text

        async with http.post(f"{served.url}/stream/chat.answer", data=b"json") as response:
            assert response.content_type == "application/x-ndjson"
            received = [await acknowledge(json.loads(line)["text"].encode()) async for line in response.content]
            assert received == [b"json 0", b"json 1", b"json 2"]
        async with http.post(f"{served.url}/stream/chat.answer", data=b"bare", headers=TEXT) as response:
            assert [await acknowledge(some) async for some in response.content.iter_any()] == [
                b"bare 0",
                b"bare 1",
                b"bare 2",
            ]
    chat.interrupt()
    assert chat.wait() == 0


@in_loop
async def test_oversized_payload_is_rejected_with_the_limit(served: Served) -> None:
    """A call is rejected at once, and a job when it reaches the oversized message."""
    large = b"x" * (32 * 1024 * 1024 + 1)
    async with session() as http:
        async with http.post(f"{served.url}/call/letters.echo", data=large) as response:
            assert (response.status, str(32 * 1024 * 1024) in await response.text()) == (413, True)
        async with http.post(f"{served.url}/job/letters.echo", data=large) as response:
            assert (response.status, (await response.json(content_type=None))["error"]) == (413, "PayloadTooLarge")
        async with http.post(f"{served.url}/job/letters.echo", data=b"small\n" + large) as response:
            small, refused = await lines_of(response)
            assert (small["text"], refused["error"]["error"]) == ("small", "PayloadTooLarge")


@in_loop
async def test_plain_text_response_breaks_off_at_a_failed_message(served: Served) -> None:
    """The client reports an incomplete response."""
    async with session() as http:
        async with http.post(
            f"{served.url}/job/letters.odd", data=b"2\n3\n4", headers=TEXT, params=ORDERED
        ) as response:
            assert await response.content.readline() == b"2\n"
            with pytest.raises(Exception, match="not completed|ConnectionReset|Not enough data"):
                await response.read()


class Endless:
    """A body that never ends, and counts the bytes that are read from it."""

    def __init__(self, line: bytes) -> None:
        self.line = line
        self.taken_bytes = 0

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            self.taken_bytes += len(self.line)
            yield self.line


async def in_flight(http: ClientSession, served: Served) -> int:
    async with http.get(f"{served.url}/instances") as response:
        return sum(one["in_flight"] or 0 for one in await response.json())


@in_loop
async def test_slow_reader_slows_the_job_and_disconnecting_cancels_it(served: Served) -> None:
    """The gateway reads only a bounded part of an endless body until the client reads more results."""
    body = Endless(b"x" * 9_999 + b"\n")
    async with session() as http:
        async with http.post(f"{served.url}/job/letters.echo", data=body, headers=TEXT) as response:
            assert len(await response.content.readline()) == 10_000
            seen = -1
            while seen != body.taken_bytes:  # until the upload stops
                seen = body.taken_bytes
                await asyncio.sleep(1.0)
            assert seen < 50e6  # a window is 10 MB; the rest is mostly in socket buffers
            await response.content.readexactly(400 * 10_000)  # the job reports progress every quarter window
            await until(lambda: grown(body, seen), 20)
        await until(lambda: idle(http, served), 20)


async def grown(body: Endless, seen: int) -> bool:
    return body.taken_bytes > seen


async def idle(http: ClientSession, served: Served) -> bool:
    return await in_flight(http, served) == 0


@in_loop
async def test_abandoned_call_is_not_run(served: Served) -> None:
    """The client disconnects while its call is queued behind another one."""
    async with session() as http, session() as hasty:
        first = asyncio.create_task(http.post(f"{served.url}/call/letters.nap", data=b"1.5"))
        await until(lambda: busy(http, served), 10)
        with pytest.raises(TimeoutError):
            await hasty.post(f"{served.url}/call/letters.nap", data=b"300", timeout=ClientTimeout(total=0.2))
        assert await (await first).read() == b"1.5"
        async with http.post(f"{served.url}/call/letters.nap", data=b"0") as response:
            assert await response.read() == b"0"


async def busy(http: ClientSession, served: Served) -> bool:
    return await in_flight(http, served) > 0


@in_loop
async def test_functions_see_the_trace_of_traceparent(served: Served) -> None:
    """The server's log can be searched by the trace id."""
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    async with session() as http:
        traced = {"traceparent": f"00-{trace}-00f067aa0ba902b7-01"}
        async with http.post(f"{served.url}/call/letters.odd", data=b"traced", headers=traced) as response:
            assert response.status == 500
        query = json.dumps({"trace": trace})
        async with http.post(f"{served.url}/call/letters._log_query", data=query) as response:
            assert "traced" in await response.text()


@in_loop
async def test_instances_probes_and_openapi_describe_the_cluster(served: Served) -> None:
    """Instances have the format of `palm ps --json`, and the OpenAPI document lists the current functions."""
    async with session() as http:
        async with http.get(f"{served.url}/instances") as response:
            (one,) = await response.json()
            assert (one["server"], one["state"]) == ("letters", "idle")
        for probe in ("healthz", "readyz"):
            async with http.get(f"{served.url}/{probe}") as response:
                assert response.status == 200
        async with http.get(f"{served.url}/openapi.json") as response:
            described = await response.json()
            assert "letters.shout" in described["paths"]["/call/{route}"]["post"]["parameters"][0]["schema"]["examples"]


def test_killed_instance_neither_loses_nor_duplicates_results() -> None:
    """One of two instances is killed in the middle of 150 lines."""

    async def run(one: Served, victim: Any) -> Counter[int]:
        body = b"\n".join(b"%d" % n for n in range(150))
        seen: Counter[int] = Counter()
        async with session() as http, http.post(f"{one.url}/job/letters.step", data=body) as response:
            async for line in response.content:
                result = json.loads(line)
                assert result["text"] == str(result["message"])
                seen[result["message"]] += 1
                if len(seen) == 40:
                    victim.kill()
        return seen

    with cluster() as made:
        instances = [made.serve(), made.serve()]
        seen = asyncio.run(run(gateway(made), instances[0]))
        assert seen == Counter(range(150))


async def ready(http: ClientSession, one: Served) -> bool:
    async with http.get(f"{one.url}/readyz") as response:
        return response.status == 200


def test_gateway_without_a_registry_is_healthy_but_not_ready() -> None:
    """Restarting the gateway would not help, so only readiness fails. It recovers when the registry starts."""

    async def run(one: Served) -> None:
        async with session() as http:
            async with http.get(f"{one.url}/healthz") as response:
                assert response.status == 200
            async with http.get(f"{one.url}/readyz") as response:
                assert response.status == 503
                assert "registry" in (await response.json(content_type=None))["detail"]
            one.cluster.start_registry()
            await until(lambda: ready(http, one), 20)

    with cluster() as made:
        assert made.registry is not None
        made.registry.kill()
        asyncio.run(run(gateway(made)))


def test_gateway_without_a_journal_refuses_tasks_and_schedules(served: Served) -> None:
    with httpx.Client(base_url=served.url, timeout=60, trust_env=False) as http:
        for answer in http.post("/enqueue/nobody.home"), http.put("/schedules/x?cron=@daily&route=nobody.home"):
            assert answer.status_code == 400 and "--journal" in answer.json()["detail"]
