"""Receives the splits of direct jobs in a server's process, and runs each on a thread of its own.

The blocks of ordinary jobs arrive through the same function, and are passed on to `BlockQueue`.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Any, Sequence

import msgspec
from msgspec.structs import replace

from palm.core.effect import Invoke
from palm.core.message import Status
from palm.core.release import old_peer_refusal
from palm.core.text.names import SHIPPED
from palm.direct.messages import Answer, SplitRequest, decode_request, is_from_old_client
from palm.direct.worker.attempt import Attempt
from palm.direct.worker.blocks.queue import BlockQueue
from palm.direct.worker.file_access import FileAccess
from palm.direct.worker.file_channel import FileChannel
from palm.direct.worker.problems import Refused, Step, is_storage_error, problem_of
from palm.direct.worker.shipped_files import ShippedFiles
from palm.direct.worker.storage import drop_connections
from palm.direct.worker.turn import SplitMessage
from palm.direct.worker.worker import Worker
from palm.errors import JobCancelled
from palm.named_jobs.blocks.messages import REQUEST_MARK
from palm.ports.host import Timer
from palm.runtime.user_code.queues.invocation import Invocation

KEEP_CACHE_NS = 30_000_000_000
"""How long after its last split a worker keeps what it has downloaded."""


class SplitQueue:
    """The queue of the built-in functions that run splits. Implements `CallQueue`."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self._context = worker.instance.invoker.context
        self._cache_timer: Timer | None = None
        self._blocks = BlockQueue(worker)

    def submit(self, effect: Invoke) -> None:
        context = self._context
        for sequence, payload in zip(effect.batch.sequences, effect.batch.payloads, strict=True):
            batch = replace(effect.batch, sequences=[sequence], payloads=[payload])
            message = SplitMessage(replace(effect, batch=batch), context.outcomes)
            context.reporter.add(batch.header.target.function, message)
            if isinstance(payload, bytes) and payload.startswith(REQUEST_MARK):
                self._blocks.on_request(message, payload)
                continue
            self._keep_cache()
            context.executor.execute_in_threads(self._run, [message], partial(self._report, message))

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        """End the cancelled blocks. A split starts at once, and notices that it has been cancelled or stopped."""
        self._blocks.close_cancelled()

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Do nothing, because every message starts at once."""

    def _report(self, message: Invocation, _: int, outcome: Any) -> None:
        self._context.reporter.finish_soon(message, [0], [outcome])
        self._keep_cache()
        if self.worker.cache:
            host = self._context.host
            self._cache_timer = host.call_at(host.now() + KEEP_CACHE_NS, self.worker.cache.clear)

    def _keep_cache(self) -> None:
        if self._cache_timer is not None:
            self._cache_timer.cancel()
            self._cache_timer = None

    def _run(self, message: SplitMessage) -> bytes | Status:
        step = Step("a split is invalid")
        batch = message.effect.batch
        # The function alone decides whose files are used, so no request can lead a shipped split to the worker's own.
        run = self._run_shipped if batch.header.target.function == SHIPPED else self._run_direct
        try:
            [payload] = batch.payloads
            assert isinstance(payload, bytes), "no earlier stage has failed"
            if is_from_old_client(payload):
                raise Refused(old_peer_refusal("the client"))
            answer = run(message, decode_request(payload), step)
        except Exception as error:  # the request is malformed or refused
            answer = Answer(problem=problem_of(error, step, has_reconnected=False))
        if isinstance(answer, Status):
            return answer
        answer.peer = self.worker.instance.host.transport.peer
        return msgspec.msgpack.encode(answer)

    def _run_direct(self, message: SplitMessage, request: SplitRequest, step: Step) -> Answer | Status:
        ending = self._attempt(self.worker.allowed, message, request, step)
        if not isinstance(ending, Exception):
            return ending
        has_reconnected = is_storage_error(ending, step) and _reconnect(request)
        return Answer(problem=problem_of(ending, step, has_reconnected=has_reconnected))

    def _run_shipped(self, message: SplitMessage, request: SplitRequest, step: Step) -> Answer | Status:
        if request.shipping is msgspec.UNSET:
            raise Refused("a shipped split must say how to get its files from the client")
        with closing(FileChannel(self.worker, message, request.shipping)) as channel:
            files = ShippedFiles(channel, request.shipping, scope=message.effect.batch.header.job)
            ending = self._attempt(files, message, request, step)
        if not isinstance(ending, Exception):
            return ending
        if channel.ending is not None:
            return channel.ending
        if channel.has_failed and is_storage_error(ending, step):
            # Another worker would do no better. One more attempt outlasts a brief error, or finds the changed file.
            return Answer(problem=replace(problem_of(ending, step, has_reconnected=True), is_local=False))
        return Answer(problem=problem_of(ending, step, has_reconnected=False))

    def _attempt(
        self, access: FileAccess, message: SplitMessage, request: SplitRequest, step: Step
    ) -> Answer | Status | Exception:
        try:
            return Attempt(self.worker, access, message, request, step).run() or Status.BUSY
        except JobCancelled:
            return Status.CANCELLED
        except Exception as error:  # every filesystem and decompressor has its own exceptions
            self.worker.cache.clear()  # a file may have changed while it was downloaded
            return error.with_traceback(None)  # its frames hold the attempt's rows


def _reconnect(request: SplitRequest) -> bool:
    """Drop the connections of a job, whose credentials may have been rotated. Returns whether it has any."""
    dropped = [drop_connections(url) for url in (request.url, *(target.url for target in request.targets))]
    return any(dropped)
