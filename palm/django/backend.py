"""`Backend`, the Django task backend that keeps tasks in PALM's journal."""

from __future__ import annotations

import hashlib
import json
import os
import time
from contextlib import suppress
from datetime import datetime
from functools import cache, partial
from typing import Any, Iterator, Mapping, Sequence

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils.connection import ConnectionDoesNotExist

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.names import check_name, is_name
from palm.django import isolation
from palm.django.declarations import Task, run_options
from palm.django.journal import DjangoJournal, database_identity
from palm.django.results import Call, new_result, stored_result, task_at
from palm.django.schedules import check_entry, declared_schedule
from palm.django.tasks_api import BaseTaskBackend, InvalidTask, exceptions, signals, task_backends
from palm.errors import BadRequest, NoSuchTask, did_you_mean
from palm.journal.urls import open_journal
from palm.tasks.declared_schedules import DeclaredSchedule
from palm.tasks.insertion import Insertion
from palm.tasks.requests import KEEP_S, EnqueueOptions, NewTask, check_id, new_task, request_for
from palm.tasks.stored_tasks import StoredTask
from palm.tasks.table import TaskTable, server_of

SERVER = "django"
FUNCTION = "run"
OPTIONS = ("DATABASE", "JOURNAL", "NAMESPACE", "KEEP", "TIMEOUT", "SCHEDULES")

_shared_journal = cache(open_journal)  # Django creates a backend for each thread and request


class Backend(BaseTaskBackend):  # type: ignore[misc]  # the base class is chosen at import
    """Stores tasks in the journal, from which `manage.py palm_worker` runs them. docs/django.md lists its options."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True
    task_class = Task
    _checks_import_tasks = True
    """False in a worker, where one task that cannot be imported must not stop the others."""

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.database: str = self.options.get("DATABASE", DEFAULT_DB_ALIAS)
        self.journal_url: str = os.fspath(self.options.get("JOURNAL") or "")
        self.namespace: str = self.options.get("NAMESPACE", "palm")
        self._keep = self.options.get("KEEP", KEEP_S)

    def server_for(self, queue_name: str) -> str:
        """Return the name of the server that runs a queue. If `QUEUES` is empty, one server runs all of them.

        If several entries of `TASKS` have this queue in one journal, only the first keeps the usual name.
        """
        server = _usual_server(self, queue_name)
        [first, *_] = [other.alias for other, _ in sharing_queue(self, queue_name)] or [self.alias]
        return server if first == self.alias else _own_prefix(self) + server.removeprefix(SERVER)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Add a task as part of the current transaction, and return its `TaskResult`."""
        now = time.time()
        id = f"{int(now * 1000):012x}{os.urandom(10).hex()}"  # increasing ids keep inserts at the end of the index
        request, new = prepare(self, Call(task, list(args), dict(kwargs), now), id)
        stored_id = self._store(request, new)
        if stored_id != id:  # a waiting task has absorbed this one
            with suppress(exceptions.TaskResultDoesNotExist):  # it may have run and expired since
                return self.get_result(stored_id)
        result = new_result(stored_id, Call.decode(new.payload, request.queue.priority, self.alias), now)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the `TaskResult` with this id. Raises `TaskResultDoesNotExist` if there is none, or it has expired."""
        stored, payload = self._read_task(result_id)
        return stored_result(stored, Call.decode(payload, stored.info.priority, self.alias))

    def _read_task(self, result_id: str) -> tuple[StoredTask, bytes]:
        """Return one of this backend's tasks, and its payload."""
        table = self._table()
        try:
            stored, payload = table.read_with_payload(check_id(result_id))
        except (NoSuchTask, BadRequest) as error:
            raise exceptions.TaskResultDoesNotExist(result_id) from error
        server = server_of(stored.info)
        if stored.info.route != f"{server}.{FUNCTION}" or server.partition("-")[0] not in (SERVER, _own_prefix(self)):
            raise exceptions.TaskResultDoesNotExist(result_id)  # another server's task in the same journal
        if (alias := json.loads(payload).get("backend")) != self.alias and alias in palm_backends():
            raise exceptions.TaskResultDoesNotExist(result_id)
        return stored, payload

    def check(self, **kwargs: Any) -> Iterator[Any]:
        """Report the mistakes in this backend's settings, as part of Django's system checks."""
        try:
            if not apps.is_installed("palm.django"):
                raise ImproperlyConfigured("'palm.django' is missing from INSTALLED_APPS")
            for name in self.options:
                if name not in OPTIONS:
                    raise ImproperlyConfigured(f"there is no option {name!r}{did_you_mean(name, OPTIONS)}")
            if not isinstance(self.options.get("SCHEDULES", {}), Mapping):
                raise ImproperlyConfigured("SCHEDULES must be a dict from names to schedules")
            check_name("namespace", self.namespace)
            request_for(f"{SERVER}.{FUNCTION}", keep=self._keep)
            _check_timeout(self.options.get("TIMEOUT"))
            self._table()
        except (ImproperlyConfigured, ConnectionDoesNotExist, BadRequest) as error:
            yield checks.Error(f"task backend {self.alias!r}: {error}", id="palm.E001")
            return
        for name, entry in self.options.get("SCHEDULES", {}).items():
            try:
                check_entry(self.alias, name, entry)
                if self._checks_import_tasks:
                    schedule_of(self, name)
            except Exception as error:  # importing the task can raise anything
                yield checks.Error(f"task backend {self.alias!r}: schedule {name!r}: {error}", id="palm.E002")

    def _store(self, request: EnqueueOptions, task: NewTask) -> str:
        """Add a task as part of the current transaction, and return the id that stands for it."""
        table, connection = self._table(), connections[self.database]
        if isinstance(table.journal, DjangoJournal):
            must_hold = request.unique is not None and not connection.get_autocommit()
            if connection.in_atomic_block or must_hold:
                return _insert(table, request, task, is_callers=True)
        elif connection.in_atomic_block:
            return _insert_on_commit(table, request, task, self.database)
        try:
            return table.add(request, [task])[0]
        except NoSuchTask as error:
            raise exceptions.TaskResultDoesNotExist(str(error)) from error

    def _table(self) -> TaskTable:
        url = isolation.stand_in(self.journal_url, self.database) or self.journal_url
        return TaskTable(_shared_journal(url) if url else DjangoJournal(self.database), self.namespace)


