"""Sends one request to etcd with a deadline, failover, authentication, and retries if they are safe.

A request's timeout is divided among the etcd endpoints, so that a dead endpoint cannot use up the time needed to try
the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol, cast

from palm.core.backoff import Backoff
from palm.errors import AuthRefused
from palm.runtime.etcd.attempts import Attempts
from palm.runtime.etcd.connection import ClientSettings, Connection, Scheduler
from palm.runtime.etcd.endpoints import Endpoint, Endpoints
from palm.runtime.etcd.failures import TIMED_OUT, Failure, Fate, TlsRejected
from palm.runtime.etcd.token import TokenCache
from palm.wire import etcd as wire

RETRY_BACKOFF = Backoff(first_ns=100_000_000, max_ns=1_000_000_000, jitter=0.5)
"""The delay before trying again after all etcd endpoints have failed, and before reopening a broken watch."""
MIN_ATTEMPT_NS = 500_000_000
MIN_ROUNDS = 5
"""The minimum number of rounds of attempts that must fit into one request's timeout. A round tries every etcd endpoint
once. The delay between retries is capped so that these rounds fit, which lets a lease renewal be retried several times
before its deadline.
"""
MAX_AUTHENTICATIONS = 3
"""The maximum number of times that one request fetches a new authentication token. If etcd rejects that many fresh
tokens, the request fails.
"""


class _Response(Protocol):
    header: wire.ResponseHeader


class Calls:
    """Sends non-streaming requests to one etcd cluster. The `dial` callback takes one of the names in `endpoints` and
    creates a connection to it.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        dial: Callable[[str], Connection],
        scheduler: Scheduler,
        settings: ClientSettings,
    ) -> None:
        self.scheduler = scheduler
        self.probe_ns = round(settings.probe_s * 1e9)
        self.endpoints = Endpoints(endpoints, dial, scheduler, self.probe_ns)
        self.tokens = TokenCache(scheduler, self.endpoints, settings, self._find_member)
        self.cluster_id = 0
        """The etcd cluster id from the last response; 0 if unknown."""
        self._settings = settings
        self._timeout_ns = round(settings.timeout_s * 1e9)

    def begin(self, operation: str, timeout_ns: int | None = None) -> Attempts:
        """Start the timeout of an operation, and return the object that tracks its attempts."""
        return Attempts(operation, self._timeout_ns if timeout_ns is None else timeout_ns, self.scheduler.now)

    async def send(
        self,
        method: wire.Method[wire.Q, wire.A],
        request: wire.Q,
        attempts: Attempts | None = None,
        *,
        once: bool = False,
        anonymous: bool = False,
    ) -> wire.A:
        """Send a request, trying one etcd endpoint after another until one answers or the timeout expires. Every
        failure is raised as a `RegistryError`.

        If `once` is true and a failed attempt may have been applied by etcd, the request is not sent again, and
        `Indefinite` is raised. An `anonymous` request is sent without a token.
        """
        attempts = attempts or self.begin(method.name)
        now, needs_token = self.scheduler.now, self.tokens.has_credentials and not anonymous
        share_ns, authentications = self._share_ns(attempts.total_ns), 0
        while now() < attempts.deadline:
            token = await self.tokens.get(attempts.deadline) if needs_token else ""
            endpoint, sent_at = self.endpoints.current, now()
            until = min(sent_at + share_ns, attempts.deadline)
            outcome: wire.A | Failure | None = None
            if once and not endpoint.connection.is_connected:
                outcome = await self._connect(endpoint, until)
                until = min(now() + share_ns, attempts.deadline)
            if outcome is None:
                outcome = await endpoint.connection.call(method, request, token, max(0, until - now()))
            if not isinstance(outcome, Failure):
                endpoint.responded_at = now()
                if method.name == wire.LEASE_KEEP_ALIVE.name:
                    self.endpoints.monitor(endpoint, after_renewal=True)
                self.cluster_id = cast(_Response, outcome).header.cluster_id  # every response has a header
                return outcome
            if outcome is TIMED_OUT:
                self.tokens.on_timeout(token)
            if not outcome.is_response:
                await self._prepare_retry(attempts, endpoint, outcome, sent_at, once)
                continue
            endpoint.responded_at = now()
            authentications += 1
            if outcome.fate is Fate.REFUSED or not needs_token or authentications > MAX_AUTHENTICATIONS:
                raise attempts.refusal_error(endpoint.name, outcome, request) from outcome.cause
            await self.tokens.get(attempts.deadline, stale=token)
        raise attempts.deadline_error(self._settings)

    def _share_ns(self, total_ns: int) -> int:
        """Return the time limit of one attempt, given the timeout of the whole operation."""
        share_ns = max(MIN_ATTEMPT_NS, total_ns // max(len(self.endpoints), self._settings.min_attempts))
        return min(share_ns, total_ns // 2) if len(self.endpoints) > 1 else share_ns

    async def _connect(self, endpoint: Endpoint, until: int) -> Failure | None:
        """Establish the connection before a request is sent. If connecting fails, the request is known not to have been
        applied, and can safely be sent to another endpoint.
        """
        sent_at = self.scheduler.now()
        failure = await self.endpoints.ping(endpoint, until - sent_at)
        if failure is TIMED_OUT and endpoint.is_silent_since(sent_at):
            await self.endpoints.discard(endpoint)
        return None if failure is None else replace(failure, fate=Fate.UNSENT)

    async def _prepare_retry(
        self, attempts: Attempts, endpoint: Endpoint, failure: Failure, sent_at: int, once: bool
    ) -> None:
        """Switch to the next etcd endpoint and wait for the retry delay, or raise an error if the request must not be
        retried.
        """
        attempts.record_failure(endpoint.name, failure, is_connected=endpoint.connection.is_connected)
        await self.endpoints.on_failure(endpoint, failure, sent_at)
        if once and failure.fate is Fate.MAYBE_APPLIED:
            raise attempts.indefinite_error(endpoint.name, failure) from failure.cause
        # If the connection has worked before, the certificates were probably renewed, and a new one will work.
        if attempts.tls_rejections == len(self.endpoints) and endpoint.responded_at is None:
            raise attempts.tls_error(failure) from failure.cause
        rounds, rest = divmod(attempts.failures, len(self.endpoints))
        if not rest and failure is not TIMED_OUT:
            pause_ns = min(RETRY_BACKOFF.delay_ns(rounds, self.scheduler.random()), attempts.total_ns // MIN_ROUNDS)
            await self.scheduler.sleep(max(0, min(pause_ns, attempts.deadline - self.scheduler.now())))

    async def _find_member(self, deadline: int) -> None:
        """Fail over to a member that has a quorum, with a read that is cheap to repeat, unlike a login."""
        attempts = self.begin(wire.AUTHENTICATE.name, deadline - self.scheduler.now())
        try:
            await self.send(wire.RANGE, wire.RangeRequest(key=b"\0", count_only=True), attempts, anonymous=True)
        except TlsRejected:
            raise
        except AuthRefused:
            pass  # the member has answered
