"""Request bodies (encodings, charsets, truncation, early rejection, spooling) and the choice of a response format."""

from __future__ import annotations

import gzip
import json
import random
import zlib
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from aiohttp import ClientSession

from palm.gateway.upload import SPOOL_BYTES
from tests.gateway.conftest import BEARER, Served, gateway_with_token
from tests.gateway.raw_http import CHUNKED, RawPost
from tests.gateway.test_http import ORDERED, TEXT
from tests.gateway.test_stream import FERRY
from tests.support.aio import in_loop

LINES = b"".join(b"%0999d\n" % random.Random(seed).randrange(10**40) for seed in range(300))
GZIPPED = gzip.compress(LINES)
PROXIED = "X-Forwarded-For: 192.0.2.1"
AUTHORIZED = f"Authorization: {BEARER['Authorization']}"


@pytest.fixture(scope="module")
def behind_proxy(served: Served, tmp_path_factory: pytest.TempPathFactory) -> Served:
    return gateway_with_token(served.cluster, tmp_path_factory.mktemp("token"))


async def post(served: Served, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
    params = ORDERED if path.startswith("/job/") else {}
    async with ClientSession() as http:
        async with http.post(served.url + path, data=body, headers=headers, params=params) as response:
            return response.status, await response.read()


@pytest.mark.parametrize(
    ("encoding", "compress"),
    [
        ("gzip", gzip.compress),
        ("X-GZIP", lambda data: gzip.compress(data[:65536]) + gzip.compress(data[65536:])),
        ("deflate", zlib.compress),
        ("deflate", lambda data: zlib.compress(data, wbits=-15)),
        ("identity", bytes),
    ],
    ids=["gzip", "concatenated", "zlib", "raw-deflate", "identity"],
)
@in_loop
async def test_compressed_body_is_decompressed(
    served: Served, encoding: str, compress: Callable[[bytes], bytes]
) -> None:
    """Functions get the original bytes, in calls and in jobs."""
    for path in ("/call/letters.echo", "/job/letters.echo"):
        assert await post(served, path, compress(LINES), TEXT | {"Content-Encoding": encoding}) == (200, LINES)


@pytest.mark.parametrize(
    ("headers", "body", "status", "detail"),
    [
        ({"Content-Encoding": "gzip"}, GZIPPED[: len(GZIPPED) // 2], 400, "truncated"),
        ({"Content-Encoding": "gzip"}, GZIPPED[:-1], 400, "truncated"),
        ({"Content-Encoding": "gzip"}, GZIPPED + GZIPPED[:20], 400, "truncated"),
        ({"Content-Encoding": "gzip"}, GZIPPED[:-8] + bytes(8), 400, "not valid gzip"),
        ({"Content-Encoding": "gzip"}, LINES, 400, "not valid gzip"),
        ({"Content-Encoding": "deflate"}, zlib.compress(LINES)[:-9], 400, "truncated"),
        ({"Content-Encoding": "lzma"}, b"x", 415, "'lzma' is not supported"),
        ({"Content-Encoding": "gzip, gzip"}, gzip.compress(GZIPPED), 415, "not supported"),
        ({"Content-Type": "text/plain; charset=klingon"}, b"x", 415, "'klingon' is not supported"),
        ({"Content-Type": "text/plain; charset=zlib"}, b"x", 415, "'zlib' is not supported"),
        ({"Content-Type": "text/plain; charset=utf-16le"}, b"x\0y", 400, "not valid utf-16le"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@in_loop
async def test_undecodable_body_is_rejected_before_anything_runs(
    served: Served, headers: dict[str, str], body: bytes, status: int, detail: str
) -> None:
    """The response has an error status, which shows that no result came before the error."""
    for route in ("call", "job", "stream"):
        got, problem = await post(served, f"/{route}/letters.echo", body, headers)
        assert got == status and detail in json.loads(problem)["detail"]


def test_torn_line_of_a_streamed_gzip_body_is_not_run(served: Served) -> None:
    """The complete lines before it have run by then, and the job ends with an error line."""
    with RawPost(served.url, "/job/letters.echo?ordered", CHUNKED, "Content-Encoding: gzip") as job:
        job.send_chunk(GZIPPED[: len(GZIPPED) // 2])
        job.send_chunk(b"")
        *results, last = map(json.loads, job.response.read().splitlines())
    assert results and [one["text"].encode() for one in results] == LINES.splitlines()[: len(results)]
    assert "truncated" in last["error"]["detail"]


@in_loop
async def test_torn_line_of_an_interrupted_upload_is_not_run(served: Served) -> None:
    """The client disconnects in the middle of a line, or after a malformed chunk."""
    served.cluster.serve(script=f"{FERRY}:Notes")
    with RawPost(served.url, "/job/notes.add", CHUNKED) as job:
        job.send_chunk(b"one\ntorn")
        assert job.read_json_line()["text"] == "one"
    with RawPost(served.url, "/job/notes.add", CHUNKED) as job:
        job.send_chunk(b"two\ntorn")
        assert job.read_json_line()["text"] == "one two"
        job.socket.sendall(b"not a size\r\n")
    assert await post(served, "/call/notes.add", b"three", {}) == (200, b"one two three")


@pytest.mark.parametrize(
    ("content_type", "body", "expected"),
    [
        ("text/plain; charset=ISO-8859-1", "año".encode("latin-1"), "año".encode()),
        ('text/csv; charset="windows-1252"', "5 €".encode("cp1252"), "5 €".encode()),
        ("text/plain; charset=utf-16be", "港\n上".encode("utf-16be"), "港\n上".encode()),
        ("text/plain; charset=UTF-8", b"\xff", b"\xff"),
        ("application/octet-stream; charset=latin-1", b"\xf1", b"\xf1"),
    ],
)
@in_loop
async def test_text_in_a_declared_charset_reaches_functions_as_utf8(
    served: Served, content_type: str, body: bytes, expected: bytes
) -> None:
    """Other bodies pass unchanged."""
    headers = TEXT | {"Content-Type": content_type}
    assert await post(served, "/call/letters.echo", body, headers) == (200, expected)
    assert await post(served, "/job/letters.echo", body, headers) == (200, expected + b"\n")


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        ("*/*", "application/x-ndjson"),
        ("text/html", "application/x-ndjson"),
        ("application/json, text/plain, */*", "application/x-ndjson"),
        ("application/x-ndjson, text/plain;q=0", "application/x-ndjson"),
        ("text/plain; q=0.5, */*", "application/x-ndjson"),
        ("text/*, text/plain;Q=0.000", "application/x-ndjson"),
        ('text/html;title="a, text/plain"', "application/x-ndjson"),
        ("text/plain, */*", "text/plain; charset=utf-8"),
        ("text/plain, application/json", "text/plain; charset=utf-8"),
        ("application/json;q=0.4, TEXT/*;charset=utf-8;q=0.5", "text/plain; charset=utf-8"),
        ("*/*, application/x-ndjson;q=0", "text/plain; charset=utf-8"),
        ("*/*;q=0", "application/problem+json"),
    ],
)
@in_loop
async def test_accept_weights_choose_the_response_format(served: Served, accept: str, expected: str) -> None:
    """Plain text is sent only to clients that prefer it."""
    async with ClientSession() as http:
        async with http.post(f"{served.url}/job/letters.echo", data=b"x", headers={"Accept": accept}) as response:
            assert response.headers["Content-Type"] == expected
            assert response.status == (406 if "problem" in expected else 200)


@pytest.mark.parametrize(
    ("path", "headers", "status"),
    [
        ("/call/letters.echo", [f"Content-Length: {40 << 20}"], 413),
        ("/stream/letters.echo", [f"Content-Length: {40 << 20}"], 413),
        ("/job/letters.echo", [f"Content-Length: {SPOOL_BYTES + 1}", PROXIED], 413),
        ("/call/letters.echo", ["Transfer-Encoding: gzip, chunked"], 501),
    ],
)
def test_request_is_rejected_by_its_headers_alone(
    behind_proxy: Served, path: str, headers: list[str], status: int
) -> None:
    """A client that waits for `100 Continue` is not invited to send the body."""
    with RawPost(behind_proxy.url, path, "Expect: 100-continue", AUTHORIZED, *headers) as request:
        assert request.socket.recv(12) == b"HTTP/1.1 %d" % status


@pytest.mark.parametrize("route", ["call", "job"])
def test_accepted_request_gets_100_continue(served: Served, route: str) -> None:
    """The response follows once the body has been sent."""
    with RawPost(served.url, f"/{route}/letters.shout", "Expect: 100-continue", "Content-Length: 1") as request:
        assert request.socket.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        request.socket.sendall(b"x")
        assert b"X" in request.response.read()


@in_loop
async def test_compressed_body_is_limited_by_its_decompressed_size(served: Served) -> None:
    """64 KB that expand to 64 MiB are too large for a call, and for one line of a job."""
    body = gzip.compress(bytes(1 << 20)) * 64
    for route in ("call", "job"):
        assert (await post(served, f"/{route}/letters.echo", body, {"Content-Encoding": "gzip"}))[0] == 413


@pytest.mark.long
def test_client_may_send_a_whole_job_before_it_reads(served: Served) -> None:
    """Python's `requests` does that. The results exceed the job's window and the buffers of the connection."""
    body = (b"x" * 99_999 + b"\n") * 600
    with RawPost(served.url, "/job/letters.echo", f"Content-Length: {len(body)}", "Accept: text/plain") as job:
        job.socket.sendall(body)
        assert len(job.response.read()) == len(body)


@pytest.mark.parametrize(("query", "headers"), [("", []), ("?duplex=true", [PROXIED])])
def test_client_may_wait_for_results_before_it_sends_the_rest(
    behind_proxy: Served, query: str, headers: list[str]
) -> None:
    """Spooling ends when the upload pauses. Behind a proxy, the client has to ask for that."""
    with RawPost(behind_proxy.url, f"/job/letters.shout{query}", "Content-Length: 8", AUTHORIZED, *headers) as job:
        job.socket.sendall(b"one\ntw")
        assert job.read_json_line()["text"] == "ONE"
        job.socket.sendall(b"o\n")
        assert job.read_json_line()["text"] == "TWO"


@in_loop
async def test_job_without_spool_space_streams_directly_or_names_the_cause(served: Served, tmp_path: Path) -> None:
    """A limit on the file size stands in for a full disk. Only a proxied job depends on the spool."""
    limited = gateway_with_token(served.cluster, tmp_path)
    psutil.Process(limited.gateway.pid).rlimit(psutil.RLIMIT_FSIZE, (100_000, 100_000))
    assert await post(limited, "/job/letters.echo", LINES * 4, TEXT | BEARER) == (200, LINES * 4)
    status, problem = await post(limited, "/job/letters.echo", LINES * 4, BEARER | {"Via": "1.1 proxy"})
    assert status == 503 and "TMPDIR" in json.loads(problem)["detail"]
