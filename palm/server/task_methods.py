"""The methods through which a server's functions enqueue and look up background tasks.

The method names are not reserved: a user's subclass may define its own method or attribute with one of these names,
which then overrides PALM's method.
"""

from __future__ import annotations

from typing import Any, Iterable, Unpack

from palm.client.client import Client
from palm.client.remote import AnyRoute
from palm.client.tasks.handles import AsyncTask, Task
from palm.client.tasks.requests import TaskId, TaskOptions
from palm.errors import BadRequest
from palm.runtime.user_code.envelope import CURRENT
from palm.server.nested import inherited_metadata, is_on_event_loop, nested


class ServerTaskMethods:
    """The mixin that gives `RegisteredServer` its methods for background tasks."""

    def enqueue(
        self, route: AnyRoute, payload: object = b"", *, id: TaskId | None = None, **options: Unpack[TaskOptions]
    ) -> Task:
        """Add a background task from a `def` function, in the journal given to `palm run --journal`.

        The task inherits the headers and the trace id of the current message, but not its deadline or priority.

        Args:
            route: The task's route, as for `Client.enqueue`.
            payload: Bytes or a value.
            id: The task's id. The calling function can run twice for the same message. To avoid adding the task twice,
                derive the task's id from `self.message.id`.
            options: The other options of `Client.enqueue`.

        Returns:
            A handle on the task.

        Example:
            self.enqueue("mail.remind", order, id=f"{self.message.id}/remind", delay=86_400)
        """
        return _blocking_client(self, "enqueue").enqueue(route, payload, id=id, **_inherited(options))

    async def aenqueue(
        self, route: AnyRoute, payload: object = b"", *, id: TaskId | None = None, **options: Unpack[TaskOptions]
    ) -> AsyncTask:
        """Add a background task from an `async def` function. See `RegisteredServer.enqueue`."""
        return await nested(self).aclient.enqueue(route, payload, id=id, **_inherited(options))

    def enqueue_many(
        self,
        route: AnyRoute,
        payloads: Iterable[Any],
        *,
        ids: Iterable[TaskId] | None = None,
        **options: Unpack[TaskOptions],
    ) -> list[Task]:
        """Add one background task for each payload, from a `def` function. See `Client.enqueue_many`."""
        return _blocking_client(self, "enqueue_many").enqueue_many(route, payloads, ids=ids, **_inherited(options))

    async def aenqueue_many(
        self,
        route: AnyRoute,
        payloads: Iterable[Any],
        *,
        ids: Iterable[TaskId] | None = None,
        **options: Unpack[TaskOptions],
    ) -> list[AsyncTask]:
        """Add one background task for each payload, from an `async def` function. See `Client.enqueue_many`."""
        return await nested(self).aclient.enqueue_many(route, payloads, ids=ids, **_inherited(options))

    def get_task(self, id: TaskId) -> Task:
        """Get a handle on a background task, in a `def` function. See `Client.task`."""
        return _blocking_client(self, "get_task").task(id)

    def aget_task(self, id: TaskId) -> AsyncTask:
        """Get a handle on a background task, in an `async def` function. See `Client.task`."""
        return nested(self).aclient.task(id)


def _blocking_client(server: object, method: str) -> Client:
    if is_on_event_loop(CURRENT.get()):
        raise BadRequest(f"self.{method} would block the event loop in an async function: use `self.a{method}`")
    return nested(server).client


def _inherited(options: TaskOptions) -> TaskOptions:
    work = CURRENT.get()
    if work is None:
        return options
    headers, trace = inherited_metadata(work, options.get("headers"))
    return options | {"headers": headers, "trace": options.get("trace") or trace}
