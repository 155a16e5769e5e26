"""What user code finds when it asks for the time, for chance, or for the outside: the simulated world, or a refusal.

The standard functions are replaced once, by the wrappers of `clocks` and `outside`, which look at one variable: while
user code of a simulated process runs, that is the process's `Surroundings`, otherwise None and the wrapper calls the
original. So entering and leaving costs an assignment each, and nothing outside of user code changes. A name that a
module took with `from time import sleep` before the replacement is found by `adopt`. Local time is UTC (for the whole
process, while the replacements are in place), so that a run is the same on every machine. What the simulator cannot
honour is refused, as the table in `palm.sim.user_code.refusals` says.
"""

from __future__ import annotations

import _threading_local
import copyreg
import datetime as datetime_module
import gc
import os
import queue
import random
import sched
import sys
import tempfile
import threading
import time
import typing
import uuid
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from datetime import date as _RealDate
from datetime import datetime as _RealDatetime
from functools import partial
from importlib import import_module
from random import Random
from types import ModuleType
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.services import sockets, tls
from palm.sim.user_code import clocks, files, outside, sqlite, threads
from palm.sim.user_code import surroundings as running
from palm.sim.user_code.adoption import Adoption
from palm.sim.user_code.globals_apart import Apart
from palm.sim.user_code.imports import Imports
from palm.sim.user_code.numpy_random import functions_of, stand_in
from palm.sim.user_code.patches import Patches
from palm.sim.user_code.refusals import REFUSED, REFUSED_IF_LOADED
from palm.sim.user_code.surroundings import Surroundings, around

_apart = Apart()
_users = 0
_patches = Patches()
_adoption = Adoption(_patches)
_undo, _replace = _patches.undo, _patches.replace
_also_refused: dict[tuple[str, str], None] = {}
_before_collection: list[Surroundings | None] = []


def enter(surroundings: Surroundings | None) -> Surroundings | None:
    """From now on, user code sees `surroundings`; what it saw before, to be given to `enter` again afterwards.

    Puts the replacements in place if nobody has; then they stay until the next `installed` ends.
    """
    if not _undo:
        _install()
    previous = running.thread.current
    running.thread.current = surroundings
    if _apart.holders and surroundings is not None and surroundings.process is not None:
        _apart.bring(surroundings.process)
    return previous


def process_at_work() -> object:
    """The process whose user code runs now; None where none does."""
    here = around()
    return None if here is None else here.process


@contextmanager
def installed(modules: Iterable[ModuleType] = ()) -> Iterator[None]:
    """Keep the replacements in place, also in `modules`; when the last of several ends, everything is as it was."""
    global _users
    _users += 1
    try:
        if not _undo:
            _install()
        for module in modules:
            adopt(module)
        yield
    finally:
        _users -= 1
        if _users == 0:
            _uninstall()


def keep_apart(module: ModuleType, only: Container[str] | None = None) -> None:
    """What it keeps is each process's own, until the last `installed` ends."""
    _apart.watch(module, only)


def at_end(undo: Callable[[], object]) -> None:
    """Call it when everything becomes as it was."""
    _undo.append(undo)


def adopt(holder: ModuleType | type) -> None:
    """Replace what a user's module or class imported by name (`from time import sleep`), and its locks.

    Installs the replacements as `enter` does.
    """
    if not _undo:
        _install()
    _adoption.adopt(holder)


# -- putting it in place -----------------------------------------------------------------------------------------------


