"""Sends blocks to the workers, and asks each block's worker for answers until all of its rows have ended.

The requests are the messages of an ordinary job, which notices when a worker is lost. The rest of such a block goes
row by row, which finds a row that crashes its worker.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass, field, fields
from itertools import compress, count
from typing import Any, Iterable, Protocol, Sequence

import msgspec

from palm.core.event import RowSummary
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.core.message import Instance, Peer
from palm.core.release import RELEASE
from palm.core.route import Route, Stage
from palm.core.text.names import SHIPPED
from palm.messaging.core import ClientCore
from palm.messaging.jobs.runner import JobRunner, MessageMetadata
from palm.named_jobs.blocks.messages import REQUEST_MARK, BlockAnswer, BlockRequest, NewBlock
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.connector import Sink
from palm.named_jobs.progress import Ending, Inputs
from palm.named_jobs.records import NumberedIds
from palm.named_jobs.sender import Segment, SendOptions
from palm.named_jobs.sender_context import SenderContext
from palm.wire.monitoring import InterimAnswer

BLOCKS_PER_WORKER = 4
"""The end of one block leads to the next through three of the client's threads, each of which may wait 5 ms for the
GIL. The other blocks keep the worker busy meanwhile.
"""

MAX_BLOCKS_PER_WORKER = 64
"""The limit that includes the blocks which only wait for a few slow rows or retries. They span about as many
rows as a job that goes row by row can be ahead of its oldest one.
"""

REFRESH_S = 0.25
"""How often the workers are looked up again."""

_decode_answer = msgspec.msgpack.Decoder(BlockAnswer).decode


class BlockSupply(Protocol):
    """The source of a `BlockSender`'s blocks.

    All methods but `on_answer` and `on_returned` are called with the run's lock.
    """

    @property
    def has_no_more_blocks(self) -> bool: ...

    def wants_blocks(self, open_blocks: int) -> bool:
        """Whether to call `take_block` now."""

    def take_block(self) -> Inputs | None:
        """Return the next input, unless there is none, or it does not suit a block."""

    def on_answer(self, answer: BlockAnswer) -> None: ...

    def on_verdict(self, *, is_slow: bool) -> None: ...

    def on_returned(self, inputs: Inputs, sequences: Sequence[int]) -> None:
        """Send these rows of a block singly."""

    def on_sender_ended(self) -> None: ...


def takes_blocks(instance: Instance) -> bool:
    return instance.takes_shipped and instance.release == RELEASE


class _OpenBlock:
    """A block in which some rows have not ended.

    Attributes:
        interims: The number of interim answers that have arrived for its current request.
        incomplete: The index of its last request, if some of those answers have not arrived.
    """

    def __init__(self, inputs: Inputs, peer: Peer) -> None:
        self.inputs = inputs
        self.peer = peer
        self.is_waiting = False
        self.interims = 0
        self.incomplete: int | None = None
        self.first = inputs.sequences[0]
        self._span = range(self.first, inputs.sequences[-1] + 1)
        self._is_open = bytearray(b"\1") * len(self._span)
        if len(inputs.sequences) < len(self._span):
            self._close(set(self._span).difference(inputs.sequences))

    @property
    def is_consecutive(self) -> bool:
        return len(self.inputs.sequences) == len(self._span)

    def accept(self, answer: BlockAnswer) -> bool:
        """Close the rows of an answer, unless one has ended already, as when the answer is repeated."""
        ended = [results.sequences() for results in answer.results]
        ended.append([*answer.failed, *answer.unreadable, *answer.returned])
        if not all(map(self._are_open, ended)):
            return False
        for sequences in ended:
            self._close(sequences)
        return True

    def _are_open(self, sequences: Sequence[int]) -> bool:
        if isinstance(sequences, range):
            return 0 not in self._is_open[sequences.start - self.first : sequences.stop - self.first]
        return all(self._is_open[sequence - self.first] for sequence in sequences)

    def _close(self, sequences: Iterable[int]) -> None:
        if isinstance(sequences, range):
            self._is_open[sequences.start - self.first : sequences.stop - self.first] = bytes(len(sequences))
        else:
            for sequence in sequences:
                self._is_open[sequence - self.first] = 0

    def open_sequences(self) -> list[int]:
        return list(compress(self._span, self._is_open)) if 1 in self._is_open else []


class BlockSender:
    """Sends blocks until its supply has no more. Its state changes only under `JobThreads.changed`."""

    def __init__(
        self, context: SenderContext, options: SendOptions, sinks: Sequence[Sink], supply: BlockSupply
    ) -> None:
        self._context = context
        self._threads = context.threads
        self._sinks = sinks
        self._supply = supply
        values = {field.name: getattr(options, field.name) for field in fields(options)}
        self._options = _RequestOptions(rows=RowSummary(context.route), **values)
        self._workers: list[Peer] = []
        self._refreshed_at = -REFRESH_S
        self._open: list[_OpenBlock] = []
        self._to_continue: deque[_OpenBlock] = deque()
        self._in_flight: dict[int, _OpenBlock] = {}
        """The block of each request, by the request's sequence number."""
        self._numbers = count()
        self._segment: Segment | None = None
        self._has_given_up = False

    def run(self) -> None:
        if (first := self._next_request()) is None:
            return
        route = (Stage(self._context.route[0].server, SHIPPED),)
        client = self._context.client
        self._segment = Segment(
            client, route, self._options, first, self._next_request, sends_records=False, on_interim=self._on_interim
        )
        self._segment.run(self._on_endings, is_first=False)

    # -- requests -----------------------------------------------------------------------------------------------------

    def _next_request(self) -> Inputs | None:
        while True:
            self._refresh_workers()
            with self._threads.changed:
                self._threads.wait(lambda: self._to_continue or self._can_begin() or self._has_ended, REFRESH_S)
                if self._to_continue:
                    block, is_new = self._to_continue.popleft(), False
                elif self._has_ended:
                    self._supply.on_sender_ended()
                    if self._has_given_up and self._segment is not None:
                        self._segment.abandon()
                    return None
                elif self._can_begin() and (peers := self._free_workers()) and (inputs := self._supply.take_block()):
                    block, is_new = _OpenBlock(inputs, peers[0]), True
                    self._open.append(block)
                else:
                    continue
                number = next(self._numbers)
                self._in_flight[number] = block
                self._options.pinned[number] = block.peer
            request = BlockRequest(block.first, block.peer, self._describe(block) if is_new else None, block.incomplete)
            numbers = range(number, number + 1)
            ids = NumberedIds(f"{self._context.prefix}block.", numbers)
            return Inputs(numbers, ids, [REQUEST_MARK + msgspec.msgpack.encode(request)])

    @property
    def _has_ended(self) -> bool:
        return not self._open and self._supply.has_no_more_blocks

    def _can_begin(self) -> bool:
        if self._supply.has_no_more_blocks or not self._supply.wants_blocks(len(self._open)):
            return False
        return bool(self._free_workers())

    def _free_workers(self) -> list[Peer]:
        """Return the workers that have room for a block, the idlest first."""
        held, running = dict.fromkeys(self._workers, 0), dict.fromkeys(self._workers, 0)
        for block in self._open:
            if block.peer in held:
                held[block.peer] += 1
                running[block.peer] += not block.is_waiting
        free = [peer for peer in held if running[peer] < BLOCKS_PER_WORKER and held[peer] < MAX_BLOCKS_PER_WORKER]
        return sorted(free, key=held.__getitem__)

    def _describe(self, block: _OpenBlock) -> NewBlock:
        inputs, context = block.inputs, self._context
        return NewBlock(
            function=context.route[0].function,
            prefix=context.prefix,
            sequences=[] if block.is_consecutive else list(inputs.sequences),
            rows=inputs.payloads if isinstance(inputs.payloads, RawRows) else list(inputs.payloads),
            records=dict(inputs.records),
            types=context.traits.types.dump(),
            has_sinks=bool(self._sinks),
        )

    def _refresh_workers(self) -> None:
        if time.monotonic() - self._refreshed_at < REFRESH_S:
            return
        core, server = self._context.client.core, self._context.route[0].server
        engine = core.run_steps(core.connect)
        links = core.run_steps(lambda wake: core.call_on_io_thread(wake, engine.node.instances))
        links = [link for link in links if link.instance.server == server]
        self._refreshed_at = time.monotonic()
        with self._threads.changed:
            self._workers = []
            if all(takes_blocks(link.instance) for link in links):  # otherwise some instances would get no work
                ready = (link.instance for link in links if not link.draining)
                self._workers = [instance.peer for instance in ready if instance.runs_splits(SHIPPED)]
            if not self._workers:  # single rows know how to wait for a server, and how to say so
                self._supply.on_verdict(is_slow=True)
        if links and not any(link.instance.takes_shipped for link in links):
            self._give_up_requests()

    def _give_up_requests(self) -> None:
        """Close the blocks whose requests no instance would ever accept."""
        with self._threads.changed:
            stranded = [*self._in_flight.values(), *self._to_continue]
            self._has_given_up |= bool(self._in_flight)
            self._in_flight.clear()
            self._to_continue.clear()
        for block in stranded:
            self._close(block)

    # -- answers ------------------------------------------------------------------------------------------------------

    def _on_endings(self, _: Sequence[int], numbers: list[int], endings: list[Ending]) -> None:
        for number, ending in zip(numbers, endings, strict=True):
            with self._threads.changed:
                block = self._in_flight.pop(number, None)
                del self._options.pinned[number]
            if block is not None:
                # An error is about the request. Single rows meet it again if it concerns them too.
                answer = _decode_answer(ending) if isinstance(ending, bytes) else BlockAnswer()
                block.incomplete, block.interims = number if block.interims < answer.interims else None, 0
                self._on_last_answer(block, answer)

    def _on_interim(self, peer: Peer, interim: InterimAnswer) -> None:
        """A lost one is requested once more. If that fails, its rows are open when their block ends, and go singly."""
        answer = _decode_answer(interim.data)
        with self._threads.changed:  # `_give_up_requests` may return the block's open rows at any time
            block = self._in_flight.get(interim.index)
            if block is None or peer != block.peer:
                return
            block.interims += 1
            if not block.accept(answer):
                return
            if answer.is_waiting and not block.is_waiting:
                block.is_waiting = True
                self._threads.changed.notify_all()
        self._on_answer(block, answer)

    def _on_answer(self, block: _OpenBlock, answer: BlockAnswer) -> None:
        self._options.rows.succeeded += sum(results.succeeded for results in answer.results)
        self._options.rows.failed += len(answer.failed)
        self._supply.on_answer(answer)
        if answer.is_slow is not None:
            with self._threads.changed:
                self._supply.on_verdict(is_slow=answer.is_slow)
        if answer.returned:
            self._supply.on_returned(block.inputs, sorted(answer.returned))

    def _on_last_answer(self, block: _OpenBlock, answer: BlockAnswer) -> None:
        if block.accept(answer):
            self._on_answer(block, answer)
        if not answer.has_more and block.incomplete is None:
            self._close(block)
            return
        with self._threads.changed:
            block.peer, block.is_waiting = Peer(answer.peer), answer.is_waiting
            self._to_continue.append(block)
            self._threads.changed.notify_all()

    def _close(self, block: _OpenBlock) -> None:
        if sequences := block.open_sequences():
            self._supply.on_returned(block.inputs, sequences)
        with self._threads.changed:
            self._open.remove(block)
            self._threads.changed.notify_all()


@dataclass(frozen=True, slots=True, kw_only=True)
class _RequestOptions(SendOptions):
    """The options of the ordinary job whose messages are the requests."""

    rows: RowSummary
    pinned: dict[int, Peer] = field(default_factory=dict)

    def create_runner(
        self, core: ClientCore, payloads: Any, route: Route, metadata: MessageMetadata | None = None
    ) -> JobRunner:
        runner = SendOptions.create_runner(self, core, payloads, route, metadata)
        runner.spec.avoided = set()  # which permits the internal function
        runner.spec.pinned = self.pinned
        runner.spec.rows = self.rows
        runner.encoder.max_bytes = PAYLOAD_CEILING_BYTES
        return runner
