"""Maps each etcd error to an exception class, and determines whether the failed request may have been applied.

The error texts come from etcd's `rpctypes` package, and the error codes are gRPC status names.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from palm.errors import AuthRefused, Compacted, LeaseLost, RegistryError, RegistryRefused, RegistryUnavailable

MAX_TEXT_LENGTH = 200


class Fate(Enum):
    """The outcome of a request, which decides whether it can be retried."""

    REFUSED = "etcd rejected it"
    UNSENT = "it did not reach the store"
    MAYBE_APPLIED = "it may have been applied"
    TOKEN = "etcd wants a new token first"


class AuthDisabled(RegistryRefused):
    """Credentials were sent to an etcd that has authentication disabled."""


class TlsRejected(AuthRefused):
    """TLS failed on every etcd endpoint, because either the endpoint or this client rejected the other's
    certificate.
    """


class ResponseTooLarge(RegistryRefused):
    """A response from etcd exceeds the connection's size limit. Requesting fewer records at a time may succeed."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The result of one failed attempt at an etcd request. `error` is the exception class to raise if the request is
    not retried.
    """

    fate: Fate
    error: type[RegistryError]
    text: str
    cause: BaseException | None = None

    @property
    def is_tls_rejection(self) -> bool:
        """Whether the client or etcd rejected the other's TLS certificate."""
        return self.fate is Fate.UNSENT and self.error is AuthRefused

    @property
    def is_response(self) -> bool:
        """Whether etcd itself answered, which shows that the connection works."""
        return self.fate is Fate.REFUSED or self.fate is Fate.TOKEN


TIMED_OUT = Failure(Fate.MAYBE_APPLIED, RegistryUnavailable, "no answer")
CONNECTION_REFUSED = Failure(Fate.UNSENT, RegistryUnavailable, "connection refused")
CONNECTION_LOST = Failure(Fate.MAYBE_APPLIED, RegistryUnavailable, "the connection was lost")

_BY_TEXT: tuple[tuple[str, Fate, type[RegistryError]], ...] = (
    ("invalid auth token", Fate.TOKEN, AuthRefused),
    ("revision of auth store is old", Fate.TOKEN, AuthRefused),
    ("user name is empty", Fate.TOKEN, AuthRefused),  # authentication was enabled after this client started
    ("authentication is not enabled", Fate.REFUSED, AuthDisabled),
    ("authentication failed", Fate.REFUSED, AuthRefused),
    ("user name not found", Fate.REFUSED, AuthRefused),
    ("permission denied", Fate.REFUSED, AuthRefused),
    ("requested lease not found", Fate.REFUSED, LeaseLost),
    ("required revision has been compacted", Fate.REFUSED, Compacted),
    # A member reports these before it looks at the request, and another member may be able to serve it.
    ("too many requests", Fate.UNSENT, RegistryUnavailable),
    ("etcdserver: no leader", Fate.UNSENT, RegistryUnavailable),
    ("etcdserver: not capable", Fate.UNSENT, RegistryUnavailable),
    ("etcdserver: rpc not supported for learner", Fate.UNSENT, RegistryUnavailable),
)

# INTERNAL is a stream that was reset. etcd reports some of Go's own errors, including timeouts, as UNKNOWN.
_MAYBE_APPLIED_CODES = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "ABORTED", "INTERNAL", "UNKNOWN")
_AUTH_CODES = ("UNAUTHENTICATED", "PERMISSION_DENIED")

_SIZE_LIMIT = "etcd accepts about 1.5 MB; see its --max-request-bytes"
_ADVICE: tuple[tuple[str | type[RegistryError], str], ...] = (
    ("request is too large", _SIZE_LIMIT),
    ("larger than max", _SIZE_LIMIT),
    (
        "database space exceeded",
        "compact and defragment etcd, or raise its --quota-backend-bytes, then run `etcdctl alarm disarm`",
    ),
    ("too many operations", "etcd accepts 128 operations per transaction; see its --max-txn-ops"),
    ("CERTIFICATE", "check the ca, cert and key that PALM was given, and the name in the endpoint"),
    ("client certificate", "check the cert and key that PALM was given against etcd's --trusted-ca-file"),
    ("security handshaker", "check that cert and key belong together, and that ca, cert and key are valid PEM files"),
    ("Hostname", "check that the name in the endpoint matches the certificate"),
    ("user name is empty", "etcd requires authentication: give user and password"),
    (AuthRefused, "check the user and password that PALM was given for etcd"),
    (LeaseLost, "the lease has expired or was revoked; grant a new one"),
    (Compacted, "list again"),
)


def classify(code: str, text: str, cause: BaseException | None = None) -> Failure:
    """Interpret a gRPC status that etcd sent.

    An unknown status is taken to mean that etcd rejected the request and did not apply it.
    """
    short = shorten(text.removeprefix("etcdserver: ")) or code
    for part, fate, error in _BY_TEXT:
        if part in text:
            return Failure(fate, error, short, cause)
    if code in _MAYBE_APPLIED_CODES:
        return Failure(Fate.MAYBE_APPLIED, RegistryUnavailable, short, cause)
    return Failure(Fate.REFUSED, AuthRefused if code in _AUTH_CODES else RegistryRefused, short, cause)


def shorten(text: str) -> str:
    return " ".join(text.split())[:MAX_TEXT_LENGTH]


def advice(failure: Failure) -> str:
    """Return advice on how to fix an error from etcd, or "" if there is no advice to add to etcd's own message."""
    for key, text in _ADVICE:
        if key in failure.text if isinstance(key, str) else issubclass(failure.error, key):
            return text
    return ""
