"""Behind a real nginx, jobs finish, results stream, and a failure never looks like success."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from aiohttp import ClientPayloadError, ClientSession, ClientTimeout, TCPConnector

from palm import AsyncClient
from tests.gateway.conftest import BEARER, Served, gateway_with_token
from tests.gateway.nginx import free_port, nginx, plain_server, shipped_server
from tests.gateway.test_http import CHAT, TEXT
from tests.gateway.test_stream import WebSocketClient
from tests.support.aio import in_loop
from tests.support.cluster import wait_until
from tests.support.etcd import make_certificates
from tests.support.tools import require

DIRECTIVES = {
    "default": "",
    "http11": "proxy_http_version 1.1;",
    "unbuffered": "proxy_http_version 1.1; proxy_request_buffering off; proxy_set_header Host $host;",
}
every_proxy = pytest.mark.parametrize("kind", [*DIRECTIVES, "shipped"])


class Proxies(NamedTuple):
    urls: dict[str, str]
    ca: str
    access_log: Path

    def session(self) -> ClientSession:
        connector = TCPConnector(ssl=ssl.create_default_context(cafile=self.ca))
        return ClientSession(connector=connector, timeout=ClientTimeout(total=60), headers=BEARER)

    def curl(self, kind: str, path: str, body: bytes, *options: str) -> subprocess.CompletedProcess[bytes]:
        command = [require("curl"), "-sf", "--noproxy", "*", "-m", "60", "--cacert", self.ca, *options]
        if "-u" not in options:
            command += ["-H", f"Authorization: {BEARER['Authorization']}"]
        return subprocess.run([*command, self.urls[kind] + path], input=body, capture_output=True)


@pytest.fixture(scope="module")
def proxies(served: Served, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxies]:
    """One nginx with a port for each configuration. The shipped one also lists a gateway that is down."""
    folder = tmp_path_factory.mktemp("nginx")
    served.cluster.serve("--functions", "answer", script=CHAT)
    certificates, url = make_certificates(folder), gateway_with_token(served.cluster, folder).url
    ports = {kind: free_port() for kind in (*DIRECTIVES, "shipped")}
    servers = [plain_server(ports[kind], url, directives) for kind, directives in DIRECTIVES.items()]
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        gateways = [f"http://127.0.0.1:{down.getsockname()[1]}", url]
        servers.append(shipped_server(ports["shipped"], gateways, certificates.cert, certificates.key, folder / "log"))
        urls = {kind: f"{'https' if kind == 'shipped' else 'http'}://127.0.0.1:{port}" for kind, port in ports.items()}
        with nginx(folder, *servers):
            yield Proxies(urls, certificates.ca, folder / "log")


@every_proxy
def test_plain_text_job_fails_visibly_and_succeeds_cleanly(proxies: Proxies, kind: str) -> None:
    """curl exits with an error if a message fails after the first result, and only then."""
    options = ("-H", "Accept: text/plain", "--data-binary", "@-")
    succeeded = proxies.curl(kind, "/job/letters.odd?ordered=true", b"2\n4\n6\n", *options)
    assert (succeeded.returncode, succeeded.stdout) == (0, b"2\n4\n6\n")
    failed = proxies.curl(kind, "/job/letters.odd?ordered=true", b"2\n4\n5\n6\n", *options)
    assert failed.returncode in (18, 22, 52)  # truncated, 502, or closed before the headers


@every_proxy
def test_job_of_15_megabytes_finishes(proxies: Proxies, kind: str) -> None:
    """nginx stops forwarding a body when the response starts, so the gateway must read all of it first."""
    body = b"".join(b"%099999d\n" % number for number in range(150))
    options = ("-H", "Accept: text/plain", "-X", "POST", "-T", "-")
    done = proxies.curl(kind, "/job/letters.echo?ordered=true", body, *options)
    assert (done.returncode, len(done.stdout), done.stdout == body) == (0, len(body), True)


@every_proxy
@in_loop
async def test_streamed_results_arrive_while_the_function_runs(served: Served, proxies: Proxies, kind: str) -> None:
    """The function yields its next result only after the client has acknowledged the previous one."""
    async with proxies.session() as http, AsyncClient(served.cluster.endpoint) as client:
        texts = []
        async with http.post(f"{proxies.urls[kind]}/stream/chat.answer", data=kind) as response:
            async for line in response.content:
                texts.append(json.loads(line)["text"])
                await client.store("chat").put(texts[-1], b"heard")
        assert texts == [f"{kind} {number}" for number in range(3)]


@every_proxy
@in_loop
async def test_only_pages_of_the_proxys_origin_can_post(proxies: Proxies, kind: str) -> None:
    """The headers are those that a browser sends; nginx replaces Host unless it is told not to."""
    url = proxies.urls[kind]
    async with proxies.session() as http:
        for origin, site, status in ((url, "same-origin", 200), ("https://other.example", "cross-site", 403)):
            headers = {"Origin": origin, "Sec-Fetch-Site": site}
            async with http.post(f"{url}/call/letters.echo", data=b"x", headers=headers) as response:
                assert response.status == status


@in_loop
async def test_shipped_configuration_carries_websockets_and_events(proxies: Proxies) -> None:
    """A browser's WebSocket handshake has Origin, but not always Sec-Fetch-Site."""
    url = proxies.urls["shipped"]
    async with proxies.session() as http:
        async with http.ws_connect(f"{url}/stream", origin=url) as websocket:
            assert await WebSocketClient(websocket).job([b"x"], "letters.shout") == [(0, b"X")]
        async with http.get(f"{url}/events") as response:
            assert (await response.content.readline()).startswith(b"data: ")


def test_gateway_without_a_token_refuses_even_a_bare_proxy_pass(served: Served, tmp_path: Path) -> None:
    """With its default settings, nginx adds no header, and sends the gateway's own address as Host."""
    port = free_port()
    with nginx(tmp_path, plain_server(port, served.url)):
        response = httpx.post(f"http://127.0.0.1:{port}/call/letters.echo", content="x", trust_env=False)
    assert response.status_code == 403 and "--token-file" in response.json()["detail"]


def test_shipped_configuration_does_not_log_a_misplaced_token(proxies: Proxies) -> None:
    """Neither as a query parameter nor as a user name."""
    assert proxies.curl("shipped", "/readyz?token=s3cret", b"", "-u", "s3cret:").returncode == 0
    wait_until(lambda: "/readyz" in proxies.access_log.read_text(), 30, proxies.access_log.read_text)
    assert "s3cret" not in proxies.access_log.read_text()


@in_loop
async def test_killed_gateway_does_not_look_like_the_end_of_a_job(served: Served, tmp_path: Path) -> None:
    """By default nginx uses HTTP/1.0, in which a connection that just closes ends a response regularly."""
    victim, port = gateway_with_token(served.cluster, tmp_path), free_port()
    with nginx(tmp_path, plain_server(port, victim.url)):
        async with ClientSession(headers=BEARER) as http:
            async with http.post(f"http://127.0.0.1:{port}/job/letters.doze", data=b"0\n300", headers=TEXT) as response:
                assert await response.content.readline() == b"0\n"
                victim.gateway.kill()
                with pytest.raises(ClientPayloadError):
                    await response.read()
