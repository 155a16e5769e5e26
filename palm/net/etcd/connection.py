"""A connection to one etcd member over a gRPC channel. Turns gRPC's exceptions into `Failure` values."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from palm.core.text.encodings import decoded
from palm.errors import BadRequest, RegistryRefused, RegistryUnavailable
from palm.net.etcd.grpc_errors import classify_status
from palm.net.etcd.grpc_library import grpc
from palm.net.etcd.settings import EtcdSettings
from palm.net.system.forks import no_grpc_in_children
from palm.ports.transport import DIALED_PORTS
from palm.runtime.etcd.failures import CONNECTION_LOST, TIMED_OUT, Failure, Fate
from palm.wire import etcd as wire

DEADLINE_MARGIN_S = 0.25
"""The number of seconds between an etcd request's gRPC deadline and a second, later timeout that PALM enforces itself.
The extra timeout is needed because a gRPC call hangs forever if its channel closes while the call is writing.
"""
GRACE_ITERATIONS = 16
"""How many extra event loop iterations an etcd request is given to complete after its timeout. Renewing a lease on a
new gRPC stream takes 12 iterations.
"""

_STREAM_ENDED = Failure(Fate.MAYBE_APPLIED, RegistryUnavailable, "etcd ended the stream")
_CLOSED_BEFORE_SENDING = Failure(Fate.UNSENT, RegistryUnavailable, CONNECTION_LOST.text)

_CHANNEL_OPTIONS = (
    # Without this option, a new channel may reuse the dead TCP connection of the channel that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
    # etcd closes connections that ping more often than every 5 s. keepalive_timeout_ms alone has no effect.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 4_000),
    ("grpc.http2.ping_timeout_ms", 4_000),
    # With the defaults, a client stays disconnected for seconds after etcd is back.
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", 2_000),  # despite its name, the timeout of one connection attempt
    ("grpc.max_reconnect_backoff_ms", 500),
    # gRPC estimates the bandwidth with a ping after each response, and every ping wakes its threads dozens of times.
    # Use a fixed flow control window instead.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * 2**20),
    # Endpoints are reached directly, not through the user's web proxy.
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
)


class Dialer:
    """Creates gRPC connections to etcd members. Raises `BadRequest` if a certificate file cannot be read."""

    def __init__(self, settings: EtcdSettings) -> None:
        self._settings = settings
        self._credentials = _read_credentials(settings) if settings.secure else None
        self._pid = os.getpid()
        self._is_closed = False
        self._kept_channel: object = None
        """The latest channel, even if it is closed. When any thread frees the process's last channel, gRPC closes a
        socket that this event loop may be about to read. During an outage, there is no other between two attempts.
        """

    def dial(self, endpoint: str) -> GrpcConnection:
        _check_not_forked(self._pid)
        options = [*_CHANNEL_OPTIONS, ("grpc.max_receive_message_length", self._settings.receive_bytes_max)]
        if self._credentials is not None:
            # Pick up renewed certificates. A file may be missing for a moment while it is replaced.
            with suppress(BadRequest):
                self._credentials = _read_credentials(self._settings)
        with no_grpc_in_children():
            if self._credentials is None:
                channel = grpc.aio.insecure_channel(endpoint, options=options)
            else:
                channel = grpc.aio.secure_channel(endpoint, self._credentials, options=options)
        if not self._is_closed:
            self._kept_channel = channel
        return GrpcConnection(channel, endpoint)

    def close(self) -> None:
        """Let gRPC shut down, so that a later fork does not inherit it in a running state."""
        self._is_closed = True
        self._kept_channel = None


class GrpcConnection:
    """A gRPC connection to one etcd member, for use on a single event loop. Implements
    `palm.runtime.etcd.connection.Connection`.
    """

    def __init__(self, channel: Any, endpoint: str) -> None:  # grpc's channels and calls are untyped
        DIALED_PORTS[id(self)] = endpoint.rpartition(":")[2]
        self._channel = channel
        self._pid = os.getpid()
        self._is_closed = False
        self._watches: set[GrpcWatchStream] = set()
        self._idle_renewal: tuple[str, Any] | None = None
        """The auth token and gRPC stream of the last lease renewal. The stream is kept open for the next renewal."""

    @property
    def is_connected(self) -> bool:
        _check_not_forked(self._pid)
        return not self._is_closed and self._channel.get_state() is grpc.ChannelConnectivity.READY

    async def call(
        self,
        method: wire.Method[wire.Q, wire.A],
        request: wire.Q,
        token: str,
        timeout_ns: int,
        *,
        require_leader: bool = True,
    ) -> wire.A | Failure:
        _check_not_forked(self._pid)
        timeout_s, cancellations = timeout_ns / 1e9, _cancellations()
        try:
            if method.streaming:
                async with _timeout_with_grace(timeout_s):
                    return await self._renew(method, request, token)
            async with _timeout_with_grace(timeout_s + DEADLINE_MARGIN_S):
                send = self._channel.unary_unary(method.path, method.serialize, method.response.FromString)
                response: wire.A = await send(request, timeout=timeout_s, metadata=_metadata(token, require_leader))
                return response
        except TimeoutError:
            return TIMED_OUT
        except grpc.aio.AioRpcError as error:
            return classify_status(error.code(), error.details(), error)
        except grpc.aio.UsageError:
            return _CLOSED_BEFORE_SENDING
        except asyncio.CancelledError:
            # Closing a channel raises CancelledError in every call on it, so re-raise only if this task was cancelled
            # during the call. Comparing cancellation counts also lets a task that was cancelled earlier use etcd to
            # clean up.
            if _cancellations() > cancellations:
                raise
            return CONNECTION_LOST

    def watch(self, request: wire.WatchCreateRequest, token: str) -> GrpcWatchStream:
        _check_not_forked(self._pid)
        return GrpcWatchStream(self._open_stream(wire.WATCH, token), request, self._watches)

    async def aclose(self) -> None:
        self._is_closed = True
        for watch in list(self._watches):
            watch.close()
        idle, self._idle_renewal = self._idle_renewal, None
        if idle is not None:
            idle[1].cancel()
        DIALED_PORTS.pop(id(self), None)
        await self._channel.close()

    async def _renew(self, method: wire.Method[wire.Q, wire.A], request: wire.Q, token: str) -> wire.A | Failure:
        """Send a lease renewal, reusing the gRPC stream of the previous renewal if possible.

        A request on an open stream is sent immediately. Opening a new stream takes six iterations of the event loop,
        and on an overloaded machine the lease can expire in that time.
        """
        idle, self._idle_renewal = self._idle_renewal, None
        if idle is not None and idle[0] == token and not idle[1].done():
            stream = idle[1]
        else:
            if idle is not None:
                idle[1].cancel()
            stream = self._open_stream(method, token)
        try:
            response = await _exchange(stream, request, method.response)
        except BaseException:  # a renewal that times out or is cancelled must not leave its stream open
            stream.cancel()
            raise
        if self._idle_renewal is None:
            self._idle_renewal = token, stream
        else:  # another lease was renewed concurrently
            stream.cancel()
        return response

    def _open_stream(self, method: wire.Method[wire.Q, wire.A], token: str) -> Any:
        open_stream = self._channel.stream_stream(method.path, method.serialize, method.response.FromString)
        return open_stream(metadata=_metadata(token, require_leader=True))


class GrpcWatchStream:
    """The gRPC stream of one etcd watch. Implements `palm.runtime.etcd.connection.WatchStream`. The stream adds itself
    to the set `open_streams`, and removes itself when it is closed.
    """

    def __init__(self, stream: Any, request: wire.WatchCreateRequest, open_streams: set[GrpcWatchStream]) -> None:
        self._stream = stream
        self._unsent: wire.WatchRequest | None = wire.WatchRequest(create_request=request)
        self._reading: asyncio.Task[wire.WatchResponse | Failure] | None = None
        self._open_streams = open_streams
        open_streams.add(self)

    async def read(self, timeout_ns: int | None = None) -> wire.WatchResponse | Failure:
        if self not in self._open_streams:
            return CONNECTION_LOST
        # Read in a separate task, so that `close` can cancel the read without appearing to cancel the caller.
        reading = self._reading = asyncio.ensure_future(self._read())
        await asyncio.wait({reading}, timeout=None if timeout_ns is None else timeout_ns / 1e9)
        if not reading.done():
            return TIMED_OUT
        return CONNECTION_LOST if reading.cancelled() else reading.result()

    def close(self) -> None:
        self._open_streams.discard(self)
        self._stream.cancel()
        reading, self._reading = self._reading, None
        if reading is not None:
            reading.cancel()

    async def _read(self) -> wire.WatchResponse | Failure:
        request, self._unsent = self._unsent, None
        try:
            return await _exchange(self._stream, request, wire.WatchResponse)
        except grpc.aio.AioRpcError as error:
            return classify_status(error.code(), error.details(), error)
        except grpc.aio.UsageError:
            return CONNECTION_LOST


async def _exchange(stream: Any, request: wire.Message | None, response_type: type[wire.A]) -> wire.A | Failure:
    """Write the request to the gRPC stream, if a request is given, and read the stream's next response."""
    if request is not None:
        with suppress(asyncio.InvalidStateError):  # the stream has ended, and the read reports why
            await stream.write(request)
    response = await stream.read()
    return response if isinstance(response, response_type) else _STREAM_ENDED


