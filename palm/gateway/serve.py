"""Runs the gateway: checks its settings, listens for HTTP and gRPC, and shuts both listeners down gracefully."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from aiohttp import web

from palm.core.peers.address import is_loopback
from palm.errors import BadRequest
from palm.gateway.app import Gateway
from palm.gateway.body import CHUNK_BYTES
from palm.gateway.calls import CallSettings
from palm.gateway.certificate import Certificate
from palm.gateway.http_connection import HttpConnection
from palm.gateway.http_log import hide_request_text
from palm.gateway.memory import MemoryBudget
from palm.gateway.problems import log
from palm.gateway.remote import RemoteClient
from palm.gateway.rpc import RpcServer
from palm.gateway.tokens import Scope, Tokens

EXIT_S = 2.0
"""The part of the shutdown grace period that is reserved for sending errors, closing connections and exiting."""

CLOSE_S = 0.1
"""aiohttp's shutdown timeout. aiohttp waits up to twice this long for connections that are still busy after the grace
period.
"""

RELOAD_INTERVAL_S = 2.0
"""How often the files of the tokens and the certificate are read again."""

MAX_FIELD_BYTES = 32 * 1024
"""The limit on one HTTP header. It is generous, so that oversized baggage is dropped instead of failing its request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenSettings:
    """The gateway's address, TLS and token settings. Raises BadRequest if the settings are incomplete or unsafe."""

    host: str
    port: int
    token_files: Mapping[Scope, str] = field(default_factory=dict)
    public_urls: Sequence[str] = ()
    tls_cert: str = ""
    tls_key: str = ""
    behind_proxy: bool = False
    """True if the only clients that can reach the listening address are local processes and a TLS-terminating proxy."""
    grpc_port: int | None = None
    """The port for gRPC, or None to disable gRPC."""
    grpc_services: Mapping[str, str] = field(default_factory=dict)
    """The server of each gRPC service. If there are any, no other service of the user's is served."""

    def __post_init__(self) -> None:
        if not is_loopback(self.host) and not self.token_files:
            raise BadRequest(
                f"--host {self.host or repr('')} accepts connections from other machines, which requires a token: "
                "add --token-file, or listen on 127.0.0.1"
            )
        for url in self.public_urls:
            if not re.fullmatch(r"https?://([\w.-]+|\[[\da-fA-F:.]+\])(:\d+)?(/.*)?", url):
                raise BadRequest(f"--public-url {url!r} is not a URL such as https://palm.example.com")
        # Such a gateway would pass its health checks, and refuse every request of the proxy.
        if (self.public_urls or self.behind_proxy) and not self.token_files:
            option = "--public-url" if self.public_urls else "--behind-proxy"
            raise BadRequest(f"{option} is for a gateway behind a proxy, which requires a token: add --token-file")
        if self.grpc_services and self.grpc_port is None:
            raise BadRequest("--grpc-service requires --grpc-port")
        if self.tls_key and not self.tls_cert:
            raise BadRequest("--tls-key requires --tls-cert")
        if not (is_loopback(self.host) or self.tls_cert or self.behind_proxy):
            raise BadRequest(
                f"--host {self.host} would send tokens and messages unencrypted: add --tls-cert, or --behind-proxy "
                "if only a proxy that terminates TLS can reach this address"
            )


async def serve(
    client: RemoteClient,
    namespace: str,
    settings: ListenSettings,
    memory: MemoryBudget,
    call_settings: CallSettings,
    *,
    stop: asyncio.Event,
    drain_s: float,
    on_ready: Callable[[str], None],
) -> None:
    """Serve until `stop` is set, then give requests at most `drain_s` seconds to finish.

    Cancelling this coroutine shuts down without waiting for requests. `on_ready` is called with the gateway's addresses
    once it is listening.

    Raises:
        BadRequest: A token file, the certificate or the gRPC port cannot be used.
        OSError: The HTTP address cannot be used.
    """
    tokens = Tokens(settings.token_files)
    if tokens.are_required and "authorization" in client.forwarded:
        log.warning(
            "--forward-header authorization passes the gateway's own token to every function, and requests with a "
            "user's token get status 401: forward another header, such as X-User-Token"
        )
    tls = Certificate(settings.tls_cert, settings.tls_key) if settings.tls_cert else None
    hide_request_text()
    gateway = Gateway(client, namespace, tokens, memory, settings.public_urls, call_settings)
    runner = web.AppRunner(
        gateway.app,
        handler_cancellation=True,  # a client that disconnects cancels its call or job
        shutdown_timeout=CLOSE_S,
    )
    await runner.setup()
    assert runner.server is not None, "the runner is set up"
    gateway.bypass_router(runner.server)
    loop = asyncio.get_running_loop()
    connect = partial(
        HttpConnection,
        runner.server,
        loop=loop,
        auto_decompress=False,
        read_bufsize=CHUNK_BYTES,
        max_field_size=MAX_FIELD_BYTES,
        access_log=None,  # type: ignore[arg-type]  # None disables the log, although the annotation omits it
    )
    rpc = None if settings.grpc_port is None else RpcServer(client, tokens, memory, settings.grpc_services)
    followers = [asyncio.create_task(_follow(files.reload)) for files in (tokens, tls) if files is not None]
    try:
        context = None if tls is None else tls.context
        with closing(await loop.create_server(connect, settings.host, settings.port, ssl=context, backlog=128)) as site:
            host, port = site.sockets[0].getsockname()[:2]
            name = f"[{host}]" if ":" in host else host
            url = f"{'https' if tls else 'http'}://{name}:{port}/"
            if rpc is not None:
                bound = await rpc.start(host, settings.grpc_port or 0, tls)
                url += f" and by gRPC at {name}:{bound}"
            on_ready(url)
            await stop.wait()
        grace_s = max(drain_s - EXIT_S, drain_s / 2)
        await asyncio.gather(gateway.drain(runner.server, grace_s), *([] if rpc is None else [rpc.stop(grace_s)]))
    finally:
        for follower in followers:
            follower.cancel()
        await asyncio.gather(runner.cleanup(), *([] if rpc is None else [rpc.stop(0)]))


async def _follow(reload: Callable[[], None]) -> None:
    """Keep calling `reload`, and log each new reason why it fails."""
    problem = ""
    while True:
        await asyncio.sleep(RELOAD_INTERVAL_S)
        try:
            reload()
            problem = ""
        except BadRequest as error:
            if str(error) != problem:
                log.warning("%s; the previous one stays in use", error)
            problem = str(error)
