"""Keeps the blocks of ordinary jobs in a server's process, and lets them take turns.

In a *turn*, a block's next rows are parsed and run for `TURN_NS`, and their outcomes are sent as an answer. A request
gives its block a few turns, and no row starts without one, which bounds the calls that a lost client repeats. One block
has its turn at a time, so another message waits for at most one. A request stays open while rows of its block are
running, so that a drain waits for them, and a cancellation reaches them. The exceptions are a request
whose answer is too large to be interim, and one that was meant for another worker.

Everything here runs on the event loop, except for the work that it gives to the executor.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Callable

import msgspec

from palm.core.message import Header, JobId, Status
from palm.core.text.names import SHIPPED
from palm.direct.worker.blocks.calls import PORTION_ROWS, BlockCalls
from palm.direct.worker.blocks.job import TURN_NS, BlockJob, can_run_blocks
from palm.direct.worker.blocks.rows import BlockRows, Piece
from palm.direct.worker.blocks.sent_answers import RequestId, SentAnswers
from palm.direct.worker.row_messages import local_header
from palm.direct.worker.worker import REMEMBERED_RUNS, Worker
from palm.errors import format_exception_line
from palm.named_jobs.blocks.messages import REQUEST_MARK, BlockAnswer, BlockRequest, NewBlock
from palm.ports.host import Timer
from palm.runtime.user_code.queues.invocation import Invocation
from palm.wire.monitoring import InterimAnswer, encode_large_message

TURNS_PER_REQUEST = 8
"""Enough for most blocks. A request costs the client and the worker more CPU time than an interim answer."""

MAX_INTERIM_BYTES = 1 << 20
"""A larger answer ends its request, so that a client which is behind receives only a few."""

CONTENDED_SLICE_NS = 1_000_000
"""How long a loop of calls keeps its thread if other messages need it too."""

OVERDUE_NS = 500_000_000
"""How long a request waits for a slow row, or for its turn. Its block then returns the rows that have not started."""

KEEP_NS = 30_000_000_000
"""How long a block waits for its next request."""

_decode_request = msgspec.msgpack.Decoder(BlockRequest).decode


class BlockQueue:
    """The blocks of one instance."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.blocks: dict[tuple[JobId, int], _Block] = {}
        self._jobs: OrderedDict[tuple[JobId, str], BlockJob] = OrderedDict()
        self._waiting: deque[_Block] = deque()
        self._has_turn: _Block | None = None
        self._answers: deque[tuple[Invocation, bytes]] = deque()
        self._sent = SentAnswers(worker.instance.host)
        self._will_proceed = False

    def on_request(self, message: Invocation, payload: bytes) -> None:
        batch = message.effect.batch
        try:
            request = _decode_request(memoryview(payload)[len(REQUEST_MARK) :])
        except msgspec.DecodeError:
            self.send(message, BlockAnswer(is_slow=True))
            return
        is_expected = request.peer == self.worker.instance.host.transport.peer
        if is_expected and request.incomplete is not None:
            for answer in self._sent.of((batch.header.job, request.incomplete)):
                self._send_interim(_id_of(message), answer)
        key = batch.header.job, request.first
        block = self.blocks.get(key)
        # The rows of a lost request go singly. They may have run elsewhere, and one of them may crash its worker.
        if block is None and request.block is not None and not batch.deaths and message.attempt(0) == 1:
            header = local_header(self.worker.instance, batch.header, [request.block.function], self.worker.numbers)
            header = replace(header, carrier_number=batch.header.job.number)
            if batch.header.target.function != SHIPPED or not can_run_blocks(self.worker, header):
                self.send(message, BlockAnswer(is_slow=True))
                return
            block = self.blocks[key] = _Block(self, key, header, request.block)
        if block is None or block.message is not None:
            self.send(message, BlockAnswer())
        else:
            block.on_request(message, takes_interims=is_expected)

    def close_cancelled(self) -> None:
        for block in list(self.blocks.values()):
            if block.message is not None and block.message.is_cancelled(0):
                block.close()

    def send(self, message: Invocation, answer: BlockAnswer, *, may_be_interim: bool = False) -> bool:
        """Return whether the answer ends its request."""
        request = _id_of(message)
        answer.peer, answer.interims = self.worker.instance.host.transport.peer, len(self._sent.of(request))
        data = msgspec.msgpack.encode(answer)
        if may_be_interim and len(data) <= MAX_INTERIM_BYTES:
            self._sent.add(request, data)
            self._send_interim(request, data)
            return False
        self._answers.append((message, data))
        self._proceed_soon()
        return True

    def _send_interim(self, request: RequestId, answer: bytes) -> None:
        job, index = request
        self.worker.instance.host.transport.send(
            job.client, encode_large_message(InterimAnswer(job.number, index, answer))
        )

    def after_execution(self, callback: Callable[[Any], None], value: Any) -> None:
        """Handle the end of the executor's work, and proceed at once, which spares two switches of threads."""
        self._will_proceed = True
        try:
            callback(value)
        finally:
            self._proceed()

    def job_for(self, id: JobId, block: NewBlock) -> BlockJob:
        """Only the block whose turn it is may call this, on any thread."""
        key = id, block.function
        if key in self._jobs:
            self._jobs[key].types.add_dumped(block.types)
        else:
            self._jobs[key] = BlockJob(self.worker, block)
        self._jobs.move_to_end(key)
        if len(self._jobs) > REMEMBERED_RUNS:
            self._jobs.popitem(last=False)
        return self._jobs[key]

    def wait_for_turn(self, block: _Block) -> None:
        self._waiting.append(block)
        self._begin_turn()

    def end_turn(self, block: _Block) -> None:
        """End a block's turn, or remove the block from the queue."""
        if block is self._has_turn:
            self._has_turn = None
            self._proceed_soon()
        elif block in self._waiting:
            self._waiting.remove(block)

    def _proceed_soon(self) -> None:
        """Wait until the caller has returned, because it may be the scheduler, which an answer enters again."""
        if not self._will_proceed:
            self._will_proceed = True
            self.worker.instance.host.call_soon(self._proceed)

    def _proceed(self) -> None:
        """Send the answers, and only then begin the next turn."""
        self._will_proceed = False
        while self._answers:
            message, answer = self._answers.popleft()
            self.worker.instance.invoker.context.reporter.finish(message, 0, [answer])
        self._begin_turn()

    def _begin_turn(self) -> None:
        if self._has_turn is None and self._waiting:
            self._has_turn = self._waiting.popleft()
            self._has_turn.begin_turn()


