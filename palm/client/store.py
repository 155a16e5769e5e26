"""The clients of a server's key-value store: `Store`, and `AsyncStore` for coroutines.

An operation is a message to the server's leader, with identity, retries and deadline like any other. What both classes
share is in `Operations`, as steps (see `palm.client.client_core`).
"""

from __future__ import annotations

from typing import Any, AsyncIterator, Awaitable, Callable, Generic, Iterator, Literal, NamedTuple, Self, TypeVar

from palm.client.client_core import CALL_TIMEOUT_S, ClientCore, Steps, Wake, check_seconds
from palm.core.store_data.protocol import FUNCTION, WRITES, Code, Op, Reply, Request, WriteResult, denial_reason
from palm.core.text.names import check_name
from palm.errors import PalmError, StoreRefused, StoreUnavailable, WaitTimeout, WatchGap
from palm.wire.store import read_reply, write_request

RETRY_INTERVAL_S = 0.05
"""How long to wait before a store that cannot serve is asked again. It has waited itself before it said so."""

DIAGNOSIS_S = 2.5
"""A store that cannot serve holds a read for 2 s before it says why."""

Value = TypeVar("Value")


class Version(NamedTuple):
    """A moment of a store. `number` counts its writes. `epoch` grows when the store begins anew."""

    epoch: int
    number: int


class Change(NamedTuple):
    """One change that a watch saw. "set" has the whole new value. "drop" says that every key with the prefix `key` was
    deleted. To continue after this change, watch from its `version`."""

    kind: Literal["set", "delete", "drop"]
    key: str
    value: bytes
    version: Version


class Operations:
    """The steps of all operations, on the keys of one session or of the whole store."""

    def __init__(self, core: ClientCore, server: str, prefix: str, timeout: float | None) -> None:
        self.core = core
        self.server = check_name("server", server)
        self.prefix = prefix
        self.timeout = check_seconds("timeout", timeout)
        self._route: str = f"{server}.{FUNCTION}"

    def get(self, wake: Wake, key: str) -> Steps[bytes | None]:
        reply = yield from self._request(wake, Request(Op.GET, self._key(key)))
        return None if reply.code == Code.MISSING else reply.value

    def set(self, wake: Wake, value: bytes, key: str | None) -> Steps[str]:
        if isinstance(value, str) and isinstance(key, bytes):
            raise TypeError(
                f"the store of {self.server!r} got the key {value!r:.200} as its value: set takes the value first, "
                "put(key, value) the key"
            )
        made = key is None
        full = self.prefix if key is None else self._key(key)
        reply = yield from self._request(wake, Request(Op.SET, full, self._bytes(value, key), made))
        return reply.key[len(self.prefix) :]

    def append(self, wake: Wake, value: bytes, key: str) -> Steps[int]:
        reply = yield from self._request(wake, Request(Op.APPEND, self._key(key), self._bytes(value, key)))
        return reply.size

    def delete(self, wake: Wake, key: str) -> Steps[bool]:
        reply = yield from self._request(wake, Request(Op.DELETE, self._key(key)))
        return reply.code == Code.OK

    def drop(self, wake: Wake) -> Steps[int]:
        reply = yield from self._request(wake, Request(Op.DROP, self.prefix))
        return reply.size

    def keys(self, wake: Wake, prefix: str) -> Steps[list[str]]:
        full = self.prefix + self._text(prefix, "prefix")
        keys: list[str] = []
        while True:
            reply = yield from self._request(wake, Request(Op.LIST, full, start=keys[-1] if keys else ""))
            keys += reply.keys
            if not reply.more or not reply.keys:
                return [key[len(self.prefix) :] for key in keys]

    def now(self, wake: Wake) -> Steps[Version]:
        reply = yield from self._request(wake, Request(Op.WATCH, self.prefix))
        return Version(reply.epoch, reply.version)

    def changes(self, wake: Wake, prefix: str, after: Version) -> Steps[tuple[list[Change], Version]]:
        """The changes after that version, and the version to continue from. May be empty after a while."""
        full = self.prefix + self._text(prefix, "prefix")
        reply = yield from self._request(wake, Request(Op.WATCH, full, after=after.number, epoch=after.epoch))
        changes = [self._change(change, reply.epoch) for change in reply.changes]
        return changes, Version(reply.epoch, reply.version)

    def _change(self, change: WriteResult, epoch: int) -> Change:
        key = change.key[len(self.prefix) :] if change.key.startswith(self.prefix) else ""
        return Change(change.kind, key, bytes(change.value), Version(epoch, change.version))

    def _key(self, key: str) -> str:
        if not self._text(key, "key"):
            raise StoreRefused(f"a key of the store of {self.server!r} is 1 to 512 bytes of text, this one is empty")
        return self.prefix + key

    def _text(self, text: object, what: str) -> str:
        if not isinstance(text, str):
            hint = ": decode it, e.g. key.decode()" if isinstance(text, bytes) else ", e.g. str(key)"
            kind = type(text).__name__
            raise TypeError(f"a {what} of the store of {self.server!r} is {kind}, text (str) is needed{hint}")
        return text

    def _bytes(self, value: object, key: str | None) -> bytes:
        if not isinstance(value, bytes):
            hint = ": encode it, e.g. text.encode()" if isinstance(value, str) else ""
            raise TypeError(
                f"the value for {key!r:.200} in the store of {self.server!r} is {type(value).__name__}, "
                f"bytes are needed{hint}"
            )
        return value

    def _request(self, wake: Wake, request: Request) -> Steps[Reply]:
        """Send a request, and repeat it while the store cannot serve and there is time left."""
        wrong = denial_reason(request)
        if wrong:
            raise StoreRefused(f"store of {self.server!r}: {wrong}")
        limit_s = self.timeout or self.core.timeout or CALL_TIMEOUT_S
        payload = write_request(request)
        engine = yield from self.core.connect(wake)
        begin = engine.host.now()
        waits_for = ""
        writes = request.op in WRITES
        while True:
            left_s = limit_s - (engine.host.now() - begin) / 1e9
            if left_s <= 0:
                raise StoreUnavailable(f"{waits_for} (waited {limit_s:g} s)")
            try:
                # Of a write's time something is left to ask why it was not answered.
                call_s = max(0.75 * left_s, left_s - DIAGNOSIS_S) if writes else left_s
                raw = yield from self.core.call(wake, self._route, payload, call_s)
            except WaitTimeout as error:
                why = (yield from self._diagnose(wake, left_s - call_s)) if writes else waits_for
                if why:
                    raise StoreUnavailable(f"{why} (waited {limit_s:g} s)") from error
                raise
            reply = read_reply(raw)
            if reply.code == Code.REFUSED:
                raise StoreRefused(reply.text)
            if reply.code == Code.GAP:
                raise WatchGap(f"watch of {request.key!r:.200} in the store of {self.server!r}: {reply.text}")
            if reply.code != Code.WAITING:
                return reply
            waits_for = reply.text
            yield min(RETRY_INTERVAL_S, max(0.001, left_s))

    def _diagnose(self, wake: Wake, left_s: float) -> Steps[str]:
        """What the store waits for, if it says so. A write may have been done, or may still be."""
        ask = write_request(Request(Op.WATCH))
        try:
            reply = read_reply((yield from self.core.call(wake, self._route, ask, left_s)))
        except PalmError:
            return ""
        return f"{reply.text}; the write may be done yet" if reply.code == Code.WAITING else ""


