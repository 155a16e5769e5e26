"""Logs in to etcd, and caches the token that is sent with every request.

etcd forgets a token when it restarts, or when the token has been unused for `--auth-token-ttl`. When that happens, many
requests fail at once, and they all wait for one login. A login costs etcd 0.1 s of CPU time, even if its sender has
stopped waiting. It therefore runs in the background and on a connection of its own, where the timeouts of other
requests cannot interrupt it.

A token names the position in etcd's log at which it was issued, and etcd holds a request unanswered until its log has
reached that position. A restore starts the log afresh. After a timeout, the client therefore sends one read without its
token and one with it, and drops the token if only the first is answered.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from palm.core.backoff import Backoff
from palm.errors import AuthRefused, RegistryError, RegistryUnavailable
from palm.runtime.etcd.attempts import Attempts
from palm.runtime.etcd.connection import ClientSettings, Event, Scheduler
from palm.runtime.etcd.endpoints import Endpoints
from palm.runtime.etcd.failures import TIMED_OUT, AuthDisabled, Failure
from palm.wire import etcd as wire

REJECTION_CACHE_NS = 30_000_000_000
"""How long to wait before sending a password again after etcd has rejected it."""
LOGIN_TIMEOUT_NS = 30_000_000_000
"""The time limit of one login, in which one core of etcd can check the passwords of 300 processes."""
MIN_LOGIN_PAUSE_NS, MAX_LOGIN_PAUSE_NS = 100_000_000, 120_000_000_000
"""The limits of the pause after an unanswered login. The pause grows with the time that the login took, so that a
thousand processes cannot keep etcd overloaded, while a connection that broke at once is retried soon.
"""
PROBE_TIMEOUT_NS = 1_000_000_000
HELD_AFTER_ROUND_TRIPS = 10
"""A request with a token counts as held if it takes this many times as long as one without, and at least
`PROBE_TIMEOUT_NS`. An etcd that is merely slow must not receive more logins.
"""


class TokenCache:
    """A cache for the etcd authentication token.

    `find_member` takes a deadline, and fails over until the current endpoint serves requests. It raises
    `RegistryError` if none does.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        endpoints: Endpoints,
        settings: ClientSettings,
        find_member: Callable[[int], Awaitable[None]],
    ) -> None:
        self.has_credentials = bool(settings.user)
        self._scheduler = scheduler
        self._endpoints = endpoints
        self._settings = settings
        self._find_member = find_member
        self._token: str | None = None
        self._logins = 0
        """The number of logins that have succeeded."""
        self._refusal: RegistryError | None = None
        self._refused_until = 0
        self._failures = 0
        """The number of consecutive logins that got no answer."""
        self._waiters: list[Event] | None = None
        """One event for each caller that is waiting for the current login, or None if there is no login."""
        self._is_probing = False

    async def get(self, deadline: int, stale: str | None = None) -> str:
        """Return an authentication token, or "" if none is needed.

        A new token is fetched if the cached token equals `stale`. Raises `AuthRefused` if etcd rejects the password.
        After a rejected password, the old token stays in the cache, because older releases of etcd still accept that
        token for lease renewals.
        """
        if not self.has_credentials:
            return ""
        logins, has_member = self._logins, False
        while self._token is None or (self._token == stale and self._logins == logins):
            if self._refusal is not None and self._scheduler.now() < self._refused_until:
                raise type(self._refusal)(str(self._refusal))
            if self._waiters is not None:
                await self._wait(self._waiters, deadline)
                has_member = False
            elif has_member:
                self._waiters = []
                self._scheduler.spawn(self._log_in(self._waiters), "log in to etcd")
            else:
                await self._find_member(deadline)
                has_member = True
        return self._token

    def on_timeout(self, token: str) -> None:
        """Find out in the background whether `token` is the reason why a request got no answer, and if so drop it.

        A token names the position in etcd's log at which it was issued, and etcd holds its requests until the log has
        reached that position. A restore starts the log afresh, so that can take days.
        """
        if token and token == self._token and not self._is_probing:
            self._is_probing = True
            self._scheduler.spawn(self._drop_if_held(token), "probe the etcd token")

    async def _drop_if_held(self, token: str) -> None:
        now = self._scheduler.now
        try:
            async with self._endpoints.separate() as endpoint:
                sent_at = now()
                if await self._endpoints.ping(endpoint, PROBE_TIMEOUT_NS) is not None:
                    return
                timeout_ns = max(PROBE_TIMEOUT_NS, HELD_AFTER_ROUND_TRIPS * (now() - sent_at))
                if await self._endpoints.ping(endpoint, timeout_ns, token) is TIMED_OUT and self._token == token:
                    self._token = None
        finally:
            self._is_probing = False

    async def _wait(self, waiters: list[Event], deadline: int) -> None:
        if self._scheduler.now() >= deadline:
            raise RegistryUnavailable("etcd did not answer Authenticate in time: it may be busy with other logins")
        done = self._scheduler.event()
        waiters.append(done)
        timer = self._scheduler.call_at(deadline, done.set)
        try:
            await done.wait()
        finally:
            timer.cancel()
            waiters.remove(done)

    async def _log_in(self, waiters: list[Event]) -> None:
        """Send one login. If it gets no answer, pause before the waiters can start another."""
        scheduler, settings = self._scheduler, self._settings
        request = wire.AuthenticateRequest(name=settings.user, password=settings.password)
        sent_at = scheduler.now()
        attempts = Attempts(wire.AUTHENTICATE.name, LOGIN_TIMEOUT_NS // settings.min_attempts, scheduler.now)
        try:
            async with self._endpoints.separate() as endpoint:
                outcome = await endpoint.connection.call(wire.AUTHENTICATE, request, "", attempts.total_ns)
            if not isinstance(outcome, Failure):
                self._store(outcome.token)
            elif outcome.error is AuthDisabled:
                self._store("")
            elif outcome.is_response:
                self._refusal = attempts.refusal_error(endpoint.name, outcome, request)
                is_password = isinstance(self._refusal, AuthRefused)
                self._refused_until = scheduler.now() + (REJECTION_CACHE_NS if is_password else PROBE_TIMEOUT_NS)
            else:
                self._endpoints.fail_over(endpoint)
                self._failures += 1
                first_ns = max(MIN_LOGIN_PAUSE_NS, (scheduler.now() - sent_at) // 4)
                backoff = Backoff(first_ns=first_ns, max_ns=MAX_LOGIN_PAUSE_NS, jitter=1.0)
                await scheduler.sleep(backoff.delay_ns(self._failures, scheduler.random()))
        finally:
            self._waiters = None
            for waiter in list(waiters):
                waiter.set()

    def _store(self, token: str) -> None:
        self._token, self._failures = token, 0
        self._logins += 1
