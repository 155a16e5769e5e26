"""The tasks of the test project."""

import ctypes
import itertools
import logging
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from os import kill
from pathlib import Path

from django.contrib.auth.models import Group
from django.core.cache import cache
from django.db import connection, transaction
from django.dispatch import receiver

import palm
import palm.django
from palm.django.tasks_api import base, signals

task = base.task
EVENTS = []


class OutOfStock(Exception):
    pass


@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def record(sender, task_result, **kwargs):
    EVENTS.append([task_result.id, sender.__name__, task_result.status, sys.exc_info()[0] is not None])


@task
def events(id):
    return [event[1:] for event in EVENTS if event[0] == id]


@task
def echo(*args, **kwargs):
    return [args, kwargs] if args or kwargs else None


@task
def fail(how):
    if how == "exit":
        sys.exit(3)
    if how == "interrupt":
        raise KeyboardInterrupt
    if how == "signal":
        os.kill(os.getpid(), signal.SIGTERM)
    if how == "imported kill":
        kill(os.getpid(), signal.SIGTERM)
    if how == "raise_signal":
        signal.raise_signal(signal.SIGINT)
    if how == "crash":
        os._exit(1)
    if how.startswith("atomic"):
        transaction.atomic().__enter__()
        echo.enqueue("rolled back")
    if how in ("BEGIN", "no autocommit"):
        connection.cursor().execute(how) if how == "BEGIN" else transaction.set_autocommit(False)
        connection.cursor().execute("DELETE FROM palm_tasks")
    if how in ("atomic", "BEGIN", "no autocommit"):
        return None
    if how == "result":
        return {1, 2}
    try:
        raise KeyError("rope")
    except KeyError as error:
        raise (ExceptionGroup("all", [error]) if how == "group" else OutOfStock("no rope")) from error


@task(takes_context=True)
def describe(context):
    result = context.task_result
    return [context.attempt, result.id, result.status, result.task.priority, result.worker_ids, time.time()]


@task(takes_context=True)
def flaky(context):
    EVENTS.append([f"{context.task_result.id}/start", context.task_result.last_attempted_at.isoformat()])
    if context.attempt < 3:
        raise palm.Retry(delay=0.01)
    return len(context.task_result.errors)


@task
def query(autocommit=True):
    transaction.set_autocommit(autocommit)
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]


@task
def session():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@task
def count():
    cache.add("count", 0)
    return cache.incr("count")


@task
async def acount():
    return await cache.aincr("count")


@task(takes_context=True)
def hang_once(context, path):
    if context.attempt == 1:
        Path(f"{path}.new").write_text(str(os.getpid()))
        os.rename(f"{path}.new", path)
        time.sleep(600)
    return context.attempt


@palm.django.task(takes_context=True, retries=2, backoff=0.01, retry_on=ConnectionError)
def charge(context, errors):
    if context.attempt <= len(errors):
        raise {"connection": ConnectionResetError, "stock": OutOfStock}[errors[context.attempt - 1]]


@palm.django.task(retries=1, backoff=0.01)
def export(rows, path=None):
    checkpoint = palm.django.get_progress()
    for row in range(rows):
        palm.django.set_progress({"rows": row + 1})
    if path:
        wait_for(path)
    if checkpoint is None:
        raise palm.Retry()
    return checkpoint


@palm.django.task(retries=1, backoff=0.01, takes_context=True)
def write_in_blocks(context, steps):
    """Write rows in nested `atomic` blocks, and fail in one. The checkpoint must always be the last row that exists.

    A step is "write", or a list of steps that begins with "commit" or "roll back".
    """
    rows, numbers = Group.objects.filter(name__startswith=context.task_result.id).order_by("id"), itertools.count()

    def check():
        assert palm.django.get_progress() == (rows.last() and rows.last().name)

    def run(step):
        if step == "write":
            palm.django.set_progress(Group.objects.create(name=f"{context.task_result.id} {next(numbers)}").name)
        else:
            with transaction.atomic():
                for inner in step[1:]:
                    run(inner)
                transaction.set_rollback(step[0] == "roll back")
        check()

    check()
    if context.attempt == 1:
        for step in steps:
            run(step)
        with transaction.atomic():
            run("write")
            raise palm.Retry()


@task
def report_in_a_transaction(path):
    with transaction.atomic():
        for row in range(1_000):
            palm.django.set_progress(row + 1)
        callbacks = len(connection.run_on_commit)
        wait_for(path)
    return callbacks


@task(takes_context=True)
def snooze(context, times):
    if (palm.django.get_progress() or 0) < times:
        palm.django.set_progress((palm.django.get_progress() or 0) + 1)
        raise palm.Snooze(0.01)
    return context.attempt


@task
def process():
    logging.getLogger("jobs").warning("logged once", extra={"lock": threading.Lock()})
    return os.getpid(), threading.current_thread() is threading.main_thread()


def wait_for(path):
    """Append this process's id to `PATH.runs`, and wait until the file `PATH` exists."""
    with open(f"{path}.runs", "a") as runs:
        print(os.getpid(), file=runs)
    while not os.path.exists(path):
        time.sleep(0.02)
    return os.getpid()


@task
def wait(path):
    return wait_for(path)


@palm.django.task(timeout=2)
def wait_briefly(path):
    return wait_for(path)


@palm.django.task(timeout=600)
def execute(sql, how):
    def run():
        with connection.cursor() as cursor:
            cursor.execute(sql)

    if how == "no autocommit":
        connection.close()
        connection.settings_dict["AUTOCOMMIT"] = False
    if how == "thread":
        ThreadPoolExecutor().submit(run).result()
    else:
        run()


@palm.django.task(timeout=None)
def wait_without_limit(path):
    return wait_for(path)


@palm.django.task(at_most_once=True)
def wait_once(path):
    return wait_for(path)


@task
def hold_gil(seconds):
    ctypes.PyDLL(None).sleep(seconds)


@palm.django.task(rate="5/s")
def limited():
    pass


def plain():
    pass


renamed = task(plain)
