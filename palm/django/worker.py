"""The server that `manage.py palm_worker` runs for each queue.

Its one function runs in child processes, so that no task can stop the heartbeats or end the dispatcher. Only they
import tasks.
"""

from __future__ import annotations

import json
import logging
import time
import traceback
from contextlib import nullcontext
from functools import partial
from typing import Any, Callable

from django.core.management.base import CommandError
from django.db import connections

from palm.django.backend import FUNCTION, SERVER, Backend, palm_backends, queues_of, sharing_queue
from palm.django.catalog import TaskCatalog
from palm.django.connection_limit import retrying_refused_connections
from palm.django.progress import warning_of_lost_values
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
from palm.django.rollbacks import watching_rollbacks
from palm.django.schedules import stored_name
from palm.django.server import Server, forbid_open_transactions
from palm.django.statements import abort_statements_if_killed
from palm.django.tasks_api import base, normalize_json, signals
from palm.errors import JobCancelled, JournalError, Retry, Snooze, did_you_mean
from palm.journal.connection_limits import reached_limit
from palm.payloads.answers import checked, is_answer, is_retried
from palm.runtime.children.server import FUNCTION_MARK, OVERHEAD_MARK
from palm.runtime.user_code.declarations.options import Options, set_options
from palm.runtime.user_code.process_context import context_of
from palm.server.nested import nested
from palm.tasks.blocking import expired_error
from palm.tasks.django_tasks import DjangoProject
from palm.tasks.names import task_name
from palm.tasks.records import MISSING_FUNCTION_WAIT_S
from palm.tasks.stored_tasks import StoredTask

JOURNAL_RETRY_S = 1.0
IMPORT_RETRY_S = 10.0


class TaskInterrupted(BaseException):
    """Replaces a task's KeyboardInterrupt, which would end the process that the task shares with others."""


def choose_queues(alias: str | None, names: str | None) -> list[tuple[Backend, str]]:
    """Return the backends and queues that the options `--backend` and `--queue-name` select."""
    backends = palm_backends()
    chosen = alias or next(iter(backends), "default")
    if chosen not in backends:
        raise CommandError(f'TASKS[{chosen!r}] must have "BACKEND": "palm.django.Backend"')
    backend = backends[chosen]
    known = queues_of(backend)
    queues = known if names is None else [names] if names in known else sorted(set(names.split(",")))
    for queue in queues:
        if queue not in known:
            raise CommandError(f"the queue {queue!r} is not in QUEUES{did_you_mean(queue, known)}")
    if alias:
        return [(backend, queue) for queue in queues]
    return [pair for queue in queues for pair in sharing_queue(backend, queue)]


def prepare_connections() -> None:
    """Close the connections that start-up has opened, and make SQLite's `atomic` blocks wait for the write lock.

    By default, a block that reads before it writes fails at once if the dispatcher has committed in between.
    """
    for connection in connections.all():
        connection.close()
        if connection.vendor == "sqlite":
            connection.settings_dict["OPTIONS"].setdefault("transaction_mode", "IMMEDIATE")


def worker_class(
    backend: Backend, concurrency: int | None, check: Callable[[], object] = lambda: None, start_s: float = 0.0
) -> type[Server]:
    """Return a server class that runs up to `concurrency` of the backend's tasks at once, or else one.

    `check` runs the system checks that are left to child processes, and `start_s` is how long the project took to load.
    """

    name_of = partial(task_name, f"{SERVER}.{FUNCTION}")

    class DjangoWorker(Server):
        _palm_keeps_logging = True

        def __init__(self) -> None:
            super().__init__()
            self._palm_catalog = TaskCatalog(backend, check, start_s)
            for name in ("django.tasks", "django_tasks"):
                logging.getLogger(name).addFilter(_demote_answer)

        def run(self, payload: bytes) -> bytes:
            options = self._palm_catalog.options_for(payload)
            mark = _ignore if options.timeout_ns is None else context_of(self).mark
            try:
                stored = _read_current_task(self, mark)
                result = stored_result(stored, _decode(payload, stored, self._palm_catalog))
                can_retry = self.message.tries <= options.retries
                retried: tuple[type[BaseException], ...] = (Retry, *options.retry_on) if can_retry else ()
                with (
                    nullcontext() if options.timeout_ns is None else abort_statements_if_killed(),
                    retrying_refused_connections(backend.database, nested(self).core.journal),
                ):
                    return _execute(result, type(backend), (Snooze, *retried), mark)
            except KeyboardInterrupt as error:
                replacement = TaskInterrupted("the task raised KeyboardInterrupt")
                note_class(replacement, error)
                raise replacement from error
            except BaseException as error:  # re-raised
                note_class(error, checked(error))
                raise

        set_options(run, Options(process=True, shares_process=True, concurrency=concurrency, name_of=name_of))

    schedules = backend.options.get("SCHEDULES", {})
    tasks = {stored_name(backend.alias, name): entry["task"] for name, entry in schedules.items()}
    vars(DjangoWorker.run)["_palm_project"] = DjangoProject(backend.alias, tasks)
    return DjangoWorker


