"""`Store` and `AsyncStore`, the handles on a server's key-value store."""

from __future__ import annotations

from typing import Any, AsyncIterator, Awaitable, Callable, Iterator, TypeVar

from palm.core.store_data.protocol import Ttl
from palm.core.text.names import check_name
from palm.errors import WaitTimeout
from palm.messaging.options import check_seconds
from palm.messaging.steps import Steps, Wake
from palm.messaging.store.operations import RETRY_INTERVAL_S as RETRY_INTERVAL_S
from palm.messaging.store.operations import Change as Change
from palm.messaging.store.operations import StoreOperations as StoreOperations
from palm.messaging.store.operations import Version as Version
from palm.messaging.store.operations import ttl_ms
from palm.runtime.user_code.envelope import CURRENT

Value = TypeVar("Value")


def changes_in(store: _StoreBase, prefix: str, after: Version) -> Any:
    """Return a store's changes after a version, and the version to resume from. If `store` is an `AsyncStore`, the
    return value must be awaited.
    """
    return store._run_steps(lambda wake: store._operations.changes(wake, prefix, after))


def give_up_replicas(store: Store) -> None:
    """Have a store continue without the replicas that it is waiting for. Raises StoreRefused if it is not waiting."""
    store._run_steps(store._operations.give_up)


RunSteps = Callable[[Callable[[Wake], Steps[Any]]], Any]
"""A function that drives a `Steps` generator, and returns its result or an awaitable of that result."""


class _StoreBase:
    """The state that `Store` and `AsyncStore` share."""

    def __init__(self, operations: StoreOperations, perform: RunSteps) -> None:
        self._operations = operations
        self._run_steps = perform

    def _session_operations(self, name: str, ttl: float | None) -> StoreOperations:
        parent = self._operations
        prefix = f"{parent.prefix}{check_name('session', name)}/"
        operations = StoreOperations(parent.core, parent.server, prefix, parent.timeout, parent.attach)
        operations.session_ttl = parent.session_ttl if ttl is None else Ttl(session=prefix, session_ms=ttl_ms(ttl))
        return operations


