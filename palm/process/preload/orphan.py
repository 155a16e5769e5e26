"""Forks a worker through an intermediate process that exits at once, with Python's fork hooks as for a single fork.

`os.fork` would run the hooks for each of the two forks, so this module takes its steps one by one: the `before` and
`after_in_parent` hooks run in the template, and `after_in_child` in the worker.

No Python code may run between those hooks. If another thread, such as OpenTelemetry's, has asked for the GIL, the new
process would wait forever to hand it over. So every step is a C function that keeps the GIL, and C iterators choose
the next one. Do not turn them into a loop, a lambda or a generator.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from array import array
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from operator import call, getitem
from typing import Any

from palm.net.threads.main_thread import flush

_Steps = Iterable[Any]
"""C functions without arguments."""


def fork_orphan(before_release: Callable[[], None]) -> int:
    """Return 0 in a new process. In this one, return its pid once its parent has exited, or a negated errno.

    The new process waits, ahead of its fork hooks, until this one has called `before_release`.
    """
    libc, python = ctypes.PyDLL(None, use_errno=True), ctypes.pythonapi
    flush()  # or each worker would print the buffered output again
    libc.fflush(None)
    first, second = array("q"), array("q")
    reader, writer = os.pipe()
    with open(reader, "rb", 0), open(writer, "wb", 0) as release, mmap.mmap(-1, 16) as report:
        wait_for_release = partial(libc.read, reader, ctypes.create_string_buffer(1), ctypes.c_size_t(1))
        # The worker drops its copy of the writing end, so that its wait also ends if the template dies.
        in_worker = [partial(libc.dup2, reader, writer), wait_for_release, python.PyOS_AfterFork_Child]
        in_intermediate = _fork(libc, second, in_worker, [partial(report.write, second), partial(libc._exit, 0)])
        steps: _Steps = chain(
            [python.PyOS_BeforeFork], _fork(libc, first, in_intermediate, [python.PyOS_AfterFork_Parent])
        )
        list(map(call, steps))
        intermediate, error = first
        if intermediate <= 0:
            return -error if intermediate else 0
        with suppress(ChildProcessError):  # the program ignores or handles SIGCHLD
            os.waitpid(intermediate, 0)
        before_release()
        release.write(b"\0")
        worker, error = array("q", report.read())
        return worker if worker > 0 else -(error or errno.EAGAIN)


def _fork(libc: ctypes.PyDLL, outcome: array[int], in_child: _Steps, in_parent: _Steps) -> _Steps:
    """Return steps that fork, append the result and errno to `outcome`, and continue with one of the two branches."""
    calls: _Steps = [libc.fork, ctypes.get_errno]
    fork = partial(outcome.extend, map(call, calls))
    result = map(getitem, [outcome], [0])  # lazy, so it is read after the fork
    branch = map({0: in_child}.get, result, [in_parent])
    return chain([fork], chain.from_iterable(branch))
