"""Tracks the attempts of one etcd operation, and builds the error that the caller sees if all of them fail."""

from __future__ import annotations

from collections.abc import Callable

from palm.errors import Indefinite, RegistryError, RegistryTimeout, RegistryUnavailable
from palm.runtime.etcd.connection import ClientSettings
from palm.runtime.etcd.failures import TIMED_OUT, Failure, Fate, TlsRejected, advice
from palm.runtime.security.roles import advice_for_read, advice_for_write
from palm.wire import etcd as wire

_READS = (wire.RANGE.name, wire.STATUS.name, wire.MEMBER_LIST.name, wire.AUTHENTICATE.name)
_NO_SERVER = (
    "no PALM server is running on this machine: start one with `palm run server.py`, "
    "or give the address of your cluster's etcd in PALM_ETCD or --etcd"
)


class Attempts:
    """The deadline and the failed attempts of one etcd operation. The timeout starts when this object is created."""

    __slots__ = (
        "_by_endpoint",
        "_now",
        "_was_connected",
        "deadline",
        "failures",
        "may_be_applied",
        "operation",
        "total_ns",
    )

    def __init__(self, operation: str, total_ns: int, now: Callable[[], int]) -> None:
        self.operation = operation
        self.total_ns = total_ns
        self.deadline = now() + total_ns
        self.failures = 0
        self.may_be_applied = False
        """Whether etcd may have applied the request in one of the attempts that appeared to fail."""
        self._now = now
        self._by_endpoint: dict[str, Failure] = {}
        self._was_connected = False

    def record_failure(self, endpoint: str, failure: Failure, *, is_connected: bool) -> None:
        self.failures += 1
        is_cut_short = failure is TIMED_OUT and self._now() >= self.deadline and self.operation in _READS
        if is_cut_short and (earlier := self._by_endpoint.get(endpoint)) and "no leader" in earlier.text:
            return  # the last attempt had little time left, so the earlier answer names the cause
        self._by_endpoint[endpoint] = failure
        if failure.fate is Fate.MAYBE_APPLIED:
            self.may_be_applied = True
            self._was_connected = self._was_connected or is_connected

    @property
    def tls_rejections(self) -> int:
        """The number of endpoints whose last failure was a rejected certificate."""
        return sum(failure.is_tls_rejection for failure in self._by_endpoint.values())

    def refusal_error(self, endpoint: str, failure: Failure, request: wire.Message) -> RegistryError:
        reason = explain(failure, request)
        return failure.error(f"etcd at {endpoint} refused {self.operation} after {self._elapsed}: {reason}")

    def tls_error(self, failure: Failure) -> TlsRejected:
        return TlsRejected(
            f"no TLS connection for {self.operation} after {self._elapsed}: {self._summary} ({advice(failure)})"
        )

    def indefinite_error(self, endpoint: str, failure: Failure) -> Indefinite:
        return Indefinite(
            f"{self.operation} was sent to etcd at {endpoint} and may have been applied: {failure.text} after "
            f"{self._elapsed}; check its effect before repeating it"
        )

    def deadline_error(self, settings: ClientSettings) -> RegistryError:
        caveat = ", and it may have been applied" if self.may_be_applied and self.operation not in _READS else ""
        details = f"{self.operation} within {self.total_ns / 1e9:.1f} s{caveat}: {self._summary}"
        if self._was_connected:
            return RegistryTimeout(f"etcd did not answer {details}; check its quorum, its disk and both machines' load")
        problem = f"no etcd endpoint served {details}"
        if any("no leader" in failure.text for failure in self._by_endpoint.values()):
            return RegistryUnavailable(f"{problem}; too few etcd members are up for a quorum: bring the others back")
        if settings.is_default_address:
            return RegistryUnavailable(f"{_NO_SERVER} ({problem})")
        return RegistryUnavailable(f"{problem}; {settings.unavailable_advice}")

    @property
    def _elapsed(self) -> str:
        return f"{(self._now() - self.deadline + self.total_ns) / 1e9:.1f} s"

    @property
    def _summary(self) -> str:
        causes = [f"{endpoint} ({failure.text})" for endpoint, failure in self._by_endpoint.items()]
        return ", ".join(causes) or "none was tried"


def explain(failure: Failure, request: wire.Message) -> str:
    """Return the reason for a rejection of `request`, and how to fix it."""
    remedy = _missing_permission(request) if "permission denied" in failure.text else advice(failure)
    return f"{failure.text} ({remedy})" if remedy else failure.text


def _missing_permission(request: wire.Message) -> str:
    match request:
        case wire.RangeRequest() | wire.WatchCreateRequest():
            return advice_for_read(request.key.decode(errors="replace"))
        case wire.PutRequest() | wire.DeleteRangeRequest():
            return advice_for_write(request.key.decode(errors="replace"))
        case wire.TxnRequest():
            keys = [
                operation.request_put.key or operation.request_delete_range.key
                for operation in (*request.success, *request.failure)
            ]
            if any(keys):
                return advice_for_write(next(filter(None, keys)).decode(errors="replace"))
        case wire.AuthUserGetRequest() | wire.AuthRoleGetRequest() | wire.AuthUserRevokeRoleRequest():
            return "only an etcd user with the role root may manage users"
    return "the etcd user lacks a role; `palm secure roles` lists PALM's roles"
