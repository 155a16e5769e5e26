"""Caches the authentication token that is sent with every etcd request.

etcd forgets a token when it restarts, or when the token has been unused for `--auth-token-ttl`. When that happens, many
requests fail at once. Only one of the failed requests fetches a new token, and the others wait for that token.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from palm.errors import AuthRefused, RegistryUnavailable
from palm.runtime.etcd.connection import Event, Scheduler
from palm.runtime.etcd.failures import AuthDisabled

REJECTION_CACHE_NS = 30_000_000_000
"""How long to wait before sending a password again after etcd has rejected it. The wait is needed because each password
check costs etcd 0.1 s of CPU time.
"""


class TokenCache:
    """A cache for the etcd authentication token.

    The `authenticate` callback takes a timeout in nanoseconds and returns a new token. Pass None instead of a callback
    if the client has no credentials.
    """

    def __init__(self, scheduler: Scheduler, authenticate: Callable[[int], Awaitable[str]] | None) -> None:
        self._scheduler = scheduler
        self._authenticate = authenticate
        self._token: str | None = None
        self._rejection = ""
        self._rejected_at = 0
        self._waiters: list[Event] | None = None
        """One event for each caller that is waiting for a new token, or None if no token is being fetched."""

    @property
    def has_credentials(self) -> bool:
        return self._authenticate is not None

    async def get(self, deadline: int, stale: str | None = None) -> str:
        """Return an authentication token, or "" if none is needed.

        A new token is fetched if the cached token equals `stale`. Raises `AuthRefused` if etcd rejects the password.
        After a rejected password, the old token stays in the cache, because older releases of etcd still accept that
        token for lease renewals.
        """
        if self._authenticate is None:
            return ""
        while self._token is None or self._token == stale:
            if self._waiters is not None:
                await self._wait(self._waiters, deadline)
                continue
            waiters = self._waiters = []
            try:
                self._token = await self._fetch(self._authenticate, deadline)
                break
            finally:
                self._waiters = None
                for waiter in waiters:
                    waiter.set()
        return self._token

    async def _wait(self, waiters: list[Event], deadline: int) -> None:
        if self._scheduler.now() >= deadline:
            raise RegistryUnavailable("etcd did not answer Authenticate in time")
        done = self._scheduler.event()
        waiters.append(done)
        timer = self._scheduler.call_at(deadline, done.set)
        try:
            await done.wait()
        finally:
            timer.cancel()

    async def _fetch(self, authenticate: Callable[[int], Awaitable[str]], deadline: int) -> str:
        now = self._scheduler.now()
        if self._rejection and now < self._rejected_at + REJECTION_CACHE_NS:
            raise AuthRefused(self._rejection)
        try:
            return await authenticate(deadline - now)
        except AuthDisabled:
            return ""
        except AuthRefused as error:
            self._rejection, self._rejected_at = str(error), self._scheduler.now()
            raise
