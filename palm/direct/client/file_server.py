"""Receives the file calls of a shipped job's workers, runs them on threads, and replies. `grant` decides on each."""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Sequence

from msgspec.structs import replace

from palm.connectors.files.sink.file_sink import FileSink
from palm.connectors.files.storage.locations import Location, without_secrets
from palm.core.message import Peer
from palm.direct.client.grant import Grant
from palm.direct.client.served_sink import ServedSink
from palm.direct.client.served_source import ServedSource
from palm.direct.messages import Place, Shipping, SplitRequest
from palm.named_jobs.sender_context import SenderContext
from palm.wire.monitoring import encode_large_message
from palm.wire.shipping import MAX_CALLS, FileCall, FileReply, FileResult

IN_TRANSIT_BYTES = 32 << 20
"""The most bytes that all workers together have in transit in each direction, and so in the client's memory."""

MAX_THREADS = 16
"""How many calls use the storage at once. A bucket needs several, because each request waits for a round trip."""

MAX_UNGROUPED_FILES = 16
"""Workers may use a `Group` only for a split with more files than this. A smaller split would save few calls."""


class _Received(NamedTuple):
    peer: Peer
    call: FileCall
    grant: Grant
    received_at: int


class FileServer:
    """Serves the files of one run. The job's threads call the public methods, and the event loop never waits."""

    def __init__(self, context: SenderContext, source: Location, sinks: Sequence[FileSink]) -> None:
        core = context.client.core
        self._threads = context.threads
        self._server = context.route[0].server
        self._spawn = core.world.spawn
        self._engine = core.run_steps(core.connect)
        self._host = self._engine.host
        self._source = ServedSource(source)
        self._sinks = [ServedSink(sink.location, sink.scratch) for sink in sinks]
        self._grants: dict[int, tuple[bytes, Grant]] = {}
        """The token and grant of each split in flight, by its sequence number."""
        self._is_closed = False
        self._pending: dict[Peer, list[int]] = {}
        """The numbers of each worker's calls that are waiting or running."""
        self._waiting = deque[_Received]()
        self._running = 0

    def offer(self, sequence: int, request: SplitRequest, workers: int) -> SplitRequest:
        """Serve a split's files until `withdraw`, and return the request to send for it."""
        token = os.urandom(16)
        grant = Grant(request, self._source, self._sinks)
        self._grants[sequence] = token, grant
        self._engine.inbox.file_servers[token] = partial(self._on_call, grant)
        if self._is_closed:  # on another thread, which may have missed this split
            self._revoke(token, grant)
        # A group's operations start one after another, but the requests to a remote source must overlap.
        takes_groups = self._source.location.is_local and len(request.split.ranges) > MAX_UNGROUPED_FILES
        shipping = Shipping(
            token=token,
            source=_place_of(self._source.location),
            sinks=[_place_of(sink.location) for sink in self._sinks],
            window_bytes=IN_TRANSIT_BYTES // max(1, workers),
            takes_groups=takes_groups,
        )
        targets = [replace(target, url=without_secrets(target.url)) for target in request.targets]
        return replace(request, shipping=shipping, url=without_secrets(request.url), targets=targets)

    def withdraw(self, sequence: int) -> Grant:
        """Stop serving a split that has ended, and return its closed grant."""
        token, grant = self._grants[sequence]
        self._revoke(token, grant)
        del self._grants[sequence]
        return grant

    def close(self) -> None:
        """Stop serving all splits, before the sinks delete their hidden directories."""
        self._is_closed = True
        for token, grant in list(self._grants.values()):
            self._revoke(token, grant)
        self._source.close()

    def _revoke(self, token: bytes, grant: Grant) -> None:
        self._engine.inbox.file_servers.pop(token, None)
        grant.close()

    def _on_call(self, grant: Grant, peer: Peer, call: FileCall) -> None:
        if self._threads.is_stopping or not self._is_worker(peer):
            return
        received = _Received(peer, call, grant, self._host.now())
        pending = self._pending.setdefault(peer, [])
        if call.operation is None:
            self._reply(received, FileResult())
        elif len(pending) < MAX_CALLS:  # otherwise it counts as lost, and is repeated
            pending.append(call.number)
            self._waiting.append(received)
            self._start_next()

    def _is_worker(self, peer: Peer) -> bool:
        if peer in self._pending:
            return True
        instances = (link.instance for link in self._engine.node.connected())
        return any(instance.peer == peer and instance.server == self._server for instance in instances)

    def _start_next(self) -> None:
        if not self._waiting or self._running == MAX_THREADS:
            return
        received = self._waiting.popleft()
        self._running += 1
        try:
            self._spawn("files", partial(self._perform, received))
        except RuntimeError as error:  # the process is at its limit of threads, or is exiting
            self._host.call_soon(partial(self._on_done, received, FileResult(error=f"the client {error}")))

    def _perform(self, received: _Received) -> None:
        assert received.call.operation is not None, "a probe needs no thread"
        result = received.grant.perform(received.call.operation)
        with suppress(RuntimeError):  # the client has closed its event loop
            self._host.submit(partial(self._on_done, received, result))

    def _on_done(self, received: _Received, result: FileResult) -> None:
        self._running -= 1
        self._pending[received.peer].remove(received.call.number)
        if not self._threads.is_stopping:
            self._reply(received, result)
            self._start_next()

    def _reply(self, received: _Received, result: FileResult) -> None:
        peer, call, _, received_at = received
        reply = FileReply(call.token, call.number, result, self._pending[peer], self._host.now() - received_at)
        self._host.transport.send(peer, encode_large_message(reply))


def _place_of(location: Location) -> Place:
    return Place(location.root, location.pattern, location.has_buckets)
