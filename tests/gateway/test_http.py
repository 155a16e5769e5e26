"""The gateway's calls and jobs, on real processes and with an HTTP client of its own."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession, ClientTimeout

from palm import AsyncClient
from tests.gateway.conftest import Served, gateway
from tests.support.aio import in_loop, until
from tests.support.cluster import cluster

CHAT = str(Path(__file__).parents[1] / "support" / "chat.py")
ORDERED = {"ordered": "true"}
TEXT = {"Accept": "text/plain"}
JSON = {"Content-Type": "application/json"}


def asking() -> ClientSession:
    return ClientSession(timeout=ClientTimeout(total=60))


async def lines_of(answer: Any) -> list[Any]:
    return [json.loads(line) async for line in answer.content]


@in_loop
async def test_a_call_takes_bytes_and_gives_bytes(served: Served) -> None:
    """Whatever they are, and no browser is to guess what they mean."""
    async with asking() as http:
        async with http.post(f"{served.url}/call/letters.shout", data=b"\xff<b>harbour") as answer:
            assert (answer.status, await answer.read()) == (200, b"\xff<B>HARBOUR")
            assert answer.content_type == "application/octet-stream"
            assert answer.headers["X-Content-Type-Options"] == "nosniff"
        async with http.post(f"{served.url}/call/letters.shout,letters.echo", data=b"two stages") as answer:
            assert await answer.read() == b"TWO STAGES"


@pytest.mark.parametrize(
    ("path", "headers", "status", "error", "says"),
    [
        ("/call/letters.fail", {}, 500, "HandlerFailed", "KeyError"),
        ("/call/letters.shuot", {}, 404, "NoSuchFunction", "shout"),
        ("/call/lettres.shout", {"Palm-Timeout": "0.5"}, 503, "NoSuchServer", "did you mean 'letters'"),
        ("/call/letters", {}, 400, "BadRequest", "server.function"),
        ("/call/letters.doze", {"Palm-Timeout": "0.2"}, 504, "WaitTimeout", "within 0.2 s"),
        ("/call/letters.echo", {"Palm-Timeout": "soon"}, 400, "BadRequest", "soon"),
        ("/job/letters.shuot", {}, 404, "NoSuchFunction", "shout"),
        ("/job/letters.fail", TEXT, 500, "HandlerFailed", "KeyError"),
        ("/job/letters.echo", JSON, 400, "BadRequest", "not a JSON array"),
        ("/job/letters.echo?ordered=perhaps", {}, 400, "BadRequest", "perhaps"),
        ("/stream/letters.shuot", {}, 404, "NoSuchFunction", "shout"),
        ("/stream/letters.fail", {}, 500, "HandlerFailed", "KeyError"),
        ("/nowhere", {}, 404, None, "/nowhere"),
    ],
)
def test_what_goes_wrong_has_its_status_and_says_why(
    served: Served, path: str, headers: dict[str, str], status: int, error: str | None, says: str
) -> None:
    """As problem details."""

    @in_loop
    async def ask() -> None:
        async with asking() as http, http.post(f"{served.url}{path}", data=b"2", headers=headers) as answer:
            problem = await answer.json(content_type="application/problem+json")
            assert (answer.status, problem["status"], problem.get("error")) == (status, status, error)
            assert says in problem["detail"]
            assert ("Retry-After" in answer.headers) == (status == 503)

    ask()


@in_loop
async def test_a_job_streams_lines_or_an_array(served: Served) -> None:
    """Each result has the place of its message; failures stand among them."""
    url = f"{served.url}/job/letters.odd"
    async with asking() as http:
        async with http.post(url, data=b"0\r\n1\n2", params=ORDERED) as answer:
            first, failed, last = await lines_of(answer)
            assert (first, last) == ({"message": 0, "text": "0"}, {"message": 2, "text": "2"})
            assert (failed["message"], failed["error"]["kind"], failed["error"]["status"]) == (1, "ValueError", 500)
        async with http.post(url, data=b'[4, "6"]', headers=JSON | TEXT, params=ORDERED) as answer:
            assert await answer.read() == b"4\n6\n"
        async with http.post(url, data=b"[4, 6", headers=JSON, params=ORDERED) as answer:
            whole, broken = await lines_of(answer)
            assert (whole["text"], broken["error"]["error"]) == ("4", "BadRequest")


@in_loop
async def test_the_results_of_one_message_come_while_its_function_goes_on(served: Served) -> None:
    """It waits after each result until the caller has it. As lines of JSON, and bare."""
    chat = served.cluster.serve(script=CHAT)
    async with asking() as http, AsyncClient(served.cluster.endpoint) as client:

        async def heard(said: bytes) -> bytes:
            await client.store("chat").put(said.decode(), b"heard")
            return said

        async with http.post(f"{served.url}/stream/chat.answer", data=b"json") as answer:
            assert answer.content_type == "application/x-ndjson"
            came = [await heard(json.loads(line)["text"].encode()) async for line in answer.content]
            assert came == [b"json 0", b"json 1", b"json 2"]
        async with http.post(f"{served.url}/stream/chat.answer", data=b"bare", headers=TEXT) as answer:
            assert [await heard(some) async for some in answer.content.iter_any()] == [b"bare 0", b"bare 1", b"bare 2"]
    chat.interrupt()
    assert chat.wait() == 0


@in_loop
async def test_what_is_too_large_is_refused_and_names_the_limit(served: Served) -> None:
    """A call before it is read to its end; a job where it comes to that message."""
    large = b"x" * (32 * 1024 * 1024 + 1)
    async with asking() as http:
        async with http.post(f"{served.url}/call/letters.echo", data=large) as answer:
            assert (answer.status, str(32 * 1024 * 1024) in await answer.text()) == (413, True)
        async with http.post(f"{served.url}/job/letters.echo", data=large) as answer:
            assert (answer.status, (await answer.json(content_type=None))["error"]) == (413, "PayloadTooLarge")
        async with http.post(f"{served.url}/job/letters.echo", data=b"small\n" + large) as answer:
            small, refused = await lines_of(answer)
            assert (small["text"], refused["error"]["error"]) == ("small", "PayloadTooLarge")


@in_loop
async def test_an_answer_in_bare_lines_breaks_off_where_a_message_fails(served: Served) -> None:
    """Nobody takes it for whole."""
    async with asking() as http:
        async with http.post(f"{served.url}/job/letters.odd", data=b"2\n3\n4", headers=TEXT, params=ORDERED) as answer:
            assert await answer.content.readline() == b"2\n"
            with pytest.raises(Exception, match="not completed|ConnectionReset|Not enough data"):
                await answer.read()


class Endless:
    """A body that never ends, and counts what is taken of it."""

    def __init__(self, line: bytes) -> None:
        self.line = line
        self.taken_bytes = 0

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            self.taken_bytes += len(self.line)
            yield self.line


async def in_flight(http: ClientSession, served: Served) -> int:
    async with http.get(f"{served.url}/instances") as answer:
        return sum(one["in_flight"] or 0 for one in await answer.json())


@in_loop
async def test_a_slow_reader_slows_the_job_and_one_that_leaves_ends_it(served: Served) -> None:
    """Of an endless body no more is read than some buffers hold, until the reader goes on."""
    body = Endless(b"x" * 9_999 + b"\n")
    async with asking() as http:
        async with http.post(f"{served.url}/job/letters.echo", data=body, headers=TEXT) as answer:
            assert len(await answer.content.readline()) == 10_000
            seen = -1
            while seen != body.taken_bytes:  # until it stands still
                seen = body.taken_bytes
                await asyncio.sleep(1.0)
            assert seen < 50e6  # a window is 10 MB; the rest is in buffers, most of them the sockets'
            await answer.content.readexactly(400 * 10_000)  # more than the quarter of a window that is told at once
            await until(lambda: grown(body, seen), 20)
        await until(lambda: idle(http, served), 20)


async def grown(body: Endless, seen: int) -> bool:
    return body.taken_bytes > seen


async def idle(http: ClientSession, served: Served) -> bool:
    return await in_flight(http, served) == 0


@in_loop
async def test_a_call_that_nobody_waits_for_is_not_run(served: Served) -> None:
    """Its client has gone while it waited behind another."""
    async with asking() as http, asking() as hasty:
        first = asyncio.create_task(http.post(f"{served.url}/call/letters.nap", data=b"1.5"))
        await until(lambda: busy(http, served), 10)
        with pytest.raises(TimeoutError):
            await hasty.post(f"{served.url}/call/letters.nap", data=b"300", timeout=ClientTimeout(total=0.2))
        assert await (await first).read() == b"1.5"
        async with http.post(f"{served.url}/call/letters.nap", data=b"0") as answer:
            assert await answer.read() == b"0"


async def busy(http: ClientSession, served: Served) -> bool:
    return await in_flight(http, served) > 0


@in_loop
async def test_functions_see_the_trace_of_traceparent(served: Served) -> None:
    """The server's log finds it by that."""
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    async with asking() as http:
        traced = {"traceparent": f"00-{trace}-00f067aa0ba902b7-01"}
        async with http.post(f"{served.url}/call/letters.odd", data=b"traced", headers=traced) as answer:
            assert answer.status == 500
        query = json.dumps({"trace": trace})
        async with http.post(f"{served.url}/call/letters._log_query", data=query) as answer:
            assert "traced" in await answer.text()