@asynccontextmanager
async def _timeout_with_grace(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but expires `GRACE_ITERATIONS` iterations of the event loop later.

    On an idle loop the extra iterations take no time. On a busy loop, etcd's response may already be waiting unread
    when the timeout expires. The extra iterations let the loop read that response, which is faster than retrying the
    request.
    """
    loop = asyncio.get_running_loop()
    handle: asyncio.Handle
    async with asyncio.timeout(None) as timeout:

        def expire(iterations: int) -> None:
            nonlocal handle
            if iterations:
                handle = loop.call_soon(expire, iterations - 1)
            else:
                timeout.reschedule(loop.time())

        handle = loop.call_later(seconds, expire, GRACE_ITERATIONS)
        try:
            yield
        finally:
            handle.cancel()


def _metadata(token: str, require_leader: bool) -> tuple[tuple[str, str], ...]:
    pairs = (("hasleader", "true" if require_leader else ""), ("token", token))
    return tuple(pair for pair in pairs if pair[1])


def _cancellations() -> int:
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


def _check_not_forked(pid: int) -> None:
    if os.getpid() != pid:
        raise RegistryRefused(
            f"the registry was opened by process {pid} and cannot be used in process {os.getpid()}: grpc does not "
            "survive a fork; start child processes with the `spawn` method and open a registry in each"
        )


def _read_credentials(settings: EtcdSettings) -> grpc.ChannelCredentials:
    ca, key, cert = (_read_pem(name, getattr(settings, name)) for name in ("ca", "key", "cert"))
    return grpc.ssl_channel_credentials(ca or _system_roots(), private_key=key, certificate_chain=cert)


def _system_roots() -> bytes | None:
    """Return the root certificates that OpenSSL trusts, or None for gRPC's own if the system has none."""
    import ssl  # most processes never need it

    paths, roots = ssl.get_default_verify_paths(), []
    files = [paths.cafile] if paths.cafile else []
    if paths.capath and (paths.openssl_capath_env in os.environ or not files):  # by default it repeats the file
        files += sorted(map(str, Path(paths.capath).glob("*.[0-9]")))
    for file in (*files, os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", "")):
        with suppress(OSError):
            roots.append(Path(file).read_bytes())
    return b"\n".join(roots) or None


def _read_pem(name: str, path: str) -> bytes | None:
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            return "\n".join(decoded(file.read(), "replace").splitlines()).encode()
    except OSError as error:
        raise BadRequest(f"{name} file {path!r} cannot be read: {error.strerror}") from error
