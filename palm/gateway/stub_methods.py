"""Runs the methods of users' own gRPC services, such as `/shop.v1.AdService/GetAds`, as functions of PALM servers.

The gateway has no schema. Requests and results pass through as bytes, and the names follow from the method's path,
or from `--grpc-service`. `palm.gateway.rpc` handles the connection.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Any, NamedTuple

from palm.core.route import Stage
from palm.core.text.names import is_name
from palm.errors import BadRequest, FateUnknown, PalmError, WaitTimeout
from palm.gateway.drain import Drain
from palm.gateway.live_share import LiveShare
from palm.gateway.problems import log
from palm.gateway.remote import RemoteClient
from palm.messaging.jobs.async_results import AsyncResults
from palm.messaging.jobs.job import runner_of
from palm.messaging.jobs.runner import JobRunner
from palm.runtime.user_code.declarations.signatures import default_name
from palm.wire.gateway import SERVICE

AWS_HEALTH_CHECK = "/AWS.ALB/healthcheck"
"""The default probe of AWS's load balancer, which sends no token, and counts only UNIMPLEMENTED as healthy."""

_SERVICE_NAME = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*", re.ASCII)

_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
"""Matches the positions between the words of a name such as `GetHTTPStatus`."""

_MIN_TIMEOUT_S = 0.001
_MAX_TIMEOUT_S = 1e8
"""A client accepts only limits above 0 and below 1e9 s. A gRPC deadline may have passed, or be centuries away."""

_SEARCH_SHARE = 0.8
"""The part of a deadline for which a call waits for a missing server. The rest lets UNAVAILABLE reach the stub."""

_BYTES_OR_NONE: Any = bytes | None


class StubMethod(NamedTuple):
    """A method of a gRPC service, and the server that runs it."""

    service: str
    server: str
    function_names: tuple[str, ...]
    """The names that its function may have, in order of preference."""
    is_named: bool
    """Whether `--grpc-service` names the service, whose errors then have the codes that a gRPC server would give."""


class LiveStreamLost(PalmError):
    """Wraps the `FateUnknown` of a named service's live stream that has had a result, so its reader may resume it."""

    def __init__(self, error: FateUnknown) -> None:
        super().__init__(str(error))
        self.error = error


def parse_services(options: Sequence[str]) -> dict[str, str]:
    """Return the server of each service, from the values of `--grpc-service`. Raises BadRequest for an invalid one."""
    servers: dict[str, str] = {}
    for option in options:
        service, _, server = option.partition("=")
        if not _SERVICE_NAME.fullmatch(service) or not is_name(server):
            raise BadRequest(f"--grpc-service {option!r} is not SERVICE=SERVER, such as shop.v1.Payments=payments")
        if service == SERVICE:
            raise BadRequest(f"--grpc-service cannot name {SERVICE}, which the gateway always serves itself")
        if servers.setdefault(service, server) != server:
            raise BadRequest(f"--grpc-service names two servers for {service}: {servers[service]} and {server}")
    return servers


class StubRouter:
    """Finds the server of a gRPC method. If `servers` names no service, it follows from the service's own name."""

    def __init__(self, client: RemoteClient, servers: Mapping[str, str]) -> None:
        self._client = client
        self._servers = servers
        self._first_services: dict[str, str] = {}
        """The first service that reached each server."""
        self._has_warned: set[str] = set()

    def find_method(self, path: str) -> StubMethod | None:
        """Return the target of a gRPC method's path, or None if no function may serve it."""
        service, _, name = path.removeprefix("/").partition("/")
        server = self._servers.get(service) if self._servers else _default_server(service, path)
        if server is None or not is_name(name) or name.startswith("_"):  # those are PALM's built-in functions
            return None
        return StubMethod(service, server, (name, _snake_case(name), _camel_case(name)), bool(self._servers))

    def warn_of_second_package(self, method: StubMethod) -> None:
        """Warn once for each server that two packages reach, because one of them probably has other messages."""
        server = method.server
        # Only servers that exist are recorded, so callers cannot make the table grow.
        if method.is_named or server in self._has_warned or not self._client.known_instances(server):
            return
        first = self._first_services.setdefault(server, method.service)
        if first.rpartition(".")[0] != method.service.rpartition(".")[0]:
            self._has_warned.add(server)
            log.warning(
                "the gRPC services %.200r and %.200r both reach the server %r, which may misread the requests of one: "
                "name each service with --grpc-service SERVICE=SERVER",
                first,
                method.service,
                server,
            )


