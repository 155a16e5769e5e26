"""Runs the gateway as a listening process: address, TLS, and an orderly end."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Callable

from aiohttp import web

from palm.core.peers.address import is_loopback
from palm.errors import BadRequest
from palm.gateway.app import Gateway
from palm.gateway.http_log import hide_request_text
from palm.gateway.remote import RemoteClient
from palm.gateway.rpc import RpcServer
from palm.gateway.tokens import Scope, Tokens

DRAIN_S = 30.0
"""How long running requests may take after the gateway was told to stop, as with `palm run`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Listening:
    """Where and how to listen. Checked when it is made: BadRequest says what is missing."""

    host: str
    port: int
    token_files: Mapping[Scope, str] = field(default_factory=dict)
    public_urls: Sequence[str] = ()
    tls_cert: str = ""
    tls_key: str = ""
    behind_proxy: bool = False
    """Whoever reaches this address is on this host, or a proxy that speaks TLS with all others."""
    grpc_port: int | None = None
    """None: without gRPC."""

    def __post_init__(self) -> None:
        if not is_loopback(self.host) and not self.token_files:
            raise BadRequest(
                f"--host {self.host or repr('')} lets others in: name a file with a token that they have to send "
                "(--token-file), or leave it at 127.0.0.1"
            )
        for url in self.public_urls:
            if not re.fullmatch(r"https?://[\w.\[\]:-]+(/.*)?", url):
                raise BadRequest(f"--public-url {url!r} is not a URL such as https://palm.example.com")
        if self.tls_key and not self.tls_cert:
            raise BadRequest("--tls-key is the key of a certificate: name that, too (--tls-cert)")
        if not (is_loopback(self.host) or self.tls_cert or self.behind_proxy):
            raise BadRequest(
                f"--host {self.host}: token and messages would travel unencrypted: name a certificate (--tls-cert), or "
                "say that only a proxy reaches this address, which speaks TLS with the others (--behind-proxy)"
            )

    def tls(self) -> ssl.SSLContext | None:
        if not self.tls_cert:
            return None
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(self.tls_cert, self.tls_key or None)
        except (OSError, ssl.SSLError) as error:
            raise BadRequest(f"{self.tls_cert} and its key cannot be used: {error}") from error
        return context


async def serve(
    client: RemoteClient, namespace: str, listening: Listening, stop: asyncio.Event, is_ready: Callable[[str], None]
) -> None:
    """Serve until `stop`. `is_ready` is called with the addresses. Raises BadRequest, and OSError if an address cannot
    be used."""
    tokens = Tokens(listening.token_files)
    hide_request_text()
    tls = listening.tls()
    gateway = Gateway(client, namespace, tokens, listening.public_urls)
    # A client that goes away cancels its handler, and by that its call or job.
    runner = web.AppRunner(gateway.app, handler_cancellation=True, access_log=None, shutdown_timeout=DRAIN_S)
    await runner.setup()
    rpc = None if listening.grpc_port is None else RpcServer(client, tokens)
    try:
        site = web.TCPSite(runner, listening.host, listening.port, ssl_context=tls)
        await site.start()
        host, port = runner.addresses[0][:2]
        name = f"[{host}]" if ":" in host else host
        url = f"{'https' if tls else 'http'}://{name}:{port}/"
        if rpc is not None:
            bound = await rpc.start(host, listening.grpc_port or 0, listening.tls_cert, listening.tls_key)
            url += f" and by gRPC at {name}:{bound}"
        is_ready(url)
        await stop.wait()
    finally:
        gateway.stop()
        await asyncio.gather(runner.cleanup(), *([] if rpc is None else [rpc.stop(DRAIN_S)]))
