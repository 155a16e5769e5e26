"""`ResultWaits`, through which all of a client's waits for tasks share their reads of the journal.

There is no background thread. A waiter that finds reads due and none in progress makes them for everyone, so a single
waiter simply reads its own task. The newest waiter polls and is woken for due reads, while the others sleep. Each
waiter reads a large result by itself.
"""

from __future__ import annotations

from _thread import RLock
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from typing import Any

from palm.errors import JournalError
from palm.journal.pool import MAX_CONNECTIONS
from palm.messaging.core import ClientCore
from palm.messaging.missing_servers import WAIT_WARNING_S
from palm.messaging.steps import Steps, Value, Wake
from palm.ports.journal import MIN_TIMEOUT_S, confirmed_reads
from palm.tasks import explanations, workers
from palm.tasks.async_limit import awaiting_task
from palm.tasks.notices import FINISHED_CHANNEL
from palm.tasks.records import TaskInfo
from palm.tasks.slots import Slots
from palm.tasks.stored_tasks import StoredTask
from palm.tasks.table import TaskTable, server_of

POLL_INTERVAL_S = 1.0
"""How often the journal is polled, in case a notification was lost."""

SLEEPS_S = range(30, 90)
"""How long the other waiters rely on the newest one, whose event loop may have stopped. The times differ, because
thousands of threads that wake together starve the others of the GIL.
"""

MIN_SLEEP_S = 0.001
"""Keeps a rounding error from making a waiter spin just before its deadline."""

MAX_BATCH_TASKS = 100
"""How many tasks are read with their results in one round trip."""

MAX_UNFILTERED_TASKS = 4
"""Up to this many tasks that may have finished are simply read. For more, one query first finds those that have."""

MAX_LARGE_READS = MAX_CONNECTIONS // 2
"""How many large results are read at once. The other connections are left for writes and shared reads."""

MAX_EXPLANATIONS = 2
"""How many unfinished tasks are explained at once. Each takes several queries, and one of the client's connections."""

EXPLANATION_WAIT_S = 1.0
MAX_QUEUED_EXPLANATIONS = 100
"""How long, and behind how many others, an explanation waits for its turn. Thousands of waits can time out together."""

Call = Callable[[Callable[[], Any], Wake, float], Steps[Any]]
"""Calls a blocking function with a timeout for the journal, on another thread if necessary."""


@dataclass(eq=False, slots=True)
class _Waiter:
    id: str
    wake: Wake
    deadline: float
    serial: int
    patience_s: float
    """How long the journal may take to answer the last read."""
    number: int = 0
    """The task's row number, or 0 until it has been read."""
    outcome: StoredTask | Exception | None = None
    is_final: bool = False
    """Whether `outcome` ends the wait."""