def _id_of(request: Invocation) -> RequestId:
    return request.effect.batch.header.job, request.effect.batch.sequences[0]


@dataclass(slots=True)
class _Turn:
    """A turn, with the rows that have been collected, and the time of its calls, if they run in a loop."""

    ends_at: int
    rows: int = 0
    took_ns: int = 0


class _Block:
    """One block, from its first request to its last answer.

    Attributes:
        message: The request that has not ended, if any.
    """

    def __init__(self, queue: BlockQueue, key: tuple[JobId, int], header: Header, content: NewBlock) -> None:
        self.message: Invocation | None = None
        self._queue = queue
        self._instance = queue.worker.instance
        self._host = self._instance.host
        self._key = key
        self._header = header
        self._content = content
        self._job: BlockJob
        self._calls: BlockCalls | None = None
        """None until the first piece has been parsed."""
        self._unreadable: dict[int, str] = {}
        self._takes_interims = False
        self._turns_left = 0
        self._has_slot = False
        """Whether the request keeps the instance's other requests waiting."""
        self._answer_count = 0
        """Changes with each answer, and when the block is closed."""
        self._timer: Timer | None = None
        self._last_portion_timer: Timer | None = None
        self._is_executing = False
        """Whether the executor has work of this block, which then keeps its turn."""
        self._stats_before: tuple[int, int] | None = None
        """The function's count and run time when a turn in the scheduler began, until it ends."""

    @property
    def _needs_turn(self) -> bool:
        calls = self._calls
        return calls is None or calls.has_unstarted and not calls.ended and not self._is_executing

    def on_request(self, message: Invocation, *, takes_interims: bool) -> None:
        self.message, self._takes_interims = message, takes_interims
        self._turns_left, self._has_slot = TURNS_PER_REQUEST, True
        self._await_next_answer(message)

    def _await_next_answer(self, message: Invocation) -> None:
        if self._needs_turn:
            self._set_timer(OVERDUE_NS, partial(self._give_up, is_slow=True))
            self._queue.wait_for_turn(self)
        else:
            if self._has_slot:
                self._has_slot = False
                self._instance.scheduler.release(message.effect.invoke_id)
            self._set_timer(None)
            self._on_finished()

    def close(self) -> None:
        self._answer_count += 1
        self._set_timer(None)
        if self._last_portion_timer is not None:
            self._last_portion_timer.cancel()
        self._queue.blocks.pop(self._key, None)
        if self._calls is not None:
            self._calls.close()
        if self.message is not None:
            message, self.message = self.message, None
            self._instance.invoker.context.reporter.finish_soon(message, [0], [Status.CANCELLED])
        self._end_turn()

    # -- a turn -------------------------------------------------------------------------------------------------------

    def begin_turn(self) -> None:
        self._start_rows(_Turn(self._host.now() + TURN_NS))

    def _start_rows(self, turn: _Turn) -> None:
        """At least one row starts, even if parsing has used up the turn."""
        calls = self._calls
        if not self._instance.can_run(self._content.function):
            self._give_up(is_slow=None)
        elif calls is None:
            self._execute(self._parse, partial(self._on_parsed, turn))
        elif not calls.has_unstarted:  # no row is readable
            self._answer()
        elif not calls.has_parsed_rows:
            self._parse_next_piece(calls, partial(self._start_rows, turn))
        elif calls.can_loop:
            self._run_slice(calls, turn)
        else:
            stats = self._instance.invoker.stats_of[self._job.function]
            self._stats_before = stats.count, stats.run_time_ns
            self._set_timer(max(0, turn.ends_at - self._host.now()), self._end_scheduled_turn)
            self._feed_scheduler(calls)

    def _parse(self) -> tuple[BlockJob, BlockRows, list[Piece]]:
        id, first = self._key
        job, whole = self._queue.job_for(id, self._content), Piece(first, self._content)
        piece, *others = whole.divide() if job.loop else [whole]
        return job, BlockRows(piece), others

    def _on_parsed(self, turn: _Turn, parsed: tuple[BlockJob, BlockRows, list[Piece]]) -> None:
        self._job, rows, unparsed = parsed
        self._unreadable = rows.unreadable
        self._calls = BlockCalls(self._queue.worker, self._job, self._header, rows, unparsed, self._on_finished)
        self._start_rows(turn)

    def _parse_next_piece(self, calls: BlockCalls, then: Callable[[], None]) -> None:
        def on_parsed(rows: BlockRows) -> None:
            self._unreadable |= rows.unreadable
            calls.begin_piece(rows)
            then()

        self._execute(partial(BlockRows, calls.next_piece), on_parsed)

    def _continue_turn(self, calls: BlockCalls, turn: _Turn) -> None:
        has_time = self._host.now() < turn.ends_at
        if has_time and calls.has_parsed_rows and calls.can_loop:
            self._run_slice(calls, turn)
            return
        turn.rows += calls.collect()
        if has_time and calls.has_unstarted and not calls.has_parsed_rows:
            self._parse_next_piece(calls, partial(self._continue_turn, calls, turn))
        else:
            self._answer(self._job.judge_turn(turn.rows, turn.took_ns))

    def _run_slice(self, calls: BlockCalls, turn: _Turn) -> None:
        duration_ns = turn.ends_at - self._host.now()
        if self._instance.scheduler.is_main_thread_contended():
            duration_ns = min(duration_ns, CONTENDED_SLICE_NS)
        answer_count = self._answer_count

        def on_end(slice_ns: int) -> None:
            self._is_executing = False
            turn.took_ns += slice_ns
            if answer_count != self._answer_count:  # it has been answered without the last row, or cancelled
                calls.collect()
                calls.return_unstarted()
                self._end_turn()
                self._on_finished()
            else:
                self._continue_turn(calls, turn)

        self._is_executing = True
        self._instance.note_split_progress(self._job.function)
        calls.run_slice(duration_ns, partial(self._queue.after_execution, on_end))

    def _feed_scheduler(self, calls: BlockCalls) -> None:
        if calls.has_parsed_rows and calls.scheduled < PORTION_ROWS // 2:
            calls.submit_portion()
            if not calls.has_unstarted:  # no later turn would notice that these rows are slow
                self._last_portion_timer = self._host.call_at(self._host.now() + OVERDUE_NS, calls.return_unstarted)
        elif not calls.scheduled:
            self._end_scheduled_turn()

    def _end_scheduled_turn(self) -> None:
        assert self._stats_before is not None, "the turn has begun"
        stats, (count, run_time_ns) = self._instance.invoker.stats_of[self._job.function], self._stats_before
        self._stats_before = None
        self._answer(self._job.judge_turn(stats.count - count, stats.run_time_ns - run_time_ns))

    def _on_finished(self) -> None:
        """Continue after some rows have finished in the scheduler, or while only running rows are left."""
        calls = self._calls
        if calls is None or self.message is None:
            return
        if self._stats_before is not None:
            self._feed_scheduler(calls)
        elif calls.ended and not self._is_executing or not (calls.has_unstarted or calls.is_running):
            self._answer()
        elif calls.has_news and self._timer is None:
            self._set_timer(TURN_NS, self._answer)

    def _give_up(self, *, is_slow: bool | None) -> None:
        if self._calls is not None:
            self._calls.return_unstarted()
        self._answer(is_slow)

    def _end_turn(self) -> None:
        self._stats_before = None
        if not self._is_executing:
            self._queue.end_turn(self)

    # -- answers ------------------------------------------------------------------------------------------------------

    def _answer(self, is_slow: bool | None = None) -> None:
        answer = BlockAnswer(is_slow=is_slow)
        message, calls = self.message, self._calls
        assert message is not None, "only a request is answered"
        answer.unreadable, self._unreadable = self._unreadable, {}
        if calls is not None:
            calls.collect()
            try:
                self._job.encoder.fill(answer, calls.ended)
            except Exception as error:  # a single row's encoder reports it as that row's failure
                self._return_after(error)
                return
            if answer.is_slow:
                calls.return_unstarted()
            answer.returned, calls.returned = answer.returned + calls.returned, []
            answer.has_more = calls.has_unstarted or calls.has_news or calls.is_running
            answer.is_waiting = not calls.has_unstarted
        self._turns_left -= 1
        self._answer_count += 1
        if not self._queue.send(message, answer, may_be_interim=answer.has_more and self._can_keep_request()):
            self._end_turn()
            self._await_next_answer(message)
            return
        self.message = None
        if answer.has_more:
            self._set_timer(KEEP_NS, self.close)
            self._end_turn()
        else:
            self.close()

    def _can_keep_request(self) -> bool:
        if not self._takes_interims or self._calls is None or self._calls.ended:
            return False
        if self._needs_turn:  # after a freeze or a partition, the client may have sent the rows elsewhere
            return self._turns_left > 0 and self._instance.has_caller(self._key[0].client)
        return self._calls.is_running

    def _return_after(self, error: Exception) -> None:
        """Answer that the rest of the block must go row by row."""
        text = format_exception_line(type(error).__name__, str(error))
        self._instance.invoker.context.warn(f"the rows of a block will run one by one: {text}")
        message, self.message = self.message, None
        assert message is not None, "only a request is answered"
        self._queue.send(message, BlockAnswer(is_slow=True))
        self.close()

    # -- helpers ------------------------------------------------------------------------------------------------------

    def _execute(self, work: Callable[[], Any], on_end: Callable[[Any], None]) -> None:
        """Run `work` on the functions' thread. If it raises, the rest of the block goes row by row."""
        answer_count = self._answer_count

        def run(_: None) -> Any:
            try:
                return work()
            except Exception as error:  # the request is malformed
                return error

        def end(values: list[Any]) -> None:
            self._is_executing = False
            if answer_count != self._answer_count:  # it has been answered without these rows, or cancelled
                self._end_turn()
            elif isinstance(error := values[0], Exception):
                self._return_after(error)
            else:
                on_end(values[0])

        self._is_executing = True
        self._instance.invoker.executor.execute(SHIPPED, run, [None], partial(self._queue.after_execution, end))

    def _set_timer(self, delay_ns: int | None, callback: Callable[[], None] = lambda: None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if delay_ns is None else self._host.call_at(self._host.now() + delay_ns, callback)