@in_loop
async def test_it_says_who_lives_and_what_it_can_do(served: Served) -> None:
    """Instances as `palm ps --json` has them; probes; its own description, with the functions that there are."""
    async with asking() as http:
        async with http.get(f"{served.url}/instances") as answer:
            (one,) = await answer.json()
            assert (one["server"], one["state"]) == ("letters", "idle")
        for probe in ("healthz", "readyz"):
            async with http.get(f"{served.url}/{probe}") as answer:
                assert answer.status == 200
        async with http.get(f"{served.url}/openapi.json") as answer:
            described = await answer.json()
            assert "letters.shout" in described["paths"]["/call/{route}"]["post"]["parameters"][0]["schema"]["examples"]


def test_a_killed_instance_costs_no_result_and_doubles_none() -> None:
    """`kill -9` in the middle of two thousand lines."""

    async def run(one: Served, victim: Any) -> Counter[int]:
        body = b"\n".join(b"%d" % n for n in range(2000))
        seen: Counter[int] = Counter()
        async with asking() as http, http.post(f"{one.url}/job/letters.step", data=body) as answer:
            async for line in answer.content:
                result = json.loads(line)
                assert result["text"] == str(result["message"])
                seen[result["message"]] += 1
                if len(seen) == 500:
                    victim.kill()
        return seen

    with cluster() as made:
        instances = [made.serve(), made.serve()]
        seen = asyncio.run(run(gateway(made), instances[0]))
        assert seen == Counter(range(2000))


async def ready(http: ClientSession, one: Served) -> bool:
    async with http.get(f"{one.url}/readyz") as answer:
        return answer.status == 200


def test_without_its_registry_it_lives_and_is_not_ready() -> None:
    """A probe of its life restarts it for nothing; it is ready as soon as there is a registry."""

    async def run(one: Served) -> None:
        async with asking() as http:
            async with http.get(f"{one.url}/healthz") as answer:
                assert answer.status == 200
            async with http.get(f"{one.url}/readyz") as answer:
                assert answer.status == 503
                assert "registry" in (await answer.json(content_type=None))["detail"]
            one.cluster.start_registry()
            await until(lambda: ready(http, one), 20)

    with cluster() as made:
        assert made.registry is not None
        made.registry.kill()
        asyncio.run(run(gateway(made)))
