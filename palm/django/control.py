"""Finds and cancels a task from a view, given its result or id."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from django.db import connections, transaction

from palm.django import isolation
from palm.django.backend import palm_backends
from palm.django.journal import DjangoJournal
from palm.django.tasks_api import base, exceptions
from palm.errors import NoSuchTask
from palm.tasks.records import TaskInfo
from palm.tasks.table import TaskTable


class FoundTask(NamedTuple):
    info: TaskInfo
    table: TaskTable
    database: str


def cancel(result: Any) -> bool:
    """Cancel a task, which then fails with `palm.JobCancelled`.

    A running task is killed if it has a timeout, and otherwise runs to its end. In an `atomic` block, the cancellation
    happens when the block commits.

    Args:
        result: A `TaskResult` or its id.

    Returns:
        False if the task had already finished, or is that of a backend that is not PALM's.

    Raises:
        TaskResultDoesNotExist: Django's exception, if there is no such task or it has expired.
    """
    found = find_task(result)
    if found is None:
        return False
    cancel_now = partial(_cancel, found.table, found.info.id)
    # A test's transaction never commits, and has no worker beside it.
    is_in_test = isolation.is_testing() and isinstance(found.table.journal, DjangoJournal)
    if is_in_test or not connections[found.database].in_atomic_block:
        return cancel_now()
    # Workers would wait for the locks of a cancellation for as long as the caller's transaction lasts.
    transaction.on_commit(cancel_now, found.database)
    return found.info.finished_at is None


def _cancel(table: TaskTable, id: str) -> bool:
    with suppress(NoSuchTask):  # it has finished and expired since
        return table.cancel(id)
    return False


def find_task(result: Any) -> FoundTask | None:
    """Look up a `TaskResult` or an id. Returns None for the result of a backend that is not PALM's."""
    backends, id = palm_backends(), result
    if isinstance(result, base.TaskResult):
        if result.backend not in backends:
            return None
        backends, id = {result.backend: backends[result.backend]}, result.id
    for backend in backends.values():
        with suppress(exceptions.TaskResultDoesNotExist):
            stored, _ = backend._read_task(id)
            return FoundTask(stored.info, backend._table(), backend.database)
    raise exceptions.TaskResultDoesNotExist(id)
