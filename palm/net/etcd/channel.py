"""The channels: one for each endpoint, which of them is in use, and how one that is dead is thrown away.

Cancelling a call or stream on a dead TCP connection leaves the connection, and the next call rides it again; only a new
channel makes a new connection. So a channel is disposable, and everybody holds a `EndpointChannel` only for one try.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio

from palm.core.text.lines import in_utf8
from palm.errors import BadRequest, RegistryRefused, RegistryUnavailable
from palm.net.etcd.settings import EtcdSettings
from palm.net.system.forks import no_grpc_in_children

CONNECT_S = 2.0  # a channel that fails, and has had so long to connect, is made anew


class EndpointChannel:
    """A channel to one endpoint."""

    def __init__(self, endpoint: str, channel: Any) -> None:  # grpc ships no types
        self.endpoint = endpoint
        self.channel = channel
        self._made_at = time.monotonic()
        self.heard_at = -1.0  # monotonic; when anything last came from the other side
        self.idle_renewals: tuple[tuple[tuple[str, str], ...], Any] | None = None
        """The stream that the last renewal of a lease has left open, and its metadata."""

    def heard(self) -> None:
        self.heard_at = time.monotonic()

    @property
    def connected(self) -> bool:
        return self.channel.get_state() is grpc.ChannelConnectivity.READY

    @property
    def has_served(self) -> bool:
        """Whether the channel has worked before. If its certificates do not fit any more, they were renewed, and a new
        channel reads them again."""
        return self.heard_at >= 0

    @property
    def is_stuck(self) -> bool:
        """Whether it cannot connect. A new channel looks up the endpoint's name at once, while this one may wait 20
        s."""
        return not self.connected and time.monotonic() - self._made_at > CONNECT_S

    async def aclose(self) -> None:
        if self.idle_renewals is not None:
            self.idle_renewals[1].cancel()
        await self.channel.close()


class EndpointChannels:
    """The channels to all endpoints of a registry. Belongs to one event loop."""

    def __init__(self, settings: EtcdSettings) -> None:
        self._settings = settings
        self._credentials = _credentials(settings) if settings.secure else None
        self._open: dict[str, EndpointChannel] = {}
        self._pid = os.getpid()
        self.closed = False
        # Spread over the members; instances that start together would all sit on the first one.
        self._next = random.randrange(len(settings.targets))

    def __len__(self) -> int:
        return len(self._settings.targets)

    @property
    def current(self) -> EndpointChannel:
        """The channel to use now. A new one connects at its first call."""
        if self.closed:
            raise RegistryUnavailable("the registry was closed by this process; nothing more can be asked of it")
        if os.getpid() != self._pid:
            raise RegistryRefused(
                f"the registry was opened by process {self._pid} and cannot be used in process {os.getpid()}: grpc "
                "does not survive a fork; start children with the `spawn` method and open a registry in each"
            )
        endpoint = self._settings.targets[self._next]
        link = self._open.get(endpoint)
        if link is None:
            link = self._open[endpoint] = EndpointChannel(endpoint, self._channel(endpoint))
        return link

    def leave(self, link: EndpointChannel) -> None:
        """Go on to the next endpoint, if `link` is the present one."""
        if self._settings.targets[self._next] == link.endpoint:
            self._next = (self._next + 1) % len(self)

    async def throw_away(self, link: EndpointChannel) -> None:
        """Close the channel. Calls on it see a CancelledError, and are tried elsewhere."""
        if self._open.get(link.endpoint) is link:
            del self._open[link.endpoint]
        await link.aclose()

    async def aclose(self) -> None:
        self.closed = True
        links, self._open = list(self._open.values()), {}
        for link in links:
            await link.aclose()

    def _channel(self, endpoint: str) -> Any:  # grpc ships no types
        options: list[tuple[str, int]] = [
            ("grpc.max_receive_message_length", self._settings.receive_bytes_max),
            # Else a new channel may be given the old one's TCP connection.
            ("grpc.use_local_subchannel_pool", 1),
            # etcd ends connections that ping more often than every 5 s. keepalive_timeout alone had no effect.
            ("grpc.keepalive_time_ms", 10_000),
            ("grpc.keepalive_timeout_ms", 4_000),
            ("grpc.http2.ping_timeout_ms", 4_000),
            # The defaults left clients deaf for seconds after etcd was back.
            ("grpc.initial_reconnect_backoff_ms", 200),
            ("grpc.min_reconnect_backoff_ms", 2_000),  # despite its name: how long one attempt to connect may take
            ("grpc.max_reconnect_backoff_ms", 500),
            # Endpoints are addresses, not services behind the user's web proxy.
            ("grpc.enable_http_proxy", 0),
            ("grpc.service_config_disable_resolution", 1),
        ]
        if self._credentials is not None:
            # Certificates are renewed on disk while we run. A file that is missing just now was there before.
            with suppress(BadRequest):
                self._credentials = _credentials(self._settings)
        with no_grpc_in_children():
            if self._credentials is None:
                return grpc.aio.insecure_channel(endpoint, options=options)
            return grpc.aio.secure_channel(endpoint, self._credentials, options=options)


class CancelGuard:
    """Tells a cancel of this task from the CancelledError that closing a channel raises in whoever waits on it.

    Made before the wait. The count is compared, not looked at, so that a task which is cancelled already can still talk
    to the registry while it cleans up.
    """

    def __init__(self) -> None:
        self._task = asyncio.current_task()
        self._before = self._task.cancelling() if self._task else 0

    @property
    def cancelled(self) -> bool:
        return self._task is None or self._task.cancelling() > self._before


def _credentials(settings: EtcdSettings) -> grpc.ChannelCredentials:
    ca, key, cert = (_read(name, getattr(settings, name)) for name in ("ca", "key", "cert"))
    return grpc.ssl_channel_credentials(root_certificates=ca, private_key=key, certificate_chain=cert)


def _read(name: str, path: str) -> bytes | None:
    if not path:
        return None
    try:
        with open(path, "rb") as file:
            return in_utf8(file.read())
    except OSError as error:
        raise BadRequest(f"{name} file {path!r} cannot be read: {error.strerror}") from error
