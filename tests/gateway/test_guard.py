"""Access control: on loopback anyone but a page of another origin, and on other addresses only clients with a token."""

from __future__ import annotations

import ssl
import subprocess
import sys
from itertools import product
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from aiohttp import ClientSession, HttpVersion10, TCPConnector
from grpc import StatusCode

from palm.errors import BadRequest
from palm.gateway.serve import ListenSettings
from palm.gateway.tokens import Scope, read_token
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import message, stub
from tests.support.aio import in_loop
from tests.support.cluster import cluster, palm
from tests.support.etcd import make_certificates

TOKEN = "correct-horse"
PROXY_HEADERS = ("Forwarded", "Via", "X-Real-IP", "X-Forwarded-For", "x-forwarded-proto", "X-Forwarded-Prefix")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"Host": "localhost:80"}, 200),
        ({"Host": "[::1]:80"}, 200),
        ({"Host": "rebound.example"}, 403),
        ({"Host": "127.0.0.1.example"}, 403),
        ({"Host": "[broken"}, 400),
        ({"Origin": "OWN"}, 200),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "https://other.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-origin"}, 200),
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example"}, 200),
        ({"Sec-Fetch-Site": "same-origin", "Host": "rebound.example"}, 403),
        ({"Sec-Fetch-Site": "cross-site", "Origin": "OWN"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "navigate"}, 403),
    ],
)
def test_cross_origin_requests_are_rejected(served: Served, headers: dict[str, str], status: int) -> None:
    """The gateway decides by the browser's Origin and Sec-Fetch-Site headers, and by the Host header."""

    @in_loop
    async def ask() -> None:
        request_headers = {name: served.url if value == "OWN" else value for name, value in headers.items()}
        async with ClientSession() as http:
            async with http.post(f"{served.url}/call/letters.echo", data=b"x", headers=request_headers) as response:
                assert response.status == status
                assert (await response.read() == b"x") == (status == 200)

    ask()


@in_loop
async def test_gateway_without_a_token_refuses_forwarded_requests(served: Served) -> None:
    """The refusal says to set a token, over HTTP, WebSocket and gRPC. A load balancer's probes still pass."""
    opened = gateway(served.cluster, "--grpc-port", "0")
    routes = [("POST", "/call/letters.echo"), ("POST", "/tasks/cancel?state=waiting")]
    routes += [("GET", path) for path in ("/", "/task?id=a", "/stream", "/metrics", "/nowhere")]
    async with ClientSession() as http, ClientSession(version=HttpVersion10) as old_http, stub(opened) as rpc:
        senders = [(http, {name: "192.0.2.1"}) for name in PROXY_HEADERS] + [(old_http, {})]
        for (session, headers), (method, path) in product([*senders, (http, {"Host": "palm.example"})], routes):
            async with session.request(method, opened.url + path, headers=headers) as response:
                assert response.status == 403 and "--token-file" in await response.text(), (headers, path)
        for session, headers in senders:
            async with session.get(f"{opened.url}/healthz", headers=headers) as response:
                assert response.status == 200
        for name in PROXY_HEADERS:
            metadata = [(name.lower(), "192.0.2.1")]
            for call in rpc.call(message(b"x", "letters.echo"), metadata=metadata), rpc.job([], metadata=metadata):
                assert await call.code() == StatusCode.PERMISSION_DENIED and "--token-file" in await call.details()
        assert (await rpc.call(message(b"x", "letters.echo"))).result == b"x"


def test_https_gateway_requires_its_token(tmp_path: Path) -> None:
    """Any Host is accepted with the right token. Probes do not need one."""
    certificates = make_certificates(tmp_path)
    file = tmp_path / "token"
    file.write_text(f"{TOKEN}\n")

    @in_loop
    async def ask(url: str) -> None:
        proxied = {"Authorization": f"Bearer {TOKEN}", "X-Forwarded-Host": "proxy.example:443, inner.example"}
        trust = ssl.create_default_context(cafile=certificates.ca)
        async with ClientSession(connector=TCPConnector(ssl=trust)) as http:
            for request_headers, status in (
                ({}, 401),
                ({"Authorization": "Bearer wrong"}, 401),
                ({"Authorization": f"Basic {TOKEN}"}, 401),
                ({"Authorization": f"Bearer {TOKEN}"}, 200),
                ({"Authorization": f"bearer {TOKEN}", "Host": "palm.example"}, 200),
                ({"Authorization": f"Bearer {TOKEN}", "Origin": "https://other.example"}, 403),
                (proxied | {"Origin": "https://proxy.example"}, 200),
                (proxied | {"Origin": "https://other.example"}, 403),
            ):
                async with http.get(f"{url}/instances", headers=request_headers) as response:
                    assert response.status == status, request_headers
                    assert ("WWW-Authenticate" in response.headers) == (status == 401)
            async with http.get(f"{url}/healthz") as response:
                assert response.status == 200

    with cluster() as made:
        tls = ("--tls-cert", certificates.cert, "--tls-key", certificates.key)
        one = gateway(made, "--token-file", str(file), *tls)
        assert urlsplit(one.url).scheme == "https"
        ask(one.url)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "192.0.2.1", "palm.example", "localhost.example"])
def test_public_address_requires_a_token_and_tls(host: str) -> None:
    """A host counts as public unless it is certainly a loopback address."""
    with pytest.raises(BadRequest, match="--token-file"):
        ListenSettings(host=host, port=0)
    with pytest.raises(BadRequest, match="--tls-cert"):
        ListenSettings(host=host, port=0, token_files={Scope.READ: "token"})
    ListenSettings(host=host, port=0, token_files={Scope.READ: "token"}, tls_cert="cert.pem")
    ListenSettings(host=host, port=0, token_files={Scope.READ: "token"}, behind_proxy=True)
    ListenSettings(host="127.0.0.1", port=0)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_token_file_may_have_any_common_encoding(encoding: str, tmp_path: Path) -> None:
    """A byte order mark and a Windows line ending are not part of the token."""
    file = tmp_path / "token"
    file.write_text("0123abcd\n", encoding=encoding, newline="\r\n")
    assert read_token(str(file)) == "0123abcd"


@pytest.mark.parametrize(
    ("options", "detail"),
    [
        (["--token-file", "nowhere"], "nowhere"),
        (["--token-file", "/dev/null"], "does not contain a token"),
        (["--public-url", "palm.example"], "is not a URL"),
        (["--public-url", "https://palm.example"], "requires a token"),
        (["--behind-proxy"], "requires a token"),
        (["--tls-key", "key.pem"], "--tls-cert"),
        (["--tls-cert", "/dev/null"], "cannot be used"),
    ],
)
def test_invalid_options_prevent_the_start(options: list[str], detail: str) -> None:
    """The gateway exits with one line that names the problem."""
    ended = palm("gateway", "--port", "0", *options)
    assert ended.returncode == 2
    assert ended.stderr.decode().count("\n") == 1 and detail in ended.stderr.decode()


def test_missing_aiohttp_names_the_extra_to_install() -> None:
    """The message is one line."""
    code = "import sys; sys.modules['aiohttp'] = None; from palm.cli.main import main; sys.exit(main(['gateway']))"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert ended.returncode == 2
    assert ended.stderr == "palm gateway: aiohttp is missing: run pip install '.[gateway]' in a clone\n"