def changes_in(store: _StoreBase, prefix: str, after: Version) -> Any:
    """`Operations.changes` of a `Store`; of an `AsyncStore` it is to be awaited."""
    return store._perform(lambda wake: store._operations.changes(wake, prefix, after))


Perform = Callable[[Callable[[Wake], Steps[Any]]], Any]
"""Runs steps, and returns their value or an awaitable of it."""


class _StoreBase:
    def __init__(self, operations: Operations, perform: Perform) -> None:
        self._operations = operations
        self._perform = perform

    def _session_operations(self, name: str) -> Operations:
        mine = self._operations
        prefix = f"{mine.prefix}{check_name('session', name)}/"
        return Operations(mine.core, mine.server, prefix, mine.timeout)


class Store(_StoreBase):
    """The key-value store of a server. Keys are text, values bytes. Made by `client.store("my_server")`.

    Each operation is linearizable for its key: it happens at one moment between call and return, whichever instance
    leads. `timeout` (seconds) limits each operation. After that, `WaitTimeout` or `StoreUnavailable` says what was
    waited for, and a write may have been done. `StoreRefused` is raised for a key or value over its limit, and for a
    full disk.
    """

    def get(self, key: str) -> bytes | None:
        """The value; None if there is no such key. An empty value is `b""`."""
        value: bytes | None = self._perform(lambda wake: self._operations.get(wake, key))
        return value

    def set(self, value: bytes, key: str | None = None) -> str:
        """Write the value, and return its key. Without a key, the store makes one that is free."""
        made: str = self._perform(lambda wake: self._operations.set(wake, value, key))
        return made

    def put(self, key: str, value: bytes) -> None:
        """Write the value under that key. The same as `set`, with the key first."""
        self.set(value, key)

    def append(self, value: bytes, key: str) -> int:
        """Append to the value of the key, which may be missing. Returns the new length."""
        size: int = self._perform(lambda wake: self._operations.append(wake, value, key))
        return size

    def delete(self, key: str) -> bool:
        """Delete the key. Returns whether there was one."""
        was: bool = self._perform(lambda wake: self._operations.delete(wake, key))
        return was

    def list(self, prefix: str = "") -> list[str]:
        """The keys with that prefix, in order. Read in pages of 1,000 keys, each at one moment."""
        keys: list[str] = self._perform(lambda wake: self._operations.keys(wake, prefix))
        return keys

    def now(self) -> Version:
        """The present version of the store, for `watch(after=...)`."""
        version: Version = self._perform(self._operations.now)
        return version

    def watch(self, prefix: str = "", *, after: Version | None = None, timeout: float | None = None) -> Watch:
        """Iterate over the changes of keys with that prefix, each once and in order, from now on or after a version.

        `timeout` (seconds) limits the wait for the next change; after `WaitTimeout` you may iterate on. None waits for
        ever. Raises `WatchGap` if changes are missing: then list the keys, and watch from there.
        """
        return Watch(self._operations, self._perform, prefix, after or self.now(), timeout)

    def session(self, name: str) -> StoreSession:
        """The store of one session: the keys that begin with `name/`, without that prefix."""
        return StoreSession(self._session_operations(name), self._perform)


