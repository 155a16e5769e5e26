"""The server that `manage.py palm_worker` runs for each queue."""

from __future__ import annotations

import json
import time
import traceback
from typing import Any

from palm.django.backend import Backend
from palm.django.results import (
    Call,
    TaskNotDeployed,
    class_path,
    is_not_deployed,
    note_class,
    stored_result,
    to_datetime,
    update,
)
from palm.django.server import Server, forbid_open_transactions
from palm.django.tasks_api import base, normalize_json, signals
from palm.errors import JournalError, Retry
from palm.runtime.user_code.declarations.options import MAX_RETRIES, function
from palm.server.nested import nested
from palm.tasks.records import MISSING_FUNCTION_WAIT_S
from palm.tasks.table import StoredTask

JOURNAL_RETRY_S = 1.0
IMPORT_RETRY_S = 10.0


def worker_class(backend: Backend, concurrency: int | None) -> type[Server]:
    """Return a server class that runs the backend's tasks, on `concurrency` threads or else on the main thread."""

    class DjangoWorker(Server):
        @function(concurrency=concurrency, retries=MAX_RETRIES, retry_on=Retry)
        def run(self, payload: bytes) -> bytes:
            try:
                stored = _read_current_task(self)
                return _execute(stored_result(stored, _decode(payload, stored, backend)), type(backend))
            except BaseException as error:  # re-raised
                note_class(error)
                raise

    return DjangoWorker


def _decode(payload: bytes, stored: StoredTask, backend: Backend) -> Call:
    """Import the task. If it is missing, wait for a deploy as long as a task waits for any other missing function."""
    try:
        return Call.decode(payload, stored.info.priority, backend.alias)
    except ImportError as error:
        if sum(map(is_not_deployed, stored.info.tries)) * IMPORT_RETRY_S >= MISSING_FUNCTION_WAIT_S:
            raise
        raise TaskNotDeployed(str(error), delay=IMPORT_RETRY_S) from error


def _read_current_task(server: Server) -> StoredTask:
    """Read the current task from the journal. An outage must not fail a task that has not run, so wait it out."""
    while True:
        try:
            return nested(server).client._palm_tasks.table.read(server.message.id)
        except JournalError as error:
            if error.reason != "unavailable" or server.message.cancelled:
                raise
        time.sleep(JOURNAL_RETRY_S)


def _execute(result: Any, sender: type[Backend]) -> bytes:
    """Call the task between its signals, and return its value as JSON. A failing receiver does not fail the task."""
    task = result.task
    signals.task_started.send_robust(sender, task_result=result)
    context = [base.TaskContext(task_result=result)] if task.takes_context else []
    try:
        with forbid_open_transactions():  # here too, so that `task_finished` reports the failure
            value = normalize_json(task.call(*context, *result.args, **result.kwargs))
        encoded = json.dumps(value).encode()
    except Retry:
        raise  # the task has not finished
    except BaseException as error:  # re-raised
        result.errors.append(base.TaskError(exception_class_path=class_path(error), traceback=traceback.format_exc()))
        update(result, status=base.TaskResultStatus.FAILED, finished_at=to_datetime(time.time()))
        signals.task_finished.send_robust(sender, task_result=result)  # receivers log the current exception
        raise
    update(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=to_datetime(time.time()), _return_value=value)
    signals.task_finished.send_robust(sender, task_result=result)
    return encoded
