"""Lets `https://` and `rediss://` clients reach simulated services. Nothing is encrypted or verified."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any

from palm.sim.services.sockets import SimSocket, is_sandboxed
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches


def install(patches: Patches) -> None:
    """Replace the methods of `SSLContext` that start TLS or load certificate authorities."""
    patches.wrap(ssl.SSLContext, "wrap_socket", _wrap_socket)
    patches.wrap(ssl.SSLContext, "wrap_bio", _wrap_bio)
    for name in ("load_verify_locations", "set_default_verify_paths"):
        patches.wrap(ssl.SSLContext, name, _skipped_in_user_code)


def _wrap_socket(real: Callable[..., Any]) -> Callable[..., Any]:
    def wrap_socket(self: ssl.SSLContext, sock: Any, *args: Any, **kwargs: Any) -> Any:
        return sock if isinstance(sock, SimSocket) else real(self, sock, *args, **kwargs)

    return wrap_socket


def _wrap_bio(real: Callable[..., Any]) -> Callable[..., Any]:
    def wrap_bio(self: ssl.SSLContext, incoming: Any, outgoing: Any, *args: Any, **kwargs: Any) -> Any:
        if current_process() is None:
            return real(self, incoming, outgoing, *args, **kwargs)
        return _Plaintext(incoming, outgoing)

    return wrap_bio


def _skipped_in_user_code(real: Callable[..., None]) -> Callable[..., None]:
    """Wrap a method that loads certificate authorities, so that it does nothing in simulated user code.

    Loading is skipped for speed. Every HTTP client loads the system's CA certificates, which takes longer than running
    a short simulation.
    """

    def load(self: ssl.SSLContext, *args: Any, **kwargs: Any) -> None:
        if not is_sandboxed():
            real(self, *args, **kwargs)

    return load


class _Plaintext:
    """Replaces `ssl.SSLObject`, and passes data through unchanged."""

    def __init__(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._incoming = incoming
        self._outgoing = outgoing

    def read(self, size: int = 1024) -> bytes:
        if not self._incoming.pending and not self._incoming.eof:
            raise ssl.SSLWantReadError
        return self._incoming.read(size)

    def write(self, data: bytes) -> int:
        return self._outgoing.write(data)

    def _nothing(self, *args: object) -> None:
        """Return None, because simulated TLS has no handshake, certificate or cipher."""

    do_handshake = unwrap = selected_alpn_protocol = get_channel_binding = getpeercert = cipher = version = _nothing
    shared_ciphers = _nothing