def _install() -> None:
    wall, monotonic = (lambda here: here.wall()), (lambda here: here.monotonic())
    _replace(time, "time", clocks.seconds(time.time, wall))
    _replace(time, "time_ns", clocks.nanoseconds(time.time_ns, wall))
    for name in ("monotonic", "perf_counter", "process_time", "thread_time"):
        _replace(time, name, clocks.seconds(getattr(time, name), monotonic))
        _replace(time, f"{name}_ns", clocks.nanoseconds(getattr(time, f"{name}_ns"), monotonic))
    _replace(time, "sleep", clocks.sleep(time.sleep))
    for name in ("localtime", "gmtime", "ctime"):
        replacement = clocks.at_present(getattr(time, name))
        _replace(time, name, replacement)
    _replace(time, "strftime", clocks.strftime(time.strftime))
    if hasattr(time, "clock_gettime"):
        _replace(time, "clock_gettime", clocks.of_clock(time.clock_gettime, lambda ns: ns / NANOSECONDS))
        _replace(time, "clock_gettime_ns", clocks.of_clock(time.clock_gettime_ns, lambda ns: ns))
    _replace(os, "times", clocks.times(os.times))
    _local_time_is_utc()
    _replace(datetime_module, "datetime", clocks.Datetime)
    _replace(datetime_module, "date", clocks.Date)
    _undo.extend(getattr(typing, "_cleanups", ()))  # it keeps `Optional[date]`, and takes one date for the other
    for real in clocks.STANDS_FOR.values():
        copyreg.dispatch_table[real] = clocks.reduce
        _undo.append(partial(copyreg.dispatch_table.pop, real, None))
    for name in outside.RANDOM:
        if hasattr(random, name):
            _replace(random, name, outside.random_function(getattr(random, name), name))
    _replace(random.Random, "seed", outside.seed(random.Random.seed))
    _replace(os, "urandom", outside.urandom(os.urandom))
    _replace(random, "_urandom", os.urandom)  # where SystemRandom, and so `secrets`, gets its bytes
    if hasattr(os, "getrandom"):
        _replace(os, "getrandom", outside.urandom(os.getrandom))
    # The names of temporary files are the machine's business: they must differ from those of another run.
    names = Random()
    _replace(tempfile._RandomNameSequence, "rng", property(lambda self: names))  # type: ignore[attr-defined]  # private
    _replace(uuid, "uuid1", outside.uuid1(uuid.uuid1))
    _replace(uuid, "uuid4", outside.uuid4(uuid.uuid4))
    _replace(os, "_exit", outside.exit_process(os._exit))
    _replace(os, "abort", outside.exit_process(os.abort))
    _replace(os, "kill", outside.kill(os.kill))
    _replace(os, "listdir", outside.in_order(os.listdir))
    _replace(os, "getpid", outside.getpid(os.getpid))
    _replace(os, "getppid", outside.own(os.getppid, lambda here: 1))
    _replace(threading, "get_native_id", outside.own(threading.get_native_id, lambda here: here.pid))
    _replace(uuid, "getnode", outside.own(uuid.getnode, lambda here: here.pid))
    tempfile.gettempdir()  # its first call writes a file, which would be an effect of the first run only
    for part in (threads, files, sqlite, sockets, tls):
        part.install(_patches)
    for module in (threading, _threading_local, queue, sched):
        _adoption.adopt(module, is_users=False)  # they imported the clock and the lock factories by name
    _adoption.adopt_libraries()
    gc.callbacks.append(_on_collection)
    _undo.append(partial(gc.callbacks.remove, _on_collection))
    for module_name, path, reason in REFUSED:
        _refuse_in(import_module(module_name), path, reason)
    _found_loaded()
    imports = Imports(
        {"numpy.random", "urllib3.connection", *(name for name, _, _ in REFUSED_IF_LOADED)}, _load_outside, _load_in_c
    )
    sys.meta_path.insert(0, imports)
    _undo.append(partial(sys.meta_path.remove, imports))


def _on_collection(phase: str, info: dict[str, int]) -> None:
    """Finalizers run outside the simulation, because the collector's timing is not a function of the seed."""
    if phase == "start":
        _before_collection.append(running.thread.current)
        running.thread.current = None
    elif _before_collection:
        running.thread.current = _before_collection.pop()


def _load_outside(load: Callable[[], None]) -> None:
    """It is loaded once in a process: its own chance is not to be taken from whichever user code asks first."""
    before = enter(None)
    try:
        load()
        _found_loaded()
    finally:
        enter(before)


def _load_in_c(load: Callable[[], None]) -> None:
    """Code in C may look at how large a date is when it is loaded, and derive classes from it, as pandas does."""
    before = datetime_module.datetime, datetime_module.date
    datetime_module.datetime, datetime_module.date = _RealDatetime, _RealDate  # type: ignore[misc]  # back for a moment
    try:
        load()
    finally:
        datetime_module.datetime, datetime_module.date = before  # type: ignore[misc]  # as above


def _found_loaded() -> None:
    """Replace what is in packages that the simulator itself does without; again, as soon as there is one more."""
    _refuse_loaded()
    urllib3 = sys.modules.get("urllib3.connection")
    if hasattr(urllib3, "RECENT_DATE"):
        _patches.set(urllib3, "RECENT_DATE", _RealDate.min)  # or it warns that the simulated date is too early
    numpy_random: Any = sys.modules.get("numpy.random")
    if hasattr(numpy_random, "mtrand") and type(numpy_random.mtrand._rand) is numpy_random.RandomState:
        functions = functions_of(numpy_random)
        generator = stand_in(numpy_random, lambda: None if (here := around()) is None else here.random)
        for name, method in functions.items():
            _replace(numpy_random, name, getattr(generator, method))
        _patches.set(numpy_random.mtrand, "_rand", generator)


def _refuse_loaded() -> None:
    for module_name, path, reason in REFUSED_IF_LOADED:
        if module_name in sys.modules and (module_name, path) not in _also_refused:
            _also_refused[module_name, path] = None
            _undo.append(partial(_also_refused.pop, (module_name, path), None))
            _refuse_in(sys.modules[module_name], path, reason)


def _refuse_in(holder: Any, path: str, reason: str) -> None:
    *owners, name = path.split(".")
    for owner in owners:
        holder = getattr(holder, owner)
    if hasattr(holder, name):
        _replace(holder, name, outside.refuse(getattr(holder, name), reason))


def _local_time_is_utc() -> None:
    before = os.environ.get("TZ")

    def restore() -> None:
        if before is None:
            os.environ.pop("TZ", None)
        else:
            os.environ["TZ"] = before
        time.tzset()

    # Naive datetimes ask the C library, where no wrapper reaches.
    os.environ["TZ"] = "UTC"
    time.tzset()
    _undo.append(restore)


def _uninstall() -> None:
    global _apart
    _apart = Apart()
    _patches.restore()
