"""Lets jobs whose results nobody takes run to their end when their client is closed, also when the program itself ends
without closing it."""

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
from palm.client.client_core import HINT_S, ClientCore, Steps, Wake
from palm.client.job_runner import JobRunner
from palm.client.result_wait import ResultWait
from palm.client.results import perform
from palm.client.unattended_log import log_reason
from palm.errors import PalmError

_cores: WeakSet[ClientCore] = WeakSet()


def finish(core: ClientCore, wake: Wake) -> Steps[None]:
    """Wait for the jobs whose results nobody has begun to take, and cancel the others. Errors are logged."""
    if all(job.is_taken for job in core.jobs):
        return
    for job in core.jobs:
        if job.is_taken:
            job.cancel()
    while waiting := [job for job in core.jobs if not job.is_taken]:
        job = waiting[0]
        try:
            yield from ResultWait(core, job, None).wait_for_end(wake, None)
        except Exception as error:  # whatever a source raises: the other jobs go on
            log_reason(logging.getLogger("palm.client"), job.route, error)
            job.cancel()
        core.forget(job)


def finish_at_exit(core: ClientCore) -> None:
    """Call `finish` for the core when the program ends, unless it was closed before. In a forked child, the core
    begins anew."""
    _cores.add(core)
    _watch()


@cache
def _watch() -> None:
    """Register the calls. `atexit` would be too late: threads can no longer be started then, and each source is read in
    one."""
    os.register_at_fork(after_in_child=_reset_after_fork)
    import concurrent.futures.thread  # noqa: F401  # its own comes after ours: sources may use it to their end

    try:
        threading._register_atexit(_end_all)  # type: ignore[attr-defined]  # as concurrent.futures does
    except RuntimeError:
        pass  # the program ends already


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
            HINT_S, lambda: log.warning("the program has ended, and its jobs go on: Ctrl-C stops them")
        )
        hint.daemon = True
        try:
            if not is_interrupted and core.jobs:
                hint.start()
                _lose_async_sources(core)
                gate = core.world.gate()
                perform(finish(core, gate.set), gate)
        except KeyboardInterrupt:
            is_interrupted = True
            stopped = [job for job in core.jobs if not job.is_taken]
        except PalmError as error:
            log.error("a client did not end well: %s", error)
        finally:
            hint.cancel()
        if core.close():
            core.world.end()
        for job in stopped:
            log.error("the job to %s was stopped: %s", " -> ".join(map(str, job.route)), job.ledger)
        if stopped:
            _end_as_interrupted()


def _end_as_interrupted() -> None:
    """Let the process die of SIGINT once Python has cleaned up, as after any Ctrl-C: a shell then stops, too."""
    with suppress(KeyboardInterrupt):
        exec("raise KeyboardInterrupt")  # Python remembers one that leaves the text of a program, even if it is caught


def _lose_async_sources(core: ClientCore) -> None:
    for job in core.jobs:
        if isinstance(job.source, AsyncIterable):
            job.fail_source(loop_is_over())
