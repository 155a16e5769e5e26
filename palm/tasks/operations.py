"""The task operations that `Client` and `AsyncClient` share.

The operations are generators that yield when they must wait, as described in `palm.messaging.steps`.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import tzinfo
from functools import partial
from itertools import repeat
from typing import Any, NamedTuple, TypeVar

from palm.errors import BadRequest, JournalError, MessageFailed, WaitTimeout, did_you_mean, with_context
from palm.messaging.calls.caller import CALL_TIMEOUT_S
from palm.messaging.core import ClientCore
from palm.messaging.options import check_seconds
from palm.messaging.payloads import ResultDecoder
from palm.messaging.remote import resolve
from palm.messaging.steps import Steps, Wake
from palm.payloads.marks import remove_marks, tidy_if_json
from palm.ports.journal import MIN_TIMEOUT_S, Journal, journal_timeout
from palm.runtime.client.route_text import route_text
from palm.tasks.checks import checked_tasks
from palm.tasks.requests import EnqueueOptions, NewTask, TaskId, TaskOptions, in_chunks, request_for
from palm.tasks.result_waits import ResultWaits
from palm.tasks.schedules import (
    Schedule,
    Schedules,
    Timetable,
    check_cron,
    check_schedule_name,
    timetable_of,
    timezone_name,
)
from palm.tasks.slots import Slots
from palm.tasks.stored_tasks import StoredTask
from palm.tasks.table import TaskTable

MAX_THREADS = 4
"""How many journal operations of one `AsyncClient` run at once. Each running operation uses one thread and one database
connection. Waits for tasks do not count, so that they hold up no other operation.
"""

Value = TypeVar("Value")


class PreparedTasks(NamedTuple):
    """The validated arguments of `enqueue` or `enqueue_many`. Iterating over `chunks` encodes the payloads."""

    request: EnqueueOptions
    chunks: Iterator[list[NewTask]]
    returns: Any
    connection: Any


class TaskOperations:
    """One client's operations on the tasks in its journal. The operations do not need a connection to the cluster."""

    def __init__(self, core: ClientCore, *, is_async: bool) -> None:
        self._core = core
        self._is_async = is_async
        self._threads = Slots(MAX_THREADS)
        self._answered_at = 0.0
        self._waits: dict[int, ResultWaits] = {}
        """By process id, because a forked child has none of its parent's waiters."""
        self._unnamed_schedules: dict[str, Timetable] = {}
        self._being_stored: list[str] = []
        """The names of the unnamed schedules whose `every` has not returned."""
        self.has_tables = False
        """Whether this client has made sure that the journal's tables exist."""

    @property
    def table(self) -> TaskTable:
        core = self._core
        return TaskTable(
            core.journal, core.namespace, names_journal=core.journal_url != os.environ.get("PALM_JOURNAL", "")
        )

    @property
    def schedules(self) -> Schedules:
        return Schedules(self._core.journal, self._core.namespace)

    def run(self, work: Callable[[], Value], wake: Wake, timeout_s: float | None = None) -> Steps[Value]:
        """Call a blocking function in the client's process. If the caller must not block, the function runs on another
        thread. Raises JournalError if the journal does not answer for `timeout_s`, by default the client's timeout.
        """
        core = self._core
        limit_s = max(MIN_TIMEOUT_S, (core.timeout or CALL_TIMEOUT_S) if timeout_s is None else timeout_s)
        if not self._is_async:
            return (yield from _call(core, False, work, wake, limit_s))
        queued_at = time.monotonic()

        def remaining_s() -> float:
            return max(queued_at, self._answered_at) + limit_s - time.monotonic()

        if not (yield from self._threads.acquire(wake, remaining_s)):
            raise JournalError(f"the journal {core.journal.url} has been busy for {limit_s:.3g} s", "unavailable")
        try:
            value = yield from _call(core, True, work, wake, remaining_s())
            self._answered_at = time.monotonic()
            return value
        finally:
            self._threads.release()

    # -- enqueueing ---------------------------------------------------------------------------------------------------

    def prepare(
        self,
        route: Any,
        payloads: Iterable[Any],
        ids: Iterable[TaskId | None] | None,
        /,
        connection: Any = None,
        **options: Any,
    ) -> PreparedTasks:
        if isinstance(payloads, (str, bytes)) or isinstance(ids, (str, bytes)):
            raise TypeError("enqueue_many takes a list of payloads and a list of ids: use enqueue for a single task")
        check_option_names("enqueue_many", options, "ids")
        names, returns = resolve(route, None)
        request = request_for(names, **options)
        pairs = zip(repeat(None), payloads) if ids is None else _zip_ids(ids, payloads)
        self._require_journal()
        chunks = in_chunks(checked_tasks(route, request.queue, pairs, self._core.max_payload_bytes))
        if isinstance(payloads, Sequence):  # already in memory, so reject a bad payload before anything is committed
            chunks = iter(list(chunks))
        return PreparedTasks(request, chunks, returns, connection)

    def enqueue(self, prepared: PreparedTasks, wake: Wake) -> Steps[list[str]]:
        ids: list[str] = []
        for chunk in prepared.chunks:
            ids += yield from self.run(partial(self.table.add, prepared.request, chunk), wake)
        return ids

    def every(
        self,
        cron: str,
        route: Any,
        payload: object,
        name: str | None,
        timezone: str | tzinfo,
        options: dict[str, Any],
        wake: Wake,
    ) -> Steps[Schedule]:
        if not isinstance(overlap := options.pop("overlap", True), bool):
            raise BadRequest(f"overlap is {overlap!r:.80}; it must be True or False")
        request, zone = request_for(resolve(route, None)[0], **options), timezone_name(timezone)
        check_cron(cron, zone)
        [task] = checked_tasks(route, request.queue, [(None, payload)], self._core.max_payload_bytes)
        self._require_journal()

        def put(name: str) -> Steps[Schedule]:
            return self.run(
                partial(self.schedules.put, check_schedule_name(name), cron, zone, request, task, overlap), wake
            )

        if name is not None:
            return (yield from put(name))
        # The name comes from the cut text, so that the names of stored schedules stay the same.
        name = route_text(request.queue.route).replace(" -> ", ",")
        name += f"-{hashlib.sha256(remove_marks(task.payload)).hexdigest()[:8]}" if task.payload else ""
        yield from self._reserve_name(name, timetable_of(cron, zone, request.queue.text), wake)
        self._being_stored.append(name)
        try:
            return (yield from put(name))
        finally:
            self._being_stored.remove(name)

    def _reserve_name(self, name: str, wanted: Timetable, wake: Wake) -> Steps[None]:
        """Raise BadRequest if an unnamed schedule would replace a different one that this client has stored."""
        other = self._unnamed_schedules.setdefault(name, wanted)
        if other != wanted and name not in self._being_stored:  # it may have been deleted, or its commit have failed
            stored = [one for one in (yield from self.run(self.schedules.all, wake)) if one.name == name]
            other = timetable_of(stored[0].cron, stored[0].timezone, stored[0].route) if stored else wanted
        if other != wanted:
            raise BadRequest(
                f"the schedule {name!r} is already stored with {other.cron!r} in {other.timezone}: to keep both, give "
                "each a name, or to replace it, pass that as name="
            )
        self._unnamed_schedules[name] = wanted

    def _require_journal(self) -> None:
        """Refuse to use the default file, which workers do not read. A simulation has a journal of its own."""
        if not self._core.journal_url and self._core.journal.url.startswith("sqlite:"):
            raise BadRequest(no_journal_message(self._core.journal))

    # -- waiting ------------------------------------------------------------------------------------------------------

    def results(self, id: str, returns: Any, timeout: float | None, wake: Wake) -> Steps[list[Any]]:
        """Wait for a task, and return its decoded results or raise its error."""
        decoder = None if returns is None else ResultDecoder(returns)
        stored = yield from self.wait(id, timeout, wake)
        if stored.info.error is not None:
            try:
                raise with_context(stored.info.error)
            finally:
                del stored  # the error's traceback has this frame, and the cycle would keep the callers' payloads
        if decoder is None:
            return list(map(tidy_if_json, stored.results))
        decoder.source_form = stored.form
        return [decoder.decode(0, result, f"task {id!r}") for result in stored.results]

    def result(self, id: str, returns: Any, timeout: float | None, wake: Wake) -> Steps[Any]:
        results = yield from self.results(id, returns, timeout, wake)
        if len(results) > 1:
            raise MessageFailed(f"task {id!r} has {len(results)} results: use results() to get them all")
        return results[0] if results else None

    def wait(self, id: str, timeout: float | None, wake: Wake) -> Steps[StoredTask]:
        """Wait until a task has finished, and return it. If the journal is unavailable, retry until the timeout."""
        timeout_s = 0 if timeout == 0 else check_seconds("timeout", timeout) or self._core.timeout or CALL_TIMEOUT_S
        stored = yield from self.waits.wait(id, timeout_s, wake)
        if stored.info.finished_at is None:
            reason = yield from self.waits.explain(stored.info, wake)
            raise WaitTimeout(f"task {id!r} has no result after {timeout_s:g} s: {reason}")
        return stored

    @property
    def waits(self) -> ResultWaits:
        core, pid = self._core, os.getpid()
        return self._waits.get(pid) or self._waits.setdefault(
            pid, ResultWaits(core, self.table, partial(_call, core, self._is_async))
        )


