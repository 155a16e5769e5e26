"""The task methods of `Client` and `AsyncClient`."""

from __future__ import annotations

from datetime import datetime, tzinfo
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Callable, Iterable, Mapping, TypeVar, Unpack

from palm.client.client_core import ClientCore
from palm.client.middleware import Headers, acall_within, call_within
from palm.client.options import check_count
from palm.client.remote import AnyRoute, route_with_names
from palm.client.steps import Steps, Wake
from palm.client.tasks import user_transaction
from palm.client.tasks.handles import AsyncTask, Task
from palm.client.tasks.operations import PreparedTasks, TaskOperations
from palm.client.tasks.records import TaskInfo, TaskState
from palm.client.tasks.requests import KEEP_S, Duration, TaskId, TaskOptions, check_id
from palm.client.tasks.schedules import Schedule
from palm.runtime.user_code.middleware import TRACING

MAX_LISTED = 1_000_000

Value = TypeVar("Value")
Ids = Iterable[TaskId | None] | None


class TaskMethods:
    """The part of `Client` that works with background tasks."""

    _core: ClientCore

    if TYPE_CHECKING:

        def run_steps(self, steps: Callable[[Wake], Steps[Value]]) -> Value: ...

    @cached_property
    def _tasks(self) -> TaskOperations:
        return TaskOperations(self._core, is_async=False)

    def enqueue(
        self,
        route: AnyRoute,
        payload: object = b"",
        *,
        id: TaskId | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
        priority: int = 0,
        keep: Duration | None = KEEP_S,
        headers: Mapping[str, str] | None = None,
        trace: bytes = b"",
        connection: Any = None,
    ) -> Task:
        """Add a background task to the journal, and return once it is committed.

        The task runs even if this process exits. The task waits in the journal until a process of the route's first
        server is running with `palm run --journal`. That server process then reads the task from the journal and sends
        it along the route. Enqueueing needs only the journal, not the cluster.

        Args:
            route: `"server.function"` or a method such as `Mail.send`, or a list of these for a pipeline.
            payload: Bytes or a value, as for `call`.
            id: A string, number or UUID. If a task with this id exists, nothing is added and that task is returned.
                By default a new id is generated.
            delay: Seconds or a `timedelta` to wait before the task starts.
            at: A `datetime` with a time zone, before which the task does not start.
            priority: From -100 to 100. Tasks with a higher priority run first, without starving the rest.
            keep: Seconds or a `timedelta` for which the task and its result are kept after it has finished. The
                default is seven days, and None keeps it forever.
            headers: Strings that functions see in `self.message.headers`.
            trace: A 16-byte trace id that functions and their logs see with the message.
            connection: Your own connection to the journal's PostgreSQL database. The task is then part of that
                connection's transaction, and exists only if you commit it.

        Returns:
            A handle on the task.

        Raises:
            JournalError: The journal failed. The task may have been added, so give it an `id` if you retry.
            PayloadTooLarge: The payload exceeds `max_payload_bytes`.
            palm.errors.BadRequest: The route or an option is invalid.

        Example:
            task = client.enqueue("mail.send", {"order": 7}, id="order-7", delay=3600)
        """
        options = {"delay": delay, "at": at, "priority": priority, "keep": keep, "headers": headers, "trace": trace}
        return self._enqueue(route, [payload], [id], options | {"connection": connection})[0]

    def enqueue_many(
        self,
        route: AnyRoute,
        payloads: Iterable[Any],
        *,
        ids: Iterable[TaskId] | None = None,
        **options: Unpack[TaskOptions],
    ) -> list[Task]:
        """Add one task for each payload. This method is much faster than calling `enqueue` in a loop, because up to
        2,000 tasks are committed in one transaction.

        If the call fails midway, the tasks that were already committed stay in the journal. With `ids`, you can safely
        repeat the whole call.

        Args:
            route: The route of all tasks, as for `enqueue`.
            payloads: Any iterable of payloads.
            ids: One id for each payload. By default ids are generated.
            options: `delay`, `at`, `priority`, `keep`, `headers`, `trace` and `connection`, as for `enqueue`.

        Returns:
            A handle for each payload, in order.
        """
        return self._enqueue(route, payloads, ids, options)

    def _enqueue(self, route: AnyRoute, payloads: Iterable[Any], ids: Ids, options: Mapping[str, Any]) -> list[Task]:
        def add(headers: Headers) -> list[Task]:
            return self._add(self._tasks.prepare(route, payloads, ids, {**options, "headers": headers}))

        if not (self._core.middleware or TRACING):
            return add(options.get("headers"))
        tasks: list[Task] = call_within(self._core.middleware, route_with_names(route), options.get("headers"), add)
        return tasks

    def _add(self, prepared: PreparedTasks) -> list[Task]:
        operations, run_steps = self._tasks, self.run_steps
        if prepared.connection is None:
            ids = run_steps(partial(operations.enqueue, prepared))
        else:
            if not operations.has_tables:
                self._use_journal(partial(user_transaction.create_tables, operations))
            ids = user_transaction.enqueue(operations, prepared)
        return [Task(id, operations, run_steps, prepared.returns) for id in ids]

    def task(self, id: TaskId) -> Task:
        """Get a handle on a task that any process has enqueued.

        Args:
            id: The task's id.

        Returns:
            The handle. The journal is not read until you use the handle.
        """
        return Task(check_id(id), self._tasks, self.run_steps)

    def tasks(self, state: TaskState | None = None, *, server: str | None = None, limit: int = 100) -> list[TaskInfo]:
        """List the tasks in the journal, newest first.

        Args:
            state: List only the tasks that are `"waiting"`, `"running"`, `"done"` or `"failed"`.
            server: List only the tasks whose route starts at this server.
            limit: The maximum number of tasks.

        Returns:
            The state, times and error of each task.

        Example:
            for failed in client.tasks("failed"):
                print(failed.id, failed.error)
        """
        return self._use_journal(
            partial(self._tasks.table.latest, state, server, check_count("limit", limit, MAX_LISTED))
        )

    def every(
        self,
        cron: str,
        route: AnyRoute,
        payload: object = b"",
        *,
        name: str | None = None,
        timezone: str | tzinfo = "UTC",
        priority: int = 0,
        keep: Duration | None = KEEP_S,
    ) -> Schedule:
        """Store a schedule that enqueues a task at the times of a cron expression, once for the whole cluster.

        The schedule stays in the journal until you call `unschedule`. Calling this again with the same name updates it,
        so every process of an application can call it at startup. If the schedule misses one or more runs because no
        dispatcher is running, a single task is enqueued later to catch up.

        Args:
            cron: Minute, hour, day of month, month and day of week, or a nickname such as `"@daily"`. With six fields,
                the first one gives the seconds.
            route: The route of the tasks, as for `enqueue`.
            payload: The payload of the tasks.
            name: The schedule's name. By default it is derived from the route and the payload, so two schedules that
                differ only in their times need names.
            timezone: The time zone of the expression, as a `ZoneInfo` or a name such as `"Europe/Madrid"`.
            priority: The priority of the tasks.
            keep: How long each finished task is kept, as for `enqueue`.

        Returns:
            The schedule, with the time of its next firing.

        Raises:
            palm.errors.BadRequest: The expression, the time zone or another argument is invalid.

        Example:
            client.every("0 3 * * *", "shop.clean", timezone="Europe/Madrid")
        """
        options = {"priority": priority, "keep": keep}
        return self.run_steps(partial(self._tasks.every, cron, route, payload, name, timezone, options))

    def schedules(self) -> list[Schedule]:
        """List the cron schedules in the journal.

        Returns:
            The schedules, sorted by name.
        """
        return self._use_journal(self._tasks.schedules.all)

    def unschedule(self, name: str) -> bool:
        """Delete a cron schedule from the journal. The tasks that the schedule has already enqueued remain.

        Args:
            name: The schedule's name.

        Returns:
            False if there was no such schedule.
        """
        return self._use_journal(partial(self._tasks.schedules.remove, check_id(name, "schedule name")))

    def _use_journal(self, work: Callable[[], Value]) -> Value:
        return self.run_steps(partial(self._tasks.run, work))


