"""The gateway's gRPC service: jobs and calls for every language that has gRPC. protos/gateway.proto says what is said.

gRPC reads a client no faster than its messages are taken, and so does a job: neither end holds more than a window.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from http import HTTPStatus
from pathlib import Path
from typing import Any, NoReturn

import grpc
import grpc.aio

from palm.client.jobs import runner_of
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest, MessageFailed, PalmError
from palm.gateway.job import Numbered
from palm.gateway.problems import log, status_of
from palm.gateway.remote import RemoteClient
from palm.gateway.tokens import Scope, Tokens, require_route, require_scope
from palm.net.system.forks import no_grpc_in_children
from palm.wire import gateway as wire

Context = grpc.aio.ServicerContext[Any, Any]

CODE = {
    HTTPStatus.BAD_REQUEST: grpc.StatusCode.INVALID_ARGUMENT,
    HTTPStatus.FORBIDDEN: grpc.StatusCode.PERMISSION_DENIED,
    HTTPStatus.NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: grpc.StatusCode.RESOURCE_EXHAUSTED,
    HTTPStatus.UNPROCESSABLE_ENTITY: grpc.StatusCode.INVALID_ARGUMENT,
    HTTPStatus.INTERNAL_SERVER_ERROR: grpc.StatusCode.UNKNOWN,  # as of a method that raised
    HTTPStatus.BAD_GATEWAY: grpc.StatusCode.INTERNAL,
    HTTPStatus.SERVICE_UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,  # which clients try again by themselves
    HTTPStatus.GATEWAY_TIMEOUT: grpc.StatusCode.DEADLINE_EXCEEDED,
}

MAX_MESSAGE_BYTES = MAX_PAYLOAD_BYTES + (1 << 16)
"""Of one message: the largest payload, and what stands beside it."""


class RpcServer:
    def __init__(self, client: RemoteClient, tokens: Tokens) -> None:
        self._client = client
        self._tokens = tokens
        with no_grpc_in_children():
            self._server = grpc.aio.server(
                options=[
                    ("grpc.so_reuseport", 0),  # else two gateways on one port both start
                    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
                    ("grpc.max_send_message_length", -1),
                ]
            )
        methods = {
            "Call": grpc.unary_unary_rpc_method_handler(self._call),
            "Job": grpc.stream_stream_rpc_method_handler(self._job),
        }
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(wire.SERVICE, methods),))

    async def start(self, host: str, port: int, cert: str, key: str) -> int:
        """The port. Raises BadRequest where it cannot be had."""
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        try:
            if cert:
                chain = Path(cert).read_bytes()
                pair = Path(key).read_bytes() if key else chain, chain
                bound = self._server.add_secure_port(address, grpc.ssl_server_credentials([pair]))
            else:
                bound = self._server.add_insecure_port(address)
        except RuntimeError as error:
            raise BadRequest(f"gRPC cannot listen at {address}: name a --grpc-port that is free") from error
        await self._server.start()
        return bound

    async def stop(self, within_s: float) -> None:
        """Once what runs has ended, or after that time."""
        await self._server.stop(within_s)

    async def _call(self, data: bytes, context: Context) -> bytes:
        try:
            scopes = self._authorize(context)
            begin, payload = wire.asked(data)
            if begin is None or payload is None:
                raise BadRequest("a call has `begin` and a payload")
            require_route(scopes, begin.route)
            return wire.result(0, await self._client.answer(begin, payload))
        except PalmError as error:
            await _abort(context, error)

    async def _job(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        try:
            scopes = self._authorize(context)
            begin, first = wire.asked(await anext(requests, b""))
            if begin is None:
                raise BadRequest("the first message of a job has `begin`")
            require_route(scopes, begin.route)

            async def payloads() -> AsyncIterator[bytes]:
                if first is not None:
                    yield first
                async for data in requests:
                    again, payload = wire.asked(data)
                    if again is not None or payload is None:
                        raise BadRequest("all messages of a job but the first have a payload, and no `begin`")
                    yield payload

            job: Any = self._client.job(
                payloads(),
                begin.route,
                ordered=begin.ordered,
                errors="yield",
                deadline=begin.deadline_s,
                at_most_once=begin.at_most_once,
                trace=begin.trace,
                session=begin.session,
            )
            runner_of(job).values = Numbered(bytes)
            async with aclosing(self._client.submit(job, timeout=begin.timeout_s)) as results:
                async for result in results:
                    if not isinstance(result, PalmError):
                        yield wire.result(*result)
                    elif isinstance(result, MessageFailed) and result.sequence is not None:
                        yield wire.result(result.sequence, result)
                    else:
                        raise result
        except PalmError as error:
            await _abort(context, error)

    def _authorize(self, context: Context) -> Scope:
        scopes = self._tokens.scopes_of(str(dict(context.invocation_metadata() or ()).get("authorization", "")))
        if not scopes:
            raise _Unauthenticated("the token is missing or wrong: send the metadata authorization: Bearer TOKEN")
        require_scope(scopes, Scope.CALL, "calling functions")
        return scopes


class _Unauthenticated(PalmError):
    pass


async def _abort(context: Context, error: PalmError) -> NoReturn:
    if isinstance(error, _Unauthenticated):
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, str(error))
    log.debug("a gRPC client's job or call failed: %s", error)
    code = CODE[HTTPStatus(status_of(error))]
    await context.abort(code, str(error), (("palm-error-bin", wire.error_said(error)),))