def palm_backends() -> dict[str, Backend]:
    """Return the entries of the setting `TASKS` that use `Backend`, by alias."""
    return {backend.alias: backend for backend in task_backends.all() if isinstance(backend, Backend)}


def queues_of(backend: Backend) -> list[str]:
    return sorted(backend.queues) or ["default"]


def sharing_queue(backend: Backend, queue_name: str) -> list[tuple[Backend, str]]:
    """Return the entries of `TASKS`, each with its queue, that would have the same server in the same journal as this
    queue. The entry "default" comes first.
    """
    server = _usual_server(backend, queue_name)
    return [
        (other, queue)
        for other in sorted(palm_backends().values(), key=lambda other: other.alias != "default")
        if other.alias == backend.alias or journal_identity(other) == journal_identity(backend)
        for queue in queues_of(other)
        if _usual_server(other, queue) == server
    ]


def schedule_of(backend: Backend, name: str) -> DeclaredSchedule:
    return declared_schedule(backend.alias, name, backend.options["SCHEDULES"][name], partial(prepare, backend))


def prepare(backend: Backend, call: Call, id: str | None = None) -> tuple[EnqueueOptions, NewTask]:
    """Validate a call, and return what the journal stores for it."""
    task = call.task
    backend.validate_task(task)
    try:
        task_at(task.module_path)
    except ImportError as error:
        raise InvalidTask(f"A worker could not import this task: {error}") from error
    options = call.order_options()
    if isinstance(options.get("expires"), datetime):
        options["expires"] = options["expires"].astimezone()
    request = request_for(
        f"{backend.server_for(task.queue_name)}.{FUNCTION}",
        at=task.run_after and task.run_after.astimezone(),
        priority=int(task.priority),
        keep=backend._keep,
        **options,
    )._replace(enqueuers=None)  # the id is random
    new = new_task(id, call.encode(), request.queue, MAX_PAYLOAD_BYTES)
    return request, new if request.unique is None else new._replace(identity=call.identity())


def _check_timeout(timeout: Any) -> None:
    try:
        run_options(None, timeout)
    except BadRequest:
        raise ImproperlyConfigured(f"TIMEOUT is {timeout!r:.80}; it must be seconds above 0, up to a day") from None


def _insert(
    table: TaskTable, request: EnqueueOptions, task: NewTask, *, is_callers: bool = False, adds: bool = False
) -> str:
    """Add a task without looking up its `after`, which takes a lock that must not last for a user's transaction. With
    `adds`, no waiting task absorbs it.
    """
    insertion = Insertion(table.journal.dialect, table.namespace, request, [task], is_callers=is_callers)
    insertion.can_be_absorbed &= not adds
    with table.journal.transaction() as tx:
        return insertion.run(tx)[0]


def _insert_on_commit(table: TaskTable, request: EnqueueOptions, task: NewTask, database: str) -> str:
    """Add a task to a separate journal once the transaction has committed, and return the id to report for it now.

    No task can be held in another database. If the one that would absorb this task has started by the commit, this task
    is added after all. If there is none now, the caller gets this task's own id, which must then come to exist.
    """
    absorbing = ""
    if request.unique is not None:
        with table.journal.transaction(read_only=True) as tx:
            [absorbing] = Insertion(table.journal.dialect, table.namespace, request, [task]).absorbed_by(tx)
    transaction.on_commit(partial(_insert, table, request, task, adds=not absorbing), database)
    return absorbing or task.id


def journal_identity(backend: Backend) -> object:
    """Return a value that is equal for the entries of `TASKS` whose tasks are in the same namespace and journal."""
    return backend.namespace, database_identity(backend.journal_url, backend.database)


def _usual_server(backend: Backend, queue_name: str) -> str:
    if queue_name == "default" or not backend.queues:
        return SERVER
    name = f"{SERVER}-{queue_name}"
    return name if is_name(name) else f"{SERVER}-{_digest(queue_name)}"


def _own_prefix(backend: Backend) -> str:
    is_plain = is_name(backend.alias) and "-" not in backend.alias
    return f"{SERVER}_{backend.alias if is_plain else _digest(backend.alias)}"


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:12]
