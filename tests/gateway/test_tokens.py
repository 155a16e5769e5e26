"""Each token allows only its own scope, over HTTP, WebSocket and gRPC, and no token reaches the log."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import grpc.aio
import pytest
from aiohttp import ClientSession, WSServerHandshakeError

from palm.errors import BadRequest
from palm.gateway.tokens import Scope, Tokens
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import message, stub
from tests.gateway.test_stream import connected
from tests.support.aio import in_loop
from tests.support.cluster import cluster

OPTIONS = {
    "all": "--token-file",
    "read": "--read-token-file",
    "call": "--call-token-file",
    "operator": "--operator-token-file",
}


def bearer(name: str) -> dict[str, str]:
    return {"authorization": f"Bearer s3cret-{name}"}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    folder = tmp_path_factory.mktemp("tokens")
    options = ["--grpc-port", "0", "--debug", "--public-url", "https://palm.example/"]
    for name, option in OPTIONS.items():
        (folder / name).write_text(f"s3cret-{name}\n")
        options += [option, str(folder / name)]
    with cluster() as made:
        made.serve()
        yield gateway(made, *options)


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("GET", "/hour", {"read", "operator"}),
        ("GET", "/task", {"read", "operator"}),
        ("GET", "/metrics", {"read", "operator"}),
        ("HEAD", "/hour", {"read", "operator"}),
        ("GET", "/events", {"read", "operator"}),
        ("GET", "/openapi.json", {"read", "operator", "call"}),
        ("POST", "/call/letters.echo", {"call"}),
        ("POST", "/job/letters.echo", {"call"}),
        ("POST", "/stream/letters.echo", {"call"}),
        ("POST", "/call/letters._ping", {"call"}),
        ("POST", "/call/letters._log_query", set()),
        ("POST", "/job/letters.echo,letters._store", set()),
        ("POST", "/instances/nobody/drain", {"operator"}),
        ("POST", "/jobs/nobody/1/cancel", {"operator"}),
        ("GET", "/dead-letters/999999", {"operator"}),
        ("DELETE", "/dead-letters/999999", {"operator"}),
        ("POST", "/dead-letters/999999/replay", {"operator"}),
    ],
)
@in_loop
async def test_route_accepts_only_tokens_with_its_scope(
    served: Served, method: str, path: str, allowed: set[str]
) -> None:
    """The token of --token-file is accepted everywhere; an unknown one gets 401, and one with another scope 403."""
    statuses = {}
    async with ClientSession() as http:
        for name in (*OPTIONS, "wrong"):
            async with http.request(method, served.url + path, headers=bearer(name)) as response:
                statuses[name] = response.status
    assert statuses.pop("wrong") == 401
    assert {name for name, status in statuses.items() if status != 403} == allowed | {"all"}
    assert 401 not in statuses.values()


@in_loop
async def test_websocket_requires_the_call_scope(served: Served) -> None:
    """A call token can run functions over a WebSocket, except built-in functions."""
    with pytest.raises(WSServerHandshakeError) as rejected:
        async with connected(served, **bearer("operator")):
            pass
    assert rejected.value.status == 403
    async with connected(served, **bearer("call")) as client:
        assert await client.job([b"x"], "letters.echo") == [(0, b"x")]
        [(_, error)] = await client.job([b""], "letters._log_query")
        assert error.name == "Forbidden" and "--token-file" in error.text


@in_loop
async def test_grpc_requires_the_call_scope(served: Served) -> None:
    """Other tokens, and calls of built-in functions, get PERMISSION_DENIED."""
    async with stub(served) as client:
        assert (await client.call(message(b"x", "letters.echo"), metadata=[*bearer("call").items()])).result == b"x"
        for name, route in (("read", "letters.echo"), ("operator", "letters.echo"), ("call", "letters._log_query")):
            request, metadata = message(b"", route), [*bearer(name).items()]
            # The token is refused before a message is read, and gRPC reports a write after that as INTERNAL.
            requests = [request] if name == "call" else []
            for call in (client.call(request, metadata=metadata), client.job(requests, metadata=metadata)):
                assert await call.code() == grpc.StatusCode.PERMISSION_DENIED


@in_loop
async def test_public_url_is_accepted_as_an_origin(served: Served) -> None:
    """That is the remedy when a proxy replaces Host and the browser does not send Sec-Fetch-Site."""
    async with ClientSession() as http:
        for origin, status in (("https://palm.example", 200), ("https://palm.example:8443", 403)):
            headers = bearer("call") | {"Origin": origin}
            async with http.post(f"{served.url}/call/letters.echo", headers=headers) as response:
                assert response.status == status


def test_malformed_requests_do_not_put_a_token_in_the_log(served: Served) -> None:
    """The log reports them, also with --debug, but does not quote them."""
    start = b"GET /hour HTTP/1.1\r\nHost: localhost\r\n"
    valid = b"Host: localhost\r\nAuthorization: Bearer s3cret-all\r\n"
    requests = [
        b"GET /stream HTTP/1.1\r\n" + valid + b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        b"Sec-WebSocket-Protocol: s3cret-all\r\n\r\n",
        b"Authorization: Bearer s3cret-all\r\n\r\n",
        b"GET /hour?token=s3cret-all x HTTP/1.1\r\n\r\n",
        start + b"Authorization: Bearer s3cret-all\r\r\n\r\n",
        start + b"Authorization: Bearer s3cret-other\0\r\n\r\n",
        start + b"Authorization Bearer s3cret-all\r\n\r\n",
        start + b"Authorization: Bearer " + b"s3cret-" * 5000 + b"\r\n\r\n",
    ]
    for request in requests:
        with socket.create_connection(("127.0.0.1", urlsplit(served.url).port), timeout=30) as connection:
            connection.sendall(request)
            assert connection.recv(100).startswith(b"HTTP/1.")
    log = served.gateway.wait_for("malformed HTTP request (LineTooLong)")
    assert "s3cret" not in log


def test_two_scopes_cannot_share_a_token(tmp_path: Path) -> None:
    """Otherwise a token that was handed out as read-only would silently allow everything."""
    (tmp_path / "token").write_text("s3cret")
    with pytest.raises(BadRequest, match="--read-token-file .* repeats the token") as rejected:
        Tokens({Scope.ALL: str(tmp_path / "token"), Scope.READ: str(tmp_path / "token")})
    assert "s3cret" not in str(rejected.value)
