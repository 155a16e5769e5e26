"""Finishes fire-and-forget jobs when their client is closed, or when the program exits without closing it."""

from __future__ import annotations

import logging
import os
import sys
import threading
from contextlib import suppress
from functools import cache, partial
from typing import AsyncIterable
from weakref import WeakSet

from palm.core.text.printable import log_text
from palm.errors import PalmError
from palm.messaging.core import ClientCore
from palm.messaging.jobs.async_results import loop_stopped_error
from palm.messaging.jobs.failure_log import log_job_error
from palm.messaging.jobs.result_wait import ResultWait
from palm.messaging.jobs.runner import JobRunner
from palm.messaging.missing_servers import WAIT_WARNING_S
from palm.messaging.steps import Steps, Wake

_cores: WeakSet[ClientCore] = WeakSet()


def finish_unread_jobs(core: ClientCore, wake: Wake) -> Steps[None]:
    """Wait for each job whose results the caller never started to read, and cancel every other unfinished job. Errors
    are logged.
    """
    if all(job.has_reader for job in core.jobs):
        return
    for job in core.jobs:
        if job.has_reader:
            job.cancel()
    while waiting := [job for job in core.jobs if not job.has_reader]:
        job = waiting[0]
        try:
            yield from ResultWait(core, job, None).wait_for_end(wake, None)
        except Exception as error:  # an exception from one job's source must not stop the other jobs
            log_job_error(logging.getLogger("palm.client"), job.route, error)
            job.cancel()
        core.remove_job(job)


def finish_at_exit(core: ClientCore) -> None:
    """Register a client for cleanup. At program exit, the client's fire-and-forget jobs are run to completion. After a
    fork, the client's connection is reset.
    """
    _cores.add(core)
    _register_hooks()


@cache
def _register_hooks() -> None:
    """Register the exit and fork hooks.

    The exit hook may have to start threads, because each job needs a thread to read its payloads. Python can no longer
    start threads when `atexit` hooks run, so the exit hook does not use `atexit`.
    """
    os.register_at_fork(after_in_child=_reset_after_fork)
    import concurrent.futures.thread  # noqa: F401  # its exit hook must run after ours, as sources may use it

    with suppress(RuntimeError):  # the interpreter is already shutting down
        threading._register_atexit(_close_all_at_exit)  # type: ignore[attr-defined]  # as concurrent.futures does


def _reset_after_fork() -> None:
    for core in list(_cores):
        core.reset_after_fork()


def _close_all_at_exit() -> None:
    is_interrupted = getattr(sys, "last_type", None) is KeyboardInterrupt
    log = logging.getLogger("palm.client")
    for core in list(_cores):
        if not (core.is_connected or core.jobs):
            continue
        stopped: list[JobRunner] = []
        warning_timer = threading.Timer(
            WAIT_WARNING_S,
            lambda: log.warning("the program is waiting for its jobs before it exits: press Ctrl-C to stop them"),
        )
        warning_timer.daemon = True
        try:
            if not is_interrupted and core.jobs:
                warning_timer.start()
                _fail_async_sources(core)
                core.run_steps(partial(finish_unread_jobs, core))
        except KeyboardInterrupt:
            is_interrupted = True
            stopped = [job for job in core.jobs if not job.has_reader]
        except PalmError as error:
            log.error("a client did not shut down cleanly: %s", log_text(error))
        finally:
            warning_timer.cancel()
        if core.close():
            core.world.end()
        for job in stopped:
            log.error("the job to %s was stopped: %s", " -> ".join(map(str, job.route)), job.ledger)
        if stopped:
            _exit_as_interrupted()


def _exit_as_interrupted() -> None:
    """Make the process die of SIGINT after Python has cleaned up, so that a calling shell script stops too."""
    with suppress(KeyboardInterrupt):
        exec("raise KeyboardInterrupt")  # Python remembers an interrupt that escapes `exec`, even if it is then caught


def _fail_async_sources(core: ClientCore) -> None:
    for job in core.jobs:
        if isinstance(job.source, AsyncIterable):
            job.fail_source(loop_stopped_error())