class Store(_StoreBase):
    """A server's replicated key-value store. Get it from `Client.store`, or from `self.store` in a server.

    Keys are strings of up to 512 bytes, and values are bytes of up to 16 MiB. Operations on a key are linearizable,
    even during a failover.

    Any operation can raise `StoreUnavailable` or `WaitTimeout` if the store does not answer in time. A write that times
    out may still take effect. A write that exceeds a limit, including that of 1 GiB for the whole store, raises
    `StoreRefused`.

    Replacing a value also replaces its `ttl`, but `append` and `increment` keep it, so a counter expires `ttl` seconds
    after its first increment. The leader measures expiry from the wall clock at its election. Expiry times survive a
    failover and a restart.

    Example:
        store = client.store("guests")
        store.put("ann", b"table 4")
        assert store.get("ann") == b"table 4"
    """

    def get(self, key: str) -> bytes | None:
        """Read a value.

        Args:
            key: The key to read.

        Returns:
            The value, or None if the key does not exist.

        Raises:
            StoreRefused: The key is empty or too long.
        """
        return self._run(lambda wake: self._operations.get(wake, key))

    def set(self, value: bytes, key: str | None = None, *, ttl: float | None = None) -> str:
        """Write a value, optionally under a generated key. Prefer `put` if you have a key.

        Args:
            value: The value to write.
            key: The key. If `key` is None, the store generates an unused key.
            ttl: Seconds after which the key is deleted. If `ttl` is None, the key never expires, even if an earlier
                write gave the key a ttl.

        Returns:
            The key.

        Raises:
            StoreRefused: The key or value is too large, or a disk is full.
        """
        return self._run(lambda wake: self._operations.set(wake, value, key, ttl))

    def put(self, key: str, value: bytes, *, ttl: float | None = None) -> None:
        """Write a value, replacing any previous one.

        Args:
            key: The key to write.
            value: The new value.
            ttl: Seconds after which the key is deleted. If `ttl` is None, the key never expires, even if an earlier
                write gave the key a ttl.

        Raises:
            StoreRefused: The key or value is too large, or a disk is full.
        """
        self.set(value, key, ttl=ttl)

    def put_if_absent(self, key: str, value: bytes, *, ttl: float | None = None) -> bool:
        """Write a value only if the key does not exist.

        Args:
            key: The key to create.
            value: Its value.
            ttl: Seconds after which the new key is deleted. None keeps it forever.

        Returns:
            True if the value was written.

        Raises:
            StoreRefused: The key or value is too large, a disk is full, or a replica is too old.
        """
        return self.compare_and_set(key, None, value, ttl=ttl)

    def compare_and_set(self, key: str, expected: bytes | None, value: bytes, *, ttl: float | None = None) -> bool:
        """Write a value only if the key's current value equals `expected`.

        Args:
            key: The key to write.
            expected: The value that the key must have, or None if it must not exist.
            value: The new value.
            ttl: Seconds after which the key is deleted. If `ttl` is None, the key never expires, even if an earlier
                write gave the key a ttl.

        Returns:
            True if the value was written.

        Raises:
            StoreRefused: `expected` and `value` together exceed 16 MiB, a disk is full, or a replica is too old.
        """
        return self._run(lambda wake: self._operations.compare_and_set(wake, key, expected, value, ttl))

    def increment(self, key: str, amount: int = 1, *, ttl: float | None = None) -> int:
        """Add to a counter atomically. A missing key counts as 0, and the value is stored in decimal, as in `b"42"`.

        In a server function, the increment is applied once even if the message runs twice, and both runs get the same
        result. This exactly-once guarantee does not apply in reductions or in functions that are declared with `batch`.

        The store recognizes a repeat by the message, the key, and how often that run has already incremented the key. A
        task is one message through all its retries and replays, and so is a record of a named job, however often the
        job is resumed. A repeated call, including a nested one, is a new message. If a task reads
        `self.message.progress`, it continues with the counts that it had when it set that checkpoint.

        The store remembers each increment until its message has finished, and may then refuse further increments for
        that message. It remembers at most 100,000 increments of 16,384 jobs and discards the oldest, which is the only
        way that those of tasks and named jobs are forgotten.

        Args:
            key: The counter's key.
            amount: The number to add, which may be negative.
            ttl: Seconds after which the key is deleted. `ttl` applies only if this increment creates the key.

        Returns:
            The new value.

        Raises:
            StoreRefused: The value or the result is not a signed 64-bit integer, a disk is full, or a replica is
                too old.
        """
        return self._run(lambda wake: self._operations.increment(wake, key, amount, ttl))

    def append(self, value: bytes, key: str) -> int:
        """Append to a value atomically. A missing key is created.

        Args:
            value: The bytes to append.
            key: The key to append to.

        Returns:
            The new length of the value in bytes.

        Raises:
            StoreRefused: The key or the resulting value is too large, or a disk is full.
        """
        return self._run(lambda wake: self._operations.append(wake, value, key))

    def delete(self, key: str) -> bool:
        """Delete a key.

        Args:
            key: The key to delete.

        Returns:
            True if the key existed.

        Raises:
            StoreRefused: The key is empty or too long.
        """
        return self._run(lambda wake: self._operations.delete(wake, key))

    def list(self, prefix: str = "") -> list[str]:
        """List keys. The keys are read in pages of 1,000, so a list of more than 1,000 keys is not a consistent
        snapshot.

        Args:
            prefix: List only the keys that start with this.

        Returns:
            The keys in sorted order.
        """
        return self._run(lambda wake: self._operations.keys(wake, prefix))

    def now(self) -> Version:
        """Get the store's current version.

        Returns:
            A version to pass to `watch(after=...)`.
        """
        return self._run(self._operations.now)

    def watch(self, prefix: str = "", *, after: Version | None = None, timeout: float | None = None) -> Watch:
        """Watch keys for changes. Each change is reported once, in order.

        The iterator raises `WatchGap` if it has fallen too far behind. In that case, list the keys again and start a
        new watch. Each replica keeps the last 65,536 changes, up to 64 MiB. Until that history is full, an instance
        grows by about 1 KiB for each write, even if its store stays empty. This is not a leak.

        Args:
            prefix: Watch only the keys that start with this.
            after: Report the changes after this version. Defaults to the current version.
            timeout: Seconds to wait for each change before the iterator raises `WaitTimeout`, after which you can
                continue iterating. None waits forever.

        Returns:
            An endless iterator of changes. Each has a `kind` (`"set"`, `"delete"`, or `"drop"` for a whole
            session), a `key`, a `value` and a `version`.

        Example:
            for change in store.watch("guest/"):
                print(change.kind, change.key)
        """
        return Watch(self._operations, self._run_steps, prefix, after or self.now(), timeout)

    def session(self, name: str, *, ttl: float | None = None) -> StoreSession:
        """Get a view of the keys that start with `name/`, with that prefix hidden.

        Args:
            name: The session's name: up to 128 letters, digits, `_` or `-`.
            ttl: The session's time to live in seconds. All of the session's keys are deleted this long after the last
                write through this view.

        Returns:
            A store with one extra method, `drop()`, which deletes all of the session's keys and returns their number.

        Raises:
            palm.errors.BadRequest: The name or the ttl is invalid.
        """
        return StoreSession(self._session_operations(name, ttl), self._run_steps)

    def _run(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        value: Value = self._run_steps(steps)
        return value


class StoreSession(Store):
    """A view of the keys of one session."""

    def drop(self) -> int:
        """Delete all of the session's keys atomically, and return how many there were."""
        return self._run(self._operations.drop)


class _WatchBase:
    """The logic that `Watch` and `AsyncWatch` share."""

    def __init__(
        self,
        operations: StoreOperations,
        run_steps: RunSteps,
        prefix: str,
        after: Version | None,
        timeout: float | None,
    ) -> None:
        self._operations = operations
        self._run_steps = run_steps
        self._prefix = prefix
        self._timeout = check_seconds("timeout", timeout)
        self._pending: list[Change] = []
        self._version = after
        self._reported_version = after

    @property
    def version(self) -> Version | None:
        """The version up to which all changes have been reported. Pass it to `watch(after=...)` to resume."""
        return self._reported_version if self._pending else self._version

    def _next(self, wake: Wake) -> Steps[Change]:
        """Wait for the next change."""
        started_ns: int | None = None
        while not self._pending:
            if self._version is None:
                self._before_request()
                version = yield from self._operations.now(wake)
                self._version = self._version or version  # another reader may have begun meanwhile
            engine = yield from self._operations.core.connect(wake)
            now = engine.host.now()
            started_ns = now if started_ns is None else started_ns
            if self._timeout is not None and now - started_ns >= self._timeout * 1e9:
                raise WaitTimeout(
                    f"no change under {self._prefix!r:.200} in the store of {self._operations.server!r} within "
                    f"{self._timeout:g} s"
                )
            self._before_request()
            version = self._version
            found = yield from self._operations.changes(wake, self._prefix, version)
            if self._version == version and not self._pending:  # or else another reader has received these changes
                self._reported_version = version
                self._pending, self._version = found
        change = self._pending.pop(0)
        self._reported_version = change.version
        return change

    def _before_request(self) -> None:
        """Called before each request to the store, which replies within about 2 s even if nothing changes."""


class Watch(_WatchBase, Iterator[Change]):
    """An endless iterator of a store's changes."""

    def __next__(self) -> Change:
        change: Change = self._run_steps(self._next)
        return change

    def _before_request(self) -> None:
        # Only a blocking watch needs this, because an asynchronous generator's task is cancelled instead.
        work = CURRENT.get()
        if work is not None and work.close_if_abandoned is not None:
            work.close_if_abandoned()


class AsyncStore(_StoreBase):
    """The asyncio version of `Store`. Get it from `AsyncClient.store`, or from `self.astore` in a server."""

    async def get(self, key: str) -> bytes | None:
        """Read a value. See `Store.get`."""
        return await self._await(lambda wake: self._operations.get(wake, key))

    async def set(self, value: bytes, key: str | None = None, *, ttl: float | None = None) -> str:
        """Write a value, optionally under a generated key. See `Store.set`."""
        return await self._await(lambda wake: self._operations.set(wake, value, key, ttl))

    async def put(self, key: str, value: bytes, *, ttl: float | None = None) -> None:
        """Write a value, replacing any previous one. See `Store.put`."""
        await self.set(value, key, ttl=ttl)

    async def put_if_absent(self, key: str, value: bytes, *, ttl: float | None = None) -> bool:
        """Write a value only if the key does not exist. See `Store.put_if_absent`."""
        return await self.compare_and_set(key, None, value, ttl=ttl)

    async def compare_and_set(
        self, key: str, expected: bytes | None, value: bytes, *, ttl: float | None = None
    ) -> bool:
        """Write a value only if the key's current value equals `expected`. See `Store.compare_and_set`."""
        return await self._await(lambda wake: self._operations.compare_and_set(wake, key, expected, value, ttl))

    async def increment(self, key: str, amount: int = 1, *, ttl: float | None = None) -> int:
        """Add to a counter atomically. See `Store.increment`."""
        return await self._await(lambda wake: self._operations.increment(wake, key, amount, ttl))

    async def append(self, value: bytes, key: str) -> int:
        """Append to a value atomically. See `Store.append`."""
        return await self._await(lambda wake: self._operations.append(wake, value, key))

    async def delete(self, key: str) -> bool:
        """Delete a key. See `Store.delete`."""
        return await self._await(lambda wake: self._operations.delete(wake, key))

    async def list(self, prefix: str = "") -> list[str]:
        """List keys in sorted order. See `Store.list`."""
        return await self._await(lambda wake: self._operations.keys(wake, prefix))

    async def now(self) -> Version:
        """Get the store's current version. See `Store.now`."""
        return await self._await(self._operations.now)

    def watch(self, prefix: str = "", *, after: Version | None = None, timeout: float | None = None) -> AsyncWatch:
        """Return an async iterator of changes. See `Store.watch`.

        If the `after` argument is omitted, the iterator reports only the changes made after you start iterating.
        """
        return AsyncWatch(self._operations, self._run_steps, prefix, after, timeout)

    def session(self, name: str, *, ttl: float | None = None) -> AsyncStoreSession:
        """Get a view of the keys of one session. See `Store.session`."""
        return AsyncStoreSession(self._session_operations(name, ttl), self._run_steps)

    async def _await(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        awaitable: Awaitable[Value] = self._run_steps(steps)
        return await awaitable


class AsyncStoreSession(AsyncStore):
    """An asyncio view of the keys of one session."""

    async def drop(self) -> int:
        """Delete all of the session's keys atomically, and return how many there were."""
        return await self._await(self._operations.drop)


class AsyncWatch(_WatchBase, AsyncIterator[Change]):
    """An endless async iterator of a store's changes."""

    async def __anext__(self) -> Change:
        awaitable: Awaitable[Change] = self._run_steps(self._next)
        return await awaitable
