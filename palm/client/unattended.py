"""Finishes fire-and-forget jobs when their client is closed, or when the program exits without closing it."""

from __future__ import annotations

import logging
import os
import sys
import threading
from contextlib import suppress
from functools import cache
from typing import AsyncIterable
from weakref import WeakSet

from palm.client.aresults import loop_is_over
from palm.client.client_core import ClientCore
from palm.client.job_runner import JobRunner
from palm.client.missing_servers import WAIT_WARNING_S
from palm.client.result_wait import ResultWait
from palm.client.results import run_steps
from palm.client.steps import Steps, Wake
from palm.client.unattended_log import log_reason
from palm.errors import PalmError

_cores: WeakSet[ClientCore] = WeakSet()


def finish(core: ClientCore, wake: Wake) -> Steps[None]:
    """Wait for the jobs whose results the caller never started to read, and cancel the others. Errors are logged."""
    if all(job.is_taken for job in core.jobs):
        return
    for job in core.jobs:
        if job.is_taken:
            job.cancel()
    while waiting := [job for job in core.jobs if not job.is_taken]:
        job = waiting[0]
        try:
            yield from ResultWait(core, job, None).wait_for_end(wake, None)
        except Exception as error:  # an exception from one job's source must not stop the other jobs
            log_reason(logging.getLogger("palm.client"), job.route, error)
            job.cancel()
        core.remove_job(job)


def finish_at_exit(core: ClientCore) -> None:
    """Register a client so that its fire-and-forget jobs finish at exit, and its connection is reset after a fork."""
    _cores.add(core)
    _watch()


@cache
def _watch() -> None:
    """Register the exit and fork hooks.

    `atexit` would be too late: threads can no longer be started by then, and each job's payloads are read in a thread.
    """
    os.register_at_fork(after_in_child=_reset_after_fork)
    import concurrent.futures.thread  # noqa: F401  # its exit hook must run after ours, as sources may use it

    try:
        threading._register_atexit(_end_all)  # type: ignore[attr-defined]  # as concurrent.futures does
    except RuntimeError:
        pass  # the interpreter is already shutting down


def _reset_after_fork() -> None:
    for core in list(_cores):
        core.reset_after_fork()


def _end_all() -> None:
    is_interrupted = getattr(sys, "last_type", None) is KeyboardInterrupt
    log = logging.getLogger("palm.client")
    for core in list(_cores):
        if not (core.is_connected or core.has_jobs):
            continue
        stopped: list[JobRunner] = []
        hint = threading.Timer(
            WAIT_WARNING_S,
            lambda: log.warning("the program is waiting for its jobs before it exits: press Ctrl-C to stop them"),
        )
        hint.daemon = True
        try:
            if not is_interrupted and core.jobs:
                hint.start()
                _lose_async_sources(core)
                gate = core.world.create_signal()
                run_steps(finish(core, gate.set), gate)
        except KeyboardInterrupt:
            is_interrupted = True
            stopped = [job for job in core.jobs if not job.is_taken]
        except PalmError as error:
            log.error("a client did not shut down cleanly: %s", error)
        finally:
            hint.cancel()
        if core.close():
            core.world.end()
        for job in stopped:
            log.error("the job to %s was stopped: %s", " -> ".join(map(str, job.route)), job.ledger)
        if stopped:
            _end_as_interrupted()


def _end_as_interrupted() -> None:
    """Make the process die of SIGINT after Python has cleaned up, so that a calling shell script stops too."""
    with suppress(KeyboardInterrupt):
        exec("raise KeyboardInterrupt")  # Python remembers an interrupt that escapes `exec`, even if it is then caught


def _lose_async_sources(core: ClientCore) -> None:
    for job in core.jobs:
        if isinstance(job.source, AsyncIterable):
            job.fail_source(loop_is_over())
