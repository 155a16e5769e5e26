"""The server that `manage.py palm_worker` runs for each queue."""

from __future__ import annotations

import json
import time
import traceback
from typing import Any

from palm.client.tasks.records import TaskInfo
from palm.django.backend import Backend
from palm.django.results import Call, class_path, note_class, stored_result, to_datetime, update
from palm.django.server import Server
from palm.django.tasks_api import base, normalize_json, signals
from palm.errors import JournalError
from palm.runtime.user_code.declarations.options import function

JOURNAL_RETRY_S = 1.0


def worker_class(backend: Backend, concurrency: int | None) -> type[Server]:
    """Return a server class that runs the backend's tasks, on `concurrency` threads or else on the main thread."""

    class DjangoWorker(Server):
        @function(concurrency=concurrency)
        def run(self, payload: bytes) -> bytes:
            info = _read_info(self)
            try:
                result = stored_result(info, Call.decode(payload, info.priority, backend.alias), [])
                return _execute(result, type(backend))
            except BaseException as error:  # re-raised
                note_class(error)
                raise

    return DjangoWorker


def _read_info(server: Server) -> TaskInfo:
    """Read the current task from the journal. An outage must not fail a task that has not run, so wait it out."""
    while True:
        try:
            return server.get_task(server.message.id).info()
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
        value = normalize_json(task.call(*context, *result.args, **result.kwargs))
        encoded = json.dumps(value).encode()
    except BaseException as error:  # re-raised
        result.errors.append(base.TaskError(exception_class_path=class_path(error), traceback=traceback.format_exc()))
        update(result, status=base.TaskResultStatus.FAILED, finished_at=to_datetime(time.time()))
        signals.task_finished.send_robust(sender, task_result=result)  # receivers log the current exception
        raise
    update(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=to_datetime(time.time()), _return_value=value)
    signals.task_finished.send_robust(sender, task_result=result)
    return encoded