class ResultWaits:
    """The waits of one client in one process. Thread-safe."""

    def __init__(self, core: ClientCore, table: TaskTable, call: Call) -> None:
        self._world = core.world
        self._table = table
        self._call = call
        self._serials = count()
        self._lock = RLock()  # never held during a wait, so the simulator need not replace it
        self._waiters = OrderedDict[_Waiter, None]()
        self._by_number: list[tuple[int, int, _Waiter]] = []
        """The waiters in the order of their numbers and serials, because a notification names a range."""
        self._to_read = OrderedDict[_Waiter, None]()
        self._to_check: set[_Waiter] = set()
        """The waiters whose tasks may have finished since they were last read."""
        self._reader: _Waiter | None = None
        self._silent_since = self._poll_at = -inf
        self._has_failed = False
        """Whether the last read has failed, so that the next one continues its silence."""
        self._has_listened = False
        self._unsubscribe: Callable[[], object] | None = None
        self._large_reads = Slots(MAX_LARGE_READS)
        self._explanations = Slots(MAX_EXPLANATIONS)
        self._warners: dict[str, _Waiter] = {}
        """For each server, the one waiter that warns if it has no dispatcher."""

    def wait(self, id: str, timeout_s: float, wake: Wake, patience_s: float = 0) -> Steps[StoredTask]:
        """Return a task once it has finished, or as it is after `timeout_s`. An unavailable journal is retried.

        A read may take at least `patience_s`, even if that outlasts the timeout.
        """
        deadline = self._world.now_s() + timeout_s
        while True:
            waiter = _Waiter(id, wake, deadline, next(self._serials), max(patience_s, MIN_TIMEOUT_S))
            stored = yield from self._wait_for_end(waiter)
            if not stored.lacks_results:
                return stored
            try:
                stored = yield from self._read_alone(waiter)
                if stored.info.finished_at is not None or self._world.now_s() >= deadline:  # the id may be reused
                    return stored
            except JournalError as error:
                if not _is_passing(error) or self._world.now_s() >= deadline:
                    raise
            yield max(MIN_SLEEP_S, min(POLL_INTERVAL_S, deadline - self._world.now_s()))

    def _read_alone(self, waiter: _Waiter) -> Steps[StoredTask]:
        """Read a task with its large result. A waiter whose time is up does not wait for a turn."""
        has_slot = yield from self._large_reads.acquire(waiter.wake, lambda: waiter.deadline - self._world.now_s())
        try:
            timeout_s = max(waiter.patience_s, waiter.deadline - self._world.now_s())
            stored: StoredTask = yield from self._call(partial(self._table.read, waiter.id), waiter.wake, timeout_s)
            return stored
        finally:
            if has_slot:
                self._large_reads.release()

    def _wait_for_end(self, waiter: _Waiter) -> Steps[StoredTask]:
        now = started_at = self._world.now_s()
        wake, timeout_s = waiter.wake, waiter.deadline - now
        is_counted, warn_at = False, inf
        with ExitStack() as stack:
            stack.callback(self._remove, waiter)
            self._add(waiter, now)
            while not waiter.is_final:
                stored = waiter.outcome
                if stored is not None and self._unsubscribe is None:
                    self._subscribe()
                if isinstance(stored, StoredTask) and not is_counted:
                    stack.enter_context(awaiting_task(stored.info.route))
                    is_counted, server = True, server_of(stored.info)
                    if timeout_s > WAIT_WARNING_S and self._warners.setdefault(server, waiter) is waiter:
                        stack.callback(self._warners.pop, server)
                        warn_at = started_at + WAIT_WARNING_S
                if isinstance(stored, StoredTask) and warn_at <= now < waiter.deadline:
                    warn_at = inf
                    yield from self._warn_if_stranded(stored.info, wake)
                elif self._becomes_reader(waiter, now):
                    yield from self._read_for_all(waiter, max(waiter.patience_s, waiter.deadline - now))
                else:
                    yield from self._sleep(waiter, started_at, warn_at if warn_at > now else inf)
                now = self._world.now_s()
        if isinstance(waiter.outcome, StoredTask):
            return waiter.outcome
        assert waiter.outcome is not None, "a final waiter has an outcome"
        raise waiter.outcome

    def explain(self, info: TaskInfo, wake: Wake, *, names_journal: bool = True) -> Steps[str]:
        """Return `explanations.explain`, or only the task's state if too many others are waiting for theirs."""
        reason = yield from self._in_turn(
            partial(explanations.explain, self._table, info, names_journal=names_journal), wake
        )
        return reason or f"it is {info.state} (see `palm why`)"

    # -- the waiters --------------------------------------------------------------------------------------------------

    def _add(self, waiter: _Waiter, now: float) -> None:
        with self._lock:
            if not self._waiters:
                self._poll_at = now + POLL_INTERVAL_S
            self._waiters[waiter] = self._to_read[waiter] = None
            insort(self._by_number, (waiter.number, waiter.serial, waiter))
            # Listening costs a thread and a connection, so it begins only once this client has had to wait.
            if self._has_listened:
                self._subscribe()

    def _remove(self, waiter: _Waiter) -> None:
        with self._lock:
            if waiter not in self._waiters:
                return
            was_newest = waiter is self._newest()
            del self._waiters[waiter], self._by_number[self._index_of(waiter)]
            self._to_read.pop(waiter, None)
            self._to_check.discard(waiter)
            if not self._waiters and self._unsubscribe is not None:
                unsubscribe, self._unsubscribe = self._unsubscribe, None
                unsubscribe()
        if was_newest or self._has_due_reads():  # the notification may have woken this waiter
            self._wake_newest()

    def _index_of(self, waiter: _Waiter) -> int:
        return bisect_left(self._by_number, (waiter.number, waiter.serial))

    def _newest(self) -> _Waiter | None:
        with self._lock:
            return next(reversed(self._waiters), None)

    def _wake_newest(self) -> None:
        if newest := self._newest():
            newest.wake()

    def _sleep(self, waiter: _Waiter, started_at: float, until: float) -> Steps[None]:
        now, is_newest = self._world.now_s(), waiter is self._newest()
        if now < waiter.deadline:
            next_at = self._poll_at if is_newest else now + SLEEPS_S[waiter.serial % len(SLEEPS_S)]
            until = min(until, waiter.deadline, next_at)
        else:  # the last read is up to another waiter, which may have a longer timeout
            silent_since = max(started_at, self._silent_since)
            if now >= (until := silent_since + waiter.patience_s):
                self._give_up(waiter, now - silent_since)
                return
        if not (yield max(until - now, MIN_SLEEP_S)) and until == self._poll_at:
            self._poll_at = -inf  # a timer may end early

    def _give_up(self, waiter: _Waiter, silent_s: float) -> None:
        """End a wait with what its last read has found. The reader may only be short of CPU time."""
        text = f"the journal {self._table.journal.url} is unavailable: it has not answered for {silent_s:.3g} s"
        with self._lock:
            waiter.outcome, waiter.is_final = waiter.outcome or JournalError(text, "unavailable"), True

    # -- notifications ------------------------------------------------------------------------------------------------

    def _subscribe(self) -> None:
        with self._lock:
            if self._unsubscribe is None:
                self._unsubscribe = self._table.journal.subscribe(FINISHED_CHANNEL, self._on_finished)
                self._has_listened = True
                self._to_check.update(self._waiters)  # they may have finished in the meantime

    def _on_finished(self, text: str) -> None:
        first, _, last = text.partition(" ")
        with self._lock:
            entries = self._by_number
            if first.isdecimal() and last.isdecimal():
                in_range = entries[bisect_left(entries, (int(first),)) : bisect_right(entries, (int(last), inf))]
                entries = entries[: bisect_left(entries, (1,))] + in_range  # an unread task may be any
            self._to_check.update(waiter for _, _, waiter in entries)
        if entries and self._reader is None:
            entries[-1][-1].wake()

    # -- reading ------------------------------------------------------------------------------------------------------

    def _becomes_reader(self, waiter: _Waiter, now: float) -> bool:
        with self._lock:
            if now >= waiter.deadline:
                self._to_read[waiter] = None
            if now >= self._poll_at:
                self._poll_at = now + POLL_INTERVAL_S
                self._to_check.update(self._waiters)
            if not self._has_due_reads():
                return False
            self._reader = waiter
            if not self._has_failed:
                self._silent_since = now
            return True

    def _has_due_reads(self) -> bool:
        return self._reader is None and bool(self._to_read or self._to_check)

    def _read_for_all(self, reader: _Waiter, timeout_s: float) -> Steps[None]:
        def read() -> None:
            self._read_due(reader)
            self._end_turn(reader)  # here too, because the reader's event loop may be blocked

        try:
            yield from self._call(read, reader.wake, timeout_s)
        finally:
            self._end_turn(reader)

    def _end_turn(self, reader: _Waiter) -> None:
        with self._lock:
            if self._reader is not reader:
                return
            self._reader = None
        if self._has_due_reads():
            self._wake_newest()

    def _read_due(self, reader: _Waiter) -> None:
        """Read the next batch of tasks, and give their waiters the outcomes. Blocks."""
        with self._lock:
            doubtful, self._to_check = sorted(self._to_check, key=lambda waiter: waiter.serial), set()
        known = [waiter for waiter in doubtful if waiter.number]
        if len(known) > MAX_UNFILTERED_TASKS:
            try:
                unfinished = self._ask(partial(self._table.unfinished, [waiter.number for waiter in known]))
            except JournalError as error:
                self._deliver(((waiter, copy(error)) for waiter in known), reader)
                return
            doubtful = [waiter for waiter in doubtful if unfinished.get(waiter.number) != waiter.id]
        with self._lock:
            self._to_read.update((waiter, None) for waiter in doubtful if waiter in self._waiters)
            batch = [self._to_read.popitem(last=False)[0] for _ in range(min(len(self._to_read), MAX_BATCH_TASKS))]
        # A server that is behind may have missed a task, or its replay.
        if unconfirmed := self._read([waiter for waiter in batch if not waiter.is_final], reader):
            with confirmed_reads():
                self._read(unconfirmed, reader, is_confirmed=True)

    def _read(self, batch: Sequence[_Waiter], reader: _Waiter, *, is_confirmed: bool = False) -> list[_Waiter]:
        """Deliver the outcomes. Returns the waiters of missing and failed tasks instead, unless `is_confirmed`."""
        try:
            tasks = self._ask(partial(self._table.read_many, [waiter.id for waiter in batch])) if batch else []
        except Exception as error:  # raised by the waiters
            if len(batch) > 1 and not _is_passing(error):  # it may concern only one of the tasks
                return [left for waiter in batch for left in self._read([waiter], reader, is_confirmed=is_confirmed)]
            self._deliver(((waiter, error if len(batch) == 1 else copy(error)) for waiter in batch), reader)
            return []
        outcomes, unconfirmed = [], []
        for waiter, stored in zip(batch, tasks, strict=True):
            if is_confirmed or (stored is not None and stored.info.error is None):
                outcomes.append((waiter, stored or self._table.no_such_task(waiter.id)))
            else:
                unconfirmed.append(waiter)
        self._deliver(outcomes, reader)
        return unconfirmed

    def _ask(self, query: Callable[[], Value]) -> Value:
        self._has_failed = True
        value = query()
        self._has_failed, self._silent_since = False, self._world.now_s()
        return value

    def _deliver(self, outcomes: Iterable[tuple[_Waiter, StoredTask | Exception]], reader: _Waiter) -> None:
        now = self._world.now_s()
        for waiter, outcome in outcomes:
            with self._lock:
                if waiter.is_final or waiter not in self._waiters:
                    continue
                is_news = type(outcome) is not type(waiter.outcome)
                if isinstance(outcome, StoredTask) and outcome.number != waiter.number:
                    del self._by_number[self._index_of(waiter)]
                    waiter.number = outcome.number
                    insort(self._by_number, (waiter.number, waiter.serial, waiter))
                waiter.outcome = outcome
                waiter.is_final = now >= waiter.deadline or _ends_wait(outcome)
            if (is_news or waiter.is_final) and waiter is not reader:
                waiter.wake()

    # -- explanations -------------------------------------------------------------------------------------------------

    def _warn_if_stranded(self, info: TaskInfo, wake: Wake) -> Steps[None]:
        table, server, warn = self._table, server_of(info), self._world.warn
        if warn is None:
            return

        def check() -> None:
            if not workers.has_dispatcher(table, server):
                warn(f"task {info.id!r} is waiting: {explanations.no_dispatcher_message(table, server)}")

        with suppress(JournalError):  # the next read deals with it
            yield from self._in_turn(check, wake)

    def _in_turn(self, work: Callable[[], str | None], wake: Wake) -> Steps[str | None]:
        if self._explanations.queued >= MAX_QUEUED_EXPLANATIONS:
            return None
        give_up_at = self._world.now_s() + EXPLANATION_WAIT_S
        if not (yield from self._explanations.acquire(wake, lambda: give_up_at - self._world.now_s())):
            return None
        try:
            text: str | None = yield from self._call(work, wake, 0)
            return text
        finally:
            self._explanations.release()


def _is_passing(error: Exception) -> bool:
    return isinstance(error, JournalError) and error.reason == "unavailable"


def _ends_wait(outcome: StoredTask | Exception) -> bool:
    return outcome.info.finished_at is not None if isinstance(outcome, StoredTask) else not _is_passing(outcome)