class AsyncTaskMethods:
    """The part of `AsyncClient` that works with background tasks."""

    _core: ClientCore

    if TYPE_CHECKING:

        async def run_steps(self, steps: Callable[[Wake], Steps[Value]]) -> Value: ...

    @cached_property
    def _tasks(self) -> TaskOperations:
        return TaskOperations(self._core, is_async=True)

    async def enqueue(
        self, route: AnyRoute, payload: object = b"", *, id: TaskId | None = None, **options: Unpack[TaskOptions]
    ) -> AsyncTask:
        """Add a background task to the journal, and return once it is committed.

        Args:
            route: The task's route, as for `Client.enqueue`.
            payload: Bytes or a value.
            id: The task's id. If a task with this id exists, nothing is added.
            options: The other options of `Client.enqueue`. `connection` must be a `psycopg.AsyncConnection`.

        Returns:
            A handle on the task.
        """
        return (await self._enqueue(route, [payload], [id], options))[0]

    async def enqueue_many(
        self,
        route: AnyRoute,
        payloads: Iterable[Any],
        *,
        ids: Iterable[TaskId] | None = None,
        **options: Unpack[TaskOptions],
    ) -> list[AsyncTask]:
        """Add one task for each payload. The iterable is read on the event loop. See `Client.enqueue_many`."""
        return await self._enqueue(route, payloads, ids, options)

    async def _enqueue(
        self, route: AnyRoute, payloads: Iterable[Any], ids: Ids, options: Mapping[str, Any]
    ) -> list[AsyncTask]:
        async def add(headers: Headers) -> list[AsyncTask]:
            return await self._add(self._tasks.prepare(route, payloads, ids, {**options, "headers": headers}))

        if not (self._core.middleware or TRACING):
            return await add(options.get("headers"))
        tasks: list[AsyncTask] = await acall_within(
            self._core.middleware, route_with_names(route), options.get("headers"), add
        )
        return tasks

    async def _add(self, prepared: PreparedTasks) -> list[AsyncTask]:
        operations, run_steps = self._tasks, self.run_steps
        if prepared.connection is None:
            ids = await run_steps(partial(operations.enqueue, prepared))
        else:
            if not operations.has_tables:
                await self._use_journal(partial(user_transaction.create_tables, operations))
            ids = await user_transaction.aenqueue(operations, prepared)
        return [AsyncTask(id, operations, run_steps, prepared.returns) for id in ids]

    def task(self, id: TaskId) -> AsyncTask:
        """Get a handle on a task that any process has enqueued. See `Client.task`."""
        return AsyncTask(check_id(id), self._tasks, self.run_steps)

    async def tasks(
        self, state: TaskState | None = None, *, server: str | None = None, limit: int = 100
    ) -> list[TaskInfo]:
        """List the tasks in the journal, newest first. See `Client.tasks`."""
        limit = check_count("limit", limit, MAX_LISTED)
        return await self._use_journal(partial(self._tasks.table.latest, state, server, limit))

    async def every(
        self,
        cron: str,
        route: AnyRoute,
        payload: object = b"",
        *,
        name: str | None = None,
        timezone: str | tzinfo = "UTC",
        priority: int = 0,
        keep: Duration | None = KEEP_S,
    ) -> Schedule:
        """Store a schedule that enqueues a task at the times of a cron expression. See `Client.every`."""
        options = {"priority": priority, "keep": keep}
        return await self.run_steps(partial(self._tasks.every, cron, route, payload, name, timezone, options))

    async def schedules(self) -> list[Schedule]:
        """List the cron schedules in the journal. See `Client.schedules`."""
        return await self._use_journal(self._tasks.schedules.all)

    async def unschedule(self, name: str) -> bool:
        """Delete a cron schedule. See `Client.unschedule`."""
        return await self._use_journal(partial(self._tasks.schedules.remove, check_id(name, "schedule name")))

    async def _use_journal(self, work: Callable[[], Value]) -> Value:
        return await self.run_steps(partial(self._tasks.run, work))