class StoreSession(Store):
    """The keys of one session."""

    def drop(self) -> int:
        """Delete every key of the session at once. Returns how many there were."""
        count: int = self._perform(self._operations.drop)
        return count


class _WatchBase(Generic[Value]):
    """The common part of both kinds of watches."""

    def __init__(
        self, operations: Operations, perform: Perform, prefix: str, after: Version | None, timeout: float | None
    ) -> None:
        self._operations = operations
        self._perform = perform
        self._prefix = prefix
        self._timeout = check_seconds("timeout", timeout)
        self._ready: list[Change] = []
        self._version = after
        self._handed = after

    @property
    def version(self) -> Version | None:
        """All changes up to this version were seen. `watch(after=...)` continues from it."""
        return self._handed if self._ready else self._version

    def _next(self, wake: Wake) -> Steps[Change]:
        """The next change."""
        begin: int | None = None
        while not self._ready:
            if self._version is None:
                self._version = self._handed = yield from self._operations.now(wake)
            engine = yield from self._operations.core.connect(wake)
            now = engine.host.now()
            begin = now if begin is None else begin
            if self._timeout is not None and now - begin >= self._timeout * 1e9:
                raise WaitTimeout(
                    f"no change under {self._prefix!r:.200} in the store of {self._operations.server!r} within "
                    f"{self._timeout:g} s"
                )
            self._handed = self._version
            self._ready, self._version = yield from self._operations.changes(wake, self._prefix, self._version)
        change = self._ready.pop(0)
        self._handed = change.version
        return change


class Watch(_WatchBase[Change], Iterator[Change]):
    """An endless iterator of changes."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        change: Change = self._perform(self._next)
        return change


class AsyncStore(_StoreBase):
    """`Store` for coroutines. Made by `AsyncClient.store`."""

    async def get(self, key: str) -> bytes | None:
        """The value; None if there is no such key."""
        return await self._await(lambda wake: self._operations.get(wake, key))

    async def set(self, value: bytes, key: str | None = None) -> str:
        """Write the value, and return its key. Without a key, the store makes one that is free."""
        return await self._await(lambda wake: self._operations.set(wake, value, key))

    async def put(self, key: str, value: bytes) -> None:
        """Write the value under that key. The same as `set`, with the key first."""
        await self.set(value, key)

    async def append(self, value: bytes, key: str) -> int:
        """Append to the value of the key. Returns the new length."""
        return await self._await(lambda wake: self._operations.append(wake, value, key))

    async def delete(self, key: str) -> bool:
        """Delete the key. Returns whether there was one."""
        return await self._await(lambda wake: self._operations.delete(wake, key))

    async def list(self, prefix: str = "") -> list[str]:
        """The keys with that prefix, in order."""
        return await self._await(lambda wake: self._operations.keys(wake, prefix))

    async def now(self) -> Version:
        """The present version of the store, for `watch(after=...)`."""
        return await self._await(self._operations.now)

    def watch(self, prefix: str = "", *, after: Version | None = None, timeout: float | None = None) -> AsyncWatch:
        """Iterate over the changes of keys with that prefix, as `Store.watch` does; without `after`, from the first
        `anext` on."""
        return AsyncWatch(self._operations, self._perform, prefix, after, timeout)

    def session(self, name: str) -> AsyncStoreSession:
        """The store of one session: the keys that begin with `name/`, without that prefix."""
        return AsyncStoreSession(self._session_operations(name), self._perform)

    async def _await(self, steps: Callable[[Wake], Steps[Value]]) -> Value:
        awaitable: Awaitable[Value] = self._perform(steps)
        return await awaitable


class AsyncStoreSession(AsyncStore):
    """The keys of one session."""

    async def drop(self) -> int:
        """Delete every key of the session at once. Returns how many there were."""
        return await self._await(self._operations.drop)


class AsyncWatch(_WatchBase[Change], AsyncIterator[Change]):
    """An endless iterator of changes."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        awaitable: Awaitable[Change] = self._perform(self._next)
        return await awaitable
