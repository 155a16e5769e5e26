"""Gives the simulated clock to columns such as SQLAlchemy's `Column(default=datetime.now)`.

The column has saved the real method on import, deep inside the library. Its rows would be years younger than the
application's clock, so that nothing ever expires. Each reading takes a moment, as with a real clock, because the rows
of one flush would otherwise tie in `ORDER BY created`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime
from functools import partial
from itertools import count
from types import BuiltinFunctionType, MethodType, ModuleType
from typing import Any

from palm.sim.user_code.environment import thread
from palm.sim.user_code.patching.patches import Patches

READING_NS = 1_000
EARLY_START_NS = 100_000_000
"""How long before the start of a run the earliest row of a `setup` or of a wider fixture is created."""

_early_readings = count(1)
_is_in_setup = False
_is_listening = False


def _as_datetime(wall_ns: int, tz: Any = None) -> datetime:
    seconds, nanoseconds = divmod(wall_ns, 1_000_000_000)  # a float would round two readings to one microsecond
    return datetime.fromtimestamp(seconds, tz).replace(microsecond=nanoseconds // 1000)


_READERS: dict[tuple[object, str], Callable[..., object]] = {
    (datetime, "now"): _as_datetime,
    (datetime, "today"): _as_datetime,
    (datetime, "utcnow"): lambda wall_ns: _as_datetime(wall_ns, UTC).replace(tzinfo=None),
    (date, "today"): lambda wall_ns: _as_datetime(wall_ns).date(),
    (time, "time"): lambda wall_ns: wall_ns / 1e9,
    (time, "time_ns"): lambda wall_ns: wall_ns,
}
"""For the owner and name of each function that reads the clock, a function that computes its result."""


@contextmanager
def simulated_column_defaults() -> Iterator[None]:
    """Let the defaults of SQLAlchemy and SQLModel read the simulated clock, as long as a test shows it."""
    patches = Patches()
    try:
        if "sqlalchemy" in sys.modules and not _is_listening:
            _patch_columns_on_use(sys.modules["sqlalchemy"], patches)
        if "sqlmodel" in sys.modules:
            _patch_fields(sys.modules["sqlmodel"].SQLModel, patches)
        yield
    finally:
        patches.restore()


@contextmanager
def in_setup() -> Iterator[None]:
    """Date new rows before the run. Later runs copy them, so their readings must not move this run's clock."""
    global _is_in_setup
    _is_in_setup = True
    try:
        yield
    finally:
        _is_in_setup = False


def _patch_columns_on_use(sqlalchemy: Any, patches: Patches) -> None:
    def before_execute(connection: object, statement: Any, *others: object) -> None:
        if not getattr(statement, "is_dml", False):
            return
        statement = getattr(statement, "element", statement)  # the INSERT in `select(...).from_statement(insert(...))`
        for column in statement.table.columns:
            for default in (getattr(column, "default", None), getattr(column, "onupdate", None)):
                # SQLAlchemy wraps the function in a lambda, and keeps that in several caches.
                for cell in getattr(getattr(default, "arg", None), "__closure__", None) or ():
                    _replace(cell, "cell_contents", patches)

    event = sqlalchemy.engine.Engine, "before_execute", before_execute
    sqlalchemy.event.listen(*event)
    patches.undo.append(partial(sqlalchemy.event.remove, *event))
    patches.set(sys.modules[__name__], "_is_listening", True)


def _patch_fields(model: Any, patches: Patches) -> None:
    """Patch SQLModel's `default_factory`, which a table's constructor calls without pydantic's validator."""
    for field in getattr(model, "model_fields", {}).values():
        _replace(field, "default_factory", patches)
    for subclass in model.__subclasses__():
        _patch_fields(subclass, patches)


def _replace(holder: object, name: str, patches: Patches) -> None:
    real = getattr(holder, name)
    if (simulated := _simulated(real)) is None:
        return

    def restore() -> None:
        if getattr(holder, name) is simulated:  # or else `real` was the sandbox's patch, which has been undone
            setattr(holder, name, real)

    setattr(holder, name, simulated)
    patches.undo.append(restore)


def _simulated(real: Any) -> Callable[..., object] | None:
    """Return the replacement of a function that reads the clock, or None for any other value."""
    if type(real) is partial:
        inner = _simulated(real.func)
        return inner and partial(inner, *real.args, **real.keywords)
    # A model that was imported during a simulation has a method of the simulated class, which equals the real class.
    is_candidate = type(real) in (BuiltinFunctionType, MethodType) and isinstance(real.__self__, type | ModuleType)
    if not is_candidate or (reader := _READERS.get((real.__self__, real.__name__))) is None:
        return None

    def read(*args: Any, **named: Any) -> object:
        wall_ns = _read_clock()
        return real(*args, **named) if wall_ns is None else reader(wall_ns, *args, **named)

    return read


def _read_clock() -> int | None:
    """Return a later time (ns) than at the last call, or None outside simulated tests."""
    if not thread.test_clocks:
        return None
    clock = thread.test_clocks[-1]
    if _is_in_setup or clock.jump is None:
        start_ns = clock.wall() - clock.monotonic()
        return start_ns - EARLY_START_NS + next(_early_readings) * READING_NS
    clock.jump(READING_NS)
    return (thread.current or clock).wall()  # a process's clock may be skewed
