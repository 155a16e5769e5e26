"""An etcd watch that survives broken connections by opening a new stream at the revision where the previous one
stopped.
"""

from __future__ import annotations

from collections.abc import Callable

from palm.errors import AuthRefused, Compacted, RegistryError, RegistryRefused
from palm.ports.host import Task
from palm.ports.registry import WatchEvent
from palm.runtime.etcd import records
from palm.runtime.etcd.attempts import explain
from palm.runtime.etcd.batches import Batches
from palm.runtime.etcd.calls import RETRY_BACKOFF, Calls
from palm.runtime.etcd.connection import Event, WatchStream
from palm.runtime.etcd.endpoints import Endpoint
from palm.runtime.etcd.failures import TIMED_OUT, Failure, classify
from palm.wire import etcd as wire


class EtcdWatch:
    """Implements `palm.ports.registry.Watch`. No request is sent to etcd until iteration starts.

    A background task reads the stream, so the code that iterates over the watch can be cancelled without losing events.
    The background task reads at most one batch of events ahead.
    """

    def __init__(self, calls: Calls, prefix: str, after: int, on_end: Callable[[EtcdWatch], None]) -> None:
        self._calls = calls
        self._scheduler = calls.scheduler
        self._prefix = prefix
        self._key, self._range_end = records.prefix_range(prefix)
        self._batches = Batches(after)
        self._on_end = on_end
        self._cluster_id = calls.cluster_id  # of the listing that `after` most likely comes from
        self._task: Task | None = None
        self._is_closed = False
        self._unread: tuple[WatchEvent, ...] | Exception | None = None
        self._changed: Event | None = None
        """An event that is set when `_unread` changes. Both the consumer of the watch and the background task wait on
        this event.
        """
        self._denied_token: str | None = None
        # Consecutive streams that failed: in any way, for lack of permission, and because of a certificate.
        self._failures = self._denials = self._tls_rejections = 0

    def __aiter__(self) -> EtcdWatch:
        return self

    async def __anext__(self) -> tuple[WatchEvent, ...]:
        if self._task is None and not self._is_closed:
            self._task = self._scheduler.spawn(self._run(), f"watch {self._prefix!r}")
        while self._unread is None and not self._is_closed:
            await self._wait_for_change()
        item, self._unread = self._unread, None
        if item is None:
            raise StopAsyncIteration
        if isinstance(item, Exception):
            await self.aclose()
            raise item
        self._notify()
        return item

    async def aclose(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task, self._unread, self._is_closed = None, None, True
        self._on_end(self)
        self._notify()

    async def _deliver(self, item: tuple[WatchEvent, ...] | Exception) -> None:
        while self._unread is not None:
            await self._wait_for_change()
        if not self._is_closed:
            self._unread = item
            self._notify()

    async def _wait_for_change(self) -> None:
        if self._changed is None:
            self._changed = self._scheduler.event()
        await self._changed.wait()

    def _notify(self) -> None:
        changed, self._changed = self._changed, None
        if changed is not None:
            changed.set()

    async def _run(self) -> None:
        try:
            while True:
                try:
                    await self._watch_once()
                except RegistryError as error:
                    if error.definite or self._calls.endpoints.is_closed:
                        raise
                self._failures += 1
                await self._scheduler.sleep(RETRY_BACKOFF.delay_ns(self._failures, self._scheduler.random()))
        except Exception as error:  # the reader raises it
            await self._deliver(error)

    async def _watch_once(self) -> None:
        """Open one watch stream and read from it until it breaks. Raises an error with `definite` set if opening
        another stream would not help.
        """
        calls = self._calls
        token = await calls.tokens.get(self._scheduler.now() + calls.probe_ns, stale=self._denied_token)
        self._denied_token = None
        endpoint, sent_at = calls.endpoints.current, self._scheduler.now()
        request = wire.WatchCreateRequest(
            key=self._key, range_end=self._range_end, start_revision=self._batches.resume_at, fragment=True
        )
        stream = endpoint.connection.watch(request, token)
        endpoint.watches += 1
        try:
            failure = await self._follow(endpoint, stream)
        finally:
            endpoint.watches -= 1
            stream.close()
            self._batches.drop_incomplete()
        if failure.is_response and issubclass(failure.error, AuthRefused):
            # etcd 3.4 and 3.5.1 report an expired token as "permission denied". Only a new token tells them apart.
            self._denials += 1
            self._denied_token = token
            is_final = self._denials > 1 or not calls.tokens.has_credentials
        elif failure.is_response:
            is_final = True
        else:
            self._denials = 0
            is_rejected = failure.is_tls_rejection and endpoint.responded_at is None
            self._tls_rejections = self._tls_rejections + 1 if is_rejected else 0
            is_final = self._tls_rejections >= len(calls.endpoints)
            if failure is TIMED_OUT:
                calls.tokens.on_timeout(token)
            await calls.endpoints.on_failure(endpoint, failure, sent_at)
        if is_final:
            error = AuthRefused if issubclass(failure.error, AuthRefused) else RegistryRefused
            reason = explain(failure, request)
            raise error(f"etcd at {endpoint.name} refused to watch {self._prefix!r}: {reason}") from failure.cause

    async def _follow(self, endpoint: Endpoint, stream: WatchStream) -> Failure:
        """Deliver the stream's events, and return the failure that ends it."""
        response = await stream.read(self._calls.probe_ns)
        while not isinstance(response, Failure):
            endpoint.responded_at = self._scheduler.now()
            if response.compact_revision:
                raise self._compacted(
                    f"etcd has compacted its history up to revision {response.compact_revision}",
                    response.compact_revision,
                )
            if response.canceled:
                return classify("UNAVAILABLE", response.cancel_reason or "etcd cancelled the watch")
            if response.created:
                self._calls.endpoints.monitor(endpoint)
                await self._check_same_store(response.header)
                self._failures = self._denials = self._tls_rejections = 0
            if batch := self._batches.feed(response.events, more=response.fragment):
                await self._deliver(batch)
            response = await stream.read()
        return response

    async def _check_same_store(self, header: wire.ResponseHeader) -> None:
        """Raise `Compacted` if etcd has lost its data or was replaced by another etcd cluster. In both cases the watch
        cannot resume, because its revision numbers refer to the old data.
        """
        delivered = self._batches.resume_at - 1
        if header.revision < delivered and self._cluster_id in (0, header.cluster_id):
            # This member may only be lagging. A read through the quorum settles it.
            request = wire.RangeRequest(key=self._key, range_end=self._range_end, count_only=True)
            header = (await self._calls.send(wire.RANGE, request)).header
        if header.revision < delivered or self._cluster_id not in (0, header.cluster_id):
            raise self._compacted(
                f"etcd was reset or replaced: another store now answers, at revision {header.revision}"
            )
        self._cluster_id = header.cluster_id

    def _compacted(self, reason: str, compact_revision: int = 0) -> Compacted:
        return Compacted(
            f"the watch of {self._prefix!r} cannot resume from revision {self._batches.resume_at}: {reason}; "
            "list again and watch from there",
            compact_revision=compact_revision,
        )
