"""Classifies the errors of gRPC's own transport, such as DNS and TLS failures, and shortens their long messages."""

from __future__ import annotations

import re
from dataclasses import replace

from palm.errors import AuthRefused, RegistryError, RegistryUnavailable
from palm.net.etcd.grpc_library import grpc
from palm.runtime.etcd.failures import TIMED_OUT, Failure, Fate, ResponseTooLarge, classify, shorten

_BY_TEXT: tuple[tuple[str, Fate, type[RegistryError]], ...] = (
    ("CLIENT: Received message larger than max", Fate.REFUSED, ResponseTooLarge),
    ("CERTIFICATE_VERIFY_FAILED", Fate.UNSENT, AuthRefused),
    ("CERTIFICATE_REQUIRED", Fate.UNSENT, AuthRefused),
    ("BAD_CERTIFICATE", Fate.UNSENT, AuthRefused),
    ("Hostname Verification Check failed", Fate.UNSENT, AuthRefused),
    ("Failed to create security handshaker", Fate.UNSENT, AuthRefused),
    ("failed to connect to all addresses", Fate.UNSENT, RegistryUnavailable),
    ("DNS resolution failed", Fate.UNSENT, RegistryUnavailable),
    ("errors resolving ", Fate.UNSENT, RegistryUnavailable),  # the same, in newer releases of grpc
)

# Under TLS 1.3, a server rejects a client's certificate only after the handshake.
_REJECTED_AFTER_HANDSHAKE = re.compile(r"failed to connect to all addresses.*Unwrap failed")

_CONNECT_PREFIX = re.compile(r"^failed to connect to all addresses; last error: (UNKNOWN|UNAVAILABLE): \S+: ")
_DNS_PREFIX = re.compile(r"^(DNS resolution failed|errors resolving) .*: ")
_OPENSSL_WRAPPER = re.compile(r"^Tls handshake failed .*:OPENSSL_internal:|: OK$")


def classify_status(code: grpc.StatusCode, details: str | None, cause: BaseException | None = None) -> Failure:
    """Interpret the status of a failed gRPC call, whether it came from gRPC or from etcd."""
    text = details or ""
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return TIMED_OUT
    if _REJECTED_AFTER_HANDSHAKE.search(text):
        return Failure(Fate.UNSENT, AuthRefused, "etcd requires a client certificate that it trusts", cause)
    for part, fate, error in _BY_TEXT:
        if part in text:
            return Failure(fate, error, _summarize(text), cause)
    return replace(classify(code.name, text, cause), text=_summarize(text) or code.name)


def _summarize(text: str) -> str:
    if "Connection refused" in text:
        return "connection refused"
    if "Expected SETTINGS frame" in text:
        return "the program on that port is not etcd"
    text = _OPENSSL_WRAPPER.sub("", _CONNECT_PREFIX.sub("", text))
    return shorten(_DNS_PREFIX.sub("its name does not resolve: ", text).removesuffix("]").removeprefix("etcdserver: "))