def _default_server(service: str, path: str) -> str | None:
    # Clients probe for gRPC's own services, such as health checks and reflection, and need their answer at once.
    if service == SERVICE or service.startswith("grpc.") or path == AWS_HEALTH_CHECK:
        return None
    server = default_name(service.rpartition(".")[2])
    return server if is_name(server) else None


async def run_method(
    client: RemoteClient,
    drain: Drain,
    method: StubMethod,
    payload: bytes,
    time_left_s: Callable[[], float | None],
    headers: dict[str, str] | None,
    affinity: str | None,
    share_of: Callable[[JobRunner], LiveShare],
) -> AsyncGenerator[bytes]:
    """Call the method's function, and yield the messages of its response. Call `find_server` first.

    `time_left_s` returns the time until the call's gRPC deadline, if any. `share_of` returns a stream's memory.
    """
    stage = _choose_function(client, method)
    declared, limit_s = client.declared_types(stage), _as_limit(time_left_s())
    options: dict[str, Any] = {"timeout": limit_s, "deadline": limit_s, "headers": headers, "affinity": affinity}
    has_results = has_live_results = False
    try:
        if declared.is_unary:
            with drain.interruptible():
                result = await client.call(str(stage), payload, returns=_BYTES_OR_NONE, **options)
            yield result or b""
            return
        async with aclosing(client.stream(str(stage), payload, **options)) as results:
            with share_of(runner_of(results.job)) as share:
                while (result := await _next_result(results, drain)) is not None:
                    has_results, has_live_results = True, share.is_open
                    yield result
                    share.on_sent(result)
                    del result  # an idle stream must not keep its last result
        if declared.is_optional and not has_results:  # such as a `void` method in Java
            yield b""
    except PalmError as error:
        # Before the first result, a retry policy would repeat the call, although its function may have run.
        if method.is_named and has_live_results and isinstance(error, FateUnknown):
            raise LiveStreamLost(error) from None
        client.forbid_retry(error, str(stage))
        raise


async def find_server(client: RemoteClient, server: str, time_left_s: float | None) -> None:
    """Wait until the client knows the server's instances, and so the names and types of its functions.

    Raises a PalmError if none registers in time.
    """
    if time_left_s is not None:
        time_left_s *= _SEARCH_SHARE
    try:
        await client.call(f"{server}._ping", b"", timeout=_as_limit(time_left_s))
    except WaitTimeout:
        if not client.known_instances(server):
            raise


async def _next_result(results: AsyncResults[bytes], drain: Drain) -> bytes | None:
    with drain.interruptible_job(runner_of(results.job)):
        return await anext(results, None)


def _choose_function(client: RemoteClient, method: StubMethod) -> Stage:
    instances = client.known_instances(method.server)
    for name in method.function_names:
        if any(name in instance.functions for instance in instances):
            return Stage(method.server, name)
    return Stage(method.server, method.function_names[0])  # its call fails with a list of the server's functions


def _as_limit(time_left_s: float | None) -> float | None:
    if time_left_s is None:
        return None
    return min(max(time_left_s, _MIN_TIMEOUT_S), _MAX_TIMEOUT_S)


def _snake_case(name: str) -> str:
    return _WORD_BOUNDARY.sub("_", name).lower()


def _camel_case(name: str) -> str:
    """Return the name that gRPC for Java gives to a method."""
    first, *others = name.split("_")
    return first[:1].lower() + first[1:] + "".join(word[:1].upper() + word[1:] for word in others)
