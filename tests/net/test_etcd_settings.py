"""Validation of etcd settings and classification of gRPC statuses, without a server."""

from __future__ import annotations

import grpc
import pytest

from palm.errors import AuthRefused, BadRequest, Compacted, LeaseLost, RegistryRefused, RegistryUnavailable
from palm.net.etcd.grpc_errors import classify_status
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.runtime.etcd.failures import Fate


@pytest.mark.parametrize(
    ("wrong", "named"),
    [
        ({"endpoints": ()}, "endpoints"),
        ({"endpoints": "127.0.0.1:2379"}, "tuple"),
        ({"endpoints": ("127.0.0.1",)}, "host:port"),
        ({"endpoints": ("127.0.0.1:70000",)}, "host:port"),
        ({"endpoints": ("http://a:1", "https://b:1")}, "mix"),
        ({"endpoints": ("http://a:1",), "ca": "ca.pem"}, "https"),
        ({"ca": "ca.pem", "cert": "c.pem"}, "cert and key"),
        ({"cert": "c.pem", "key": "k.pem"}, "TLS"),
        ({"password": "x"}, "user"),
        ({"timeout_s": 0}, "timeout_s"),
        ({"probe_s": -1}, "probe_s"),
    ],
)
def test_invalid_settings_are_rejected(wrong: dict[str, object], named: str) -> None:
    """The error names the field and the expected value."""
    with pytest.raises(BadRequest, match=named):
        EtcdSettings(**wrong)  # type: ignore[arg-type]  # wrong on purpose


def test_endpoints_may_have_a_scheme() -> None:
    """The dialed target is host:port, and https enables TLS."""
    settings = EtcdSettings(endpoints=("https://one:1", "https://[::1]:2/"))
    assert settings.targets == ("one:1", "[::1]:2")
    assert settings.secure
    assert not EtcdSettings(endpoints=("one:1", "http://two:2")).secure


def test_settings_repr_hides_the_password() -> None:
    assert "secret" not in repr(EtcdSettings(user="palm", password="secret"))


def test_unreadable_certificate_fails_at_construction() -> None:
    """The error names the field and the file."""
    with pytest.raises(BadRequest, match="ca file 'no-such.pem'"):
        EtcdRegistry(EtcdSettings(ca="no-such.pem"))


@pytest.mark.parametrize(
    ("code", "text", "fate", "error"),
    [
        (grpc.StatusCode.UNKNOWN, "context deadline exceeded", Fate.MAYBE_APPLIED, RegistryUnavailable),
        (grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out", Fate.MAYBE_APPLIED, RegistryUnavailable),
        (grpc.StatusCode.UNAVAILABLE, "etcdserver: leader changed", Fate.MAYBE_APPLIED, RegistryUnavailable),
        (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader", Fate.UNSENT, RegistryUnavailable),
        (grpc.StatusCode.UNAVAILABLE, "DNS resolution failed for gone:2379", Fate.UNSENT, RegistryUnavailable),
        (grpc.StatusCode.UNAVAILABLE, "errors resolving gone:2379: [...]", Fate.UNSENT, RegistryUnavailable),
        (grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: not capable", Fate.UNSENT, RegistryUnavailable),
        (
            grpc.StatusCode.FAILED_PRECONDITION,
            "etcdserver: rpc not supported for learner",
            Fate.UNSENT,
            RegistryUnavailable,
        ),
        (grpc.StatusCode.UNAVAILABLE, "Socket closed", Fate.MAYBE_APPLIED, RegistryUnavailable),
        (grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token", Fate.TOKEN, AuthRefused),
        (grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied", Fate.REFUSED, AuthRefused),
        (grpc.StatusCode.NOT_FOUND, "etcdserver: requested lease not found", Fate.REFUSED, LeaseLost),
        (
            grpc.StatusCode.OUT_OF_RANGE,
            "etcdserver: mvcc: required revision has been compacted",
            Fate.REFUSED,
            Compacted,
        ),
        (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "etcdserver: mvcc: database space exceeded",
            Fate.REFUSED,
            RegistryRefused,
        ),
    ],
)
def test_rule_08_retryable_statuses_are_distinguished_from_refusals(
    code: grpc.StatusCode, text: str, fate: Fate, error: type[Exception]
) -> None:
    """Go's own deadline error counts as retryable on another endpoint."""
    verdict = classify_status(code, text)
    assert (verdict.fate, verdict.error) == (fate, error)


@pytest.mark.parametrize(
    ("text", "summary"),
    [
        (
            "errors resolving gone:2379: [field:hostname lookup error:address lookup failed for gone:2379: Not found]",
            "its name does not resolve: Not found",
        ),
        (
            (
                "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:2379: Tls handshake failed "
                "(TSI_PROTOCOL_FAILURE): SSL_ERROR_SSL: error:1000007d:SSL routines:OPENSSL_internal:"
                "CERTIFICATE_VERIFY_FAILED: certificate has expired: OK"
            ),
            "CERTIFICATE_VERIFY_FAILED: certificate has expired",
        ),
        (
            "Failed parsing HTTP/2 (Expected SETTINGS frame as the first frame, got frame type 79)",
            "the program on that port is not etcd",
        ),
    ],
)
def test_connection_errors_are_summarized(text: str, summary: str) -> None:
    """The summary omits the endpoint, which every error message puts before it."""
    assert classify_status(grpc.StatusCode.UNAVAILABLE, text).text == summary