def no_journal_message(default: Journal) -> str:
    return (
        f"no journal is configured, and workers do not read the default file {default.url}: give the sender and "
        "`palm run` the same journal, with PALM_JOURNAL, --journal or Client(journal=), such as sqlite:///tasks.db"
    )


def _call(core: ClientCore, is_async: bool, work: Callable[[], Value], wake: Wake, timeout_s: float) -> Steps[Value]:
    def call_with_timeout() -> Value:
        with journal_timeout(timeout_s):
            return work()

    if not is_async and core.world.can_block and not core.is_closed:
        return core.world.shield(call_with_timeout, from_ctrl_c=False)
    return (yield from core.offload(wake, call_with_timeout))


def check_option_names(method: str, options: Iterable[str], id_parameter: str) -> None:
    """Raise the `TypeError` that Python would raise if `method` listed the options of a task as its parameters."""
    if unknown := sorted(set(options) - TaskOptions.__optional_keys__):
        hint = did_you_mean(unknown[0], [id_parameter, *TaskOptions.__annotations__])
        raise TypeError(f"{method}() got an unexpected keyword argument {unknown[0]!r}{hint}")


def _zip_ids(ids: Iterable[TaskId | None], payloads: Iterable[Any]) -> Iterator[tuple[TaskId | None, Any]]:
    remaining, end = iter(ids), object()
    for payload in payloads:
        id: Any = next(remaining, end)
        if id is end:
            raise BadRequest("enqueue_many got fewer ids than payloads")
        yield id, payload
    if next(remaining, end) is not end:
        raise BadRequest("enqueue_many got more ids than payloads")
