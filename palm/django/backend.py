"""`Backend`, the Django task backend that keeps tasks in PALM's journal."""

from __future__ import annotations

import hashlib
import os
import time
from functools import cache, partial
from typing import Any, Iterator, Mapping, Sequence

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils.connection import ConnectionDoesNotExist

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.names import check_name, is_name
from palm.django.journal import DjangoJournal
from palm.django.results import Call, new_result, stored_result, task_at
from palm.django.tasks_api import BaseTaskBackend, InvalidTask, exceptions, signals, task_backends
from palm.errors import BadRequest, NoSuchTask, did_you_mean
from palm.journal.urls import open_journal
from palm.tasks.requests import KEEP_S, check_id, new_task, request_for
from palm.tasks.table import TaskTable

SERVER = "django"
FUNCTION = "run"
OPTIONS = ("DATABASE", "JOURNAL", "NAMESPACE", "KEEP")

_shared_journal = cache(open_journal)  # Django creates a backend for each thread and request


class Backend(BaseTaskBackend):  # type: ignore[misc]  # the base class is chosen at import
    """Stores tasks in the journal, from which `manage.py palm_worker` runs them. docs/django.md lists its options."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.database: str = self.options.get("DATABASE", DEFAULT_DB_ALIAS)
        self.journal_url: str = os.fspath(self.options.get("JOURNAL") or "")
        self.namespace: str = self.options.get("NAMESPACE", "palm")
        self._keep = self.options.get("KEEP", KEEP_S)

    def server_for(self, queue_name: str) -> str:
        """Return the name of the server that runs a queue. If `QUEUES` is empty, one server runs all of them."""
        if queue_name == "default" or not self.queues:
            return SERVER
        name = f"{SERVER}-{queue_name}"
        return name if is_name(name) else f"{SERVER}-{hashlib.sha256(queue_name.encode()).hexdigest()[:12]}"

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Add a task as part of the current transaction, and return its `TaskResult`."""
        self.validate_task(task)
        try:
            task_at(task.module_path)
        except ImportError as error:
            raise InvalidTask(f"A worker could not import this task: {error}") from error
        call, table = Call(task, list(args), dict(kwargs)), self._table()
        request = request_for(
            f"{self.server_for(task.queue_name)}.{FUNCTION}",
            at=task.run_after and task.run_after.astimezone(),
            priority=int(task.priority),
            keep=self._keep,
        )
        now = time.time()
        id = f"{int(now * 1000):012x}{os.urandom(10).hex()}"  # increasing ids keep inserts at the end of the index
        add = partial(table.add, request, [new_task(id, call.encode(), request.queue, MAX_PAYLOAD_BYTES)])
        if self.journal_url and connections[self.database].in_atomic_block:
            transaction.on_commit(add, self.database)
        else:
            add()
        result = new_result(id, call, now)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the `TaskResult` with this id. Raises `TaskResultDoesNotExist` if there is none, or it has expired."""
        table = self._table()
        try:
            stored, payload = table.read(id := check_id(result_id)), table.payload(id)
        except (NoSuchTask, BadRequest) as error:
            raise exceptions.TaskResultDoesNotExist(result_id) from error
        server, _, function = stored.info.route.partition(".")
        if (server.partition("-")[0], function) != (SERVER, FUNCTION):  # another server's task in the same journal
            raise exceptions.TaskResultDoesNotExist(result_id)
        return stored_result(stored, Call.decode(payload, stored.info.priority, self.alias))

    def check(self, **kwargs: Any) -> Iterator[Any]:
        """Report the mistakes in this backend's settings, as part of Django's system checks."""
        try:
            if not apps.is_installed("palm.django"):
                raise ImproperlyConfigured("'palm.django' is missing from INSTALLED_APPS")
            for name in self.options:
                if name not in OPTIONS:
                    raise ImproperlyConfigured(f"there is no option {name!r}{did_you_mean(name, OPTIONS)}")
            check_name("namespace", self.namespace)
            request_for(f"{SERVER}.{FUNCTION}", keep=self._keep)
            self._table()
        except (ImproperlyConfigured, ConnectionDoesNotExist, BadRequest) as error:
            yield checks.Error(f"task backend {self.alias!r}: {error}", id="palm.E001")

    def _table(self) -> TaskTable:
        journal = _shared_journal(self.journal_url) if self.journal_url else DjangoJournal(self.database)
        return TaskTable(journal, self.namespace)


def palm_backends() -> dict[str, Backend]:
    """Return the entries of the setting `TASKS` that use `Backend`, by alias."""
    return {backend.alias: backend for backend in task_backends.all() if isinstance(backend, Backend)}