def _demote_answer(record: logging.LogRecord) -> bool:
    """Lower Django's own record of a failed task to DEBUG for an application error, so that no admin is emailed."""
    if not (record.exc_info and is_answer(record.exc_info[1])):
        return True
    record.levelno, record.levelname = logging.DEBUG, "DEBUG"
    return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


def _ignore(mark: str) -> None:
    """Stands for `mark` in a task without a timeout."""


def _decode(payload: bytes, stored: StoredTask, catalog: TaskCatalog) -> Call:
    """Read the call. If its task is missing, wait for a deploy as long as a task waits for any other function."""
    try:
        return catalog.decode(payload, stored.info.priority)
    except ImportError as error:
        if sum(map(is_not_deployed, stored.info.tries)) * IMPORT_RETRY_S >= MISSING_FUNCTION_WAIT_S:
            raise
        raise TaskNotDeployed(str(error), delay=IMPORT_RETRY_S) from error


def _read_current_task(server: Server, mark: Callable[[str], None]) -> StoredTask:
    """Read the current task from the journal. An outage must not fail a task that has not run, so wait it out."""
    while True:
        try:
            stored = nested(server).client._tasks.table.read(server.message.id)
        except JournalError as error:
            if reached_limit(error):
                connections.close_all()  # with CONN_MAX_AGE, the last task's connection is still open
            mark(OVERHEAD_MARK)
            time.sleep(JOURNAL_RETRY_S)
            continue
        info = stored.info
        if info.state != "running":  # a neighbour may have held the GIL for long since the claim
            raise JobCancelled(f"task {info.id!r} was cancelled or taken over before it started")
        is_first_try = info.attempts == 1 + sum(map(is_not_deployed, info.tries))
        if is_first_try and info.start_by is not None and info.start_by < time.time():
            raise expired_error(info.id)
        return stored


def _execute(
    result: Any, sender: type[Backend], retried: tuple[type[BaseException], ...], mark: Callable[[str], None]
) -> bytes:
    """Call the task between its signals, and return its value as JSON. A failing receiver does not fail the task."""
    task = result.task
    signals.task_started.send_robust(sender, task_result=result)
    context = [base.TaskContext(task_result=result)] if task.takes_context else []
    try:
        with forbid_open_transactions():  # here too, so that `task_finished` reports the failure
            mark(FUNCTION_MARK)
            try:
                with warning_of_lost_values(result.id), watching_rollbacks():
                    returned = task.call(*context, *result.args, **result.kwargs)
            finally:
                mark(OVERHEAD_MARK)
            value = normalize_json(returned)
        encoded = json.dumps(value).encode()
    except BaseException as error:  # re-raised
        if is_retried(error, retried):
            raise  # the task has not finished
        result.errors.append(base.TaskError(exception_class_path=class_path(error), traceback=traceback.format_exc()))
        update(result, status=base.TaskResultStatus.FAILED, finished_at=to_datetime(time.time()))
        signals.task_finished.send_robust(sender, task_result=result)  # receivers log the current exception
        raise
    update(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=to_datetime(time.time()), _return_value=value)
    signals.task_finished.send_robust(sender, task_result=result)
    return encoded
