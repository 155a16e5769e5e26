"""Carries the file calls of one attempt at a shipped split to the client, and repeats those that are lost.

Each reply shows which earlier calls are lost, so no data is sent twice only because a link is slow. If no reply
arrives, a probe asks for one.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from statistics import median_high
from typing import NamedTuple

from palm.core.message import Status
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS, RECONNECT_GRACE_NS
from palm.core.text.names import SHIPPED
from palm.direct.messages import Shipping
from palm.direct.worker.storage import StorageError
from palm.direct.worker.transfer_window import TransferWindow
from palm.direct.worker.turn import SplitMessage
from palm.direct.worker.worker import Worker
from palm.ports.host import Signal, Timer
from palm.wire.monitoring import encode_large_message
from palm.wire.shipping import MAX_CALLS, FileCall, FileReply, FileResult, Group, Operation, Read, Write

PROBE_INTERVAL_NS = 250_000_000

MEASURED_READS = 8
"""How many of the latest reads give the speed of the client's storage. A busy client can delay a single one."""

_CLOSED = FileResult(error="the attempt has ended")


class Transfer:
    """An operation that has been started. One thread may wait for it."""

    def __init__(self, operation: Operation, window: TransferWindow, signal: Signal) -> None:
        self.operation = operation
        self.window = window
        self.size_bytes = _size_of(operation)
        self._signal = signal
        self._result: FileResult | None = None

    def finish(self, result: FileResult) -> None:
        self._result = result
        self._signal.set()

    def wait(self) -> FileResult:
        """Raises StorageError whatever has failed, because a reader would take any other error for a damaged file."""
        while self._result is None:
            self._signal.wait(None)
        if self._result.error:
            raise StorageError(self._result.error)
        return self._result


class _Sent(NamedTuple):
    transfer: Transfer
    sent_at: int
    in_transit_bytes: int


class FileChannel:
    """Any thread may call `start` and `close`. All else runs on the event loop.

    Attributes:
        ending: The status for the split's message, if it was cancelled or its client was lost during a transfer.
        has_failed: Whether the client has reported an error of its storage.
        client_read_ns: The median time that the latest reads took in the client, or 0 before the first.
    """

    def __init__(self, worker: Worker, message: SplitMessage, shipping: Shipping) -> None:
        job = message.effect.batch.header.job
        self.ending: Status | None = None
        self.has_failed = False
        self.client_read_ns = 0
        self._read_times_ns = deque[int](maxlen=MEASURED_READS)
        self.read_window, self.write_window = worker.windows_for(job)
        self._worker = worker
        self._instance = worker.instance
        self._host = worker.instance.host
        self._message = message
        self._client = job.client
        self._token = shipping.token
        self._queued = deque[Transfer]()
        self._sent: dict[int, _Sent] = {}
        self._silent_probes = 0
        """The probe intervals since the last reply. Unlike a time, this does not grow while the worker is frozen."""
        self._timer: Timer | None = None
        self._is_closed = False
        self._host.submit(partial(self._open, shipping.window_bytes))

    def start(self, operation: Operation) -> Transfer:
        """Queue an operation without waiting. The caller limits how many it has started."""
        window = self.write_window if isinstance(operation, Write) else self.read_window
        transfer = Transfer(operation, window, self._worker.create_signal())
        self._host.submit(partial(self._enqueue, transfer))
        return transfer

    def close(self) -> None:
        """Fail all transfers from now on, such as those of files that are still being read ahead."""
        self._host.submit(partial(self._end, None))

    def _open(self, window_bytes: int) -> None:
        self.read_window.limit_to(window_bytes)
        self.write_window.limit_to(window_bytes)
        self._instance.monitor.file_receivers[self._client, self._token] = self._on_reply

    def _enqueue(self, transfer: Transfer) -> None:
        if self._is_closed:
            transfer.finish(_CLOSED)
            return
        self._queued.append(transfer)
        self._send_queued()

    def _send_queued(self) -> None:
        while self._queued and len(self._sent) < MAX_CALLS:
            transfer = self._queued[0]
            used_bytes = self._in_transit_bytes(transfer.window)
            total_bytes = used_bytes + transfer.size_bytes
            if used_bytes and total_bytes > transfer.window.size_bytes:
                break
            self._queued.popleft()
            self._sent[self._send(transfer.operation)] = _Sent(transfer, self._host.now(), total_bytes)
        self._set_timer()

    def _in_transit_bytes(self, window: TransferWindow) -> int:
        return sum(sent.transfer.size_bytes for sent in self._sent.values() if sent.transfer.window is window)

    def _send(self, operation: Operation | None) -> int:
        number = next(self._worker.file_call_numbers)
        self._host.transport.send(self._client, encode_large_message(FileCall(self._token, number, operation)))
        return number

    def _on_reply(self, reply: FileReply) -> None:
        self._silent_probes = 0
        if reply.number in self._sent:
            transfer, sent_at, in_transit_bytes = self._sent.pop(reply.number)
            transfer.window.record(transfer.size_bytes, self._host.now() - sent_at - reply.held_ns, in_transit_bytes)
            self.has_failed |= bool(reply.result.error)
            self._record_reads(reply.result)
            transfer.finish(reply.result)
            self._instance.note_split_transfer()
        lost = [number for number in self._sent if number < reply.number and number not in reply.pending]
        for number in reversed(lost):
            self._queued.appendleft(self._sent.pop(number).transfer)
        self._send_queued()

    def _record_reads(self, result: FileResult) -> None:
        """A reply's `held_ns` would include the wait behind other calls, which is longest when groups help most."""
        if times_ns := [one.read_ns for one in result.results or [result] if one.data]:
            self._read_times_ns.extend([sum(times_ns) // len(times_ns)] * len(times_ns))
            self.client_read_ns = median_high(self._read_times_ns)

    def _set_timer(self) -> None:
        if self._sent and self._timer is None:
            self._timer = self._host.call_at(self._host.now() + PROBE_INTERVAL_NS, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._sent:
            return
        if self._message.is_cancelled(0):
            self._end(Status.CANCELLED)
        elif self._is_client_lost():
            self._end(Status.BUSY)  # a client that returns sends the split again
        else:
            self._silent_probes += 1
            self._send(None)
            self._set_timer()

    def _is_client_lost(self) -> bool:
        """A disconnected client may return, so the attempt keeps its rows unless it holds up a drain or another job."""
        instance = self._instance
        is_in_the_way = not instance.can_run(SHIPPED) or instance.invoker.stats_of[SHIPPED].in_flight > 1
        is_hurried = is_in_the_way and not instance.has_caller(self._client)
        patience_ns = RECONNECT_GRACE_NS if is_hurried else FORGET_SILENT_CALLER_NS
        return self._silent_probes * PROBE_INTERVAL_NS >= patience_ns

    def _end(self, ending: Status | None) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self.ending = ending
        self._instance.monitor.file_receivers.pop((self._client, self._token), None)
        for transfer in [*(sent.transfer for sent in self._sent.values()), *self._queued]:
            transfer.finish(_CLOSED)
        self._sent.clear()
        self._queued.clear()


def _size_of(operation: Operation) -> int:
    if isinstance(operation, Write):
        return len(operation.data)
    if isinstance(operation, Group):
        return operation.size_bytes
    return operation.size if isinstance(operation, Read) else 0
