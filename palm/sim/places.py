"""Defines where a fault can go, for every search: the place of an operation, and which operations are lasting writes.

Each search must try a kill after a lasting write at each place, or say that it has not. The order of its faults, and
its choice among the writes at one place, are its own. See docs/internals/searches.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from palm.sim.services.postgres.writing_functions import recognizing_writing_functions
from palm.sim.timeline.model import STORE_NOT_READY, Step
from palm.sim.user_code.concurrency.callers import Callers, followed, without_repeats
from palm.sim.user_code.effects import Effect
from palm.sim.user_code.user_files import is_user_file, short_name

MAX_SHOWN_PLACES = 3


class Place(NamedTuple):
    """An operation, and the chain of the user's lines that led to it, also across threads and tasks.

    Attributes:
        kind: The kind of the step, such as `postgres` or `http`.
        command: The first word of its description. One line can both `INSERT` and `COMMIT`.
        callers: The lines, outermost first. There are none if only a library's code was running.
    """

    kind: str
    command: str
    callers: Callers


FunctionPlace = tuple[str, Place]
"""A place, and the name of the function that has reached it. Several may share one in a library or a decorator."""


@contextmanager
def following_places() -> Iterator[None]:
    """Follow the user's calls across threads and tasks, and recognize the queries that write. A search needs both.

    This changes nothing in a run, but takes time, so other simulations do without it.
    """
    with followed(), recognizing_writing_functions():
        yield


def place_of(step: Step | Effect) -> Place:
    innermost = [step.source] if step.source else []
    callers = without_repeats([*step.inherited_callers, *callers_on_stack(step), *innermost])
    return Place(step.kind, command_of(step), callers)


def function_place_of(step: Step) -> FunctionPlace:
    return function_of(step), place_of(step)


def function_of(step: Step) -> str:
    """Return `server.function`, or only `server` for a hook or a background thread."""
    return step.server if step.execution is None else step.execution.function


def command_of(step: Step | Effect) -> str:
    return step.description.partition(" ")[0]


def callers_on_stack(step: Step | Effect) -> Callers:
    """Return the user's lines in the thread or task that made the step."""
    return tuple(line for line in step.stack if is_user_file(line.file))


def may_write(step: Step | Effect) -> bool:
    """Whether a step is a write, a commit, or a query such as `SELECT claim()`."""
    return step.writes or step.calls_writing_function


def is_lasting_write(step: Step | Effect) -> bool:
    """Whether a finished step may have changed something that outlasts a kill of its process.

    That is a commit, a statement outside a transaction, a request other than a read, a write to a file or the store, or
    a call to another server. It counts even if its outcome suggests that it has changed nothing.
    """
    return may_write(step) and not step.is_uncommitted and step.outcome != STORE_NOT_READY


def describe_places(places: Iterable[FunctionPlace]) -> str:
    """List the first few places with their functions, as in `db.py:9 from shop.py:17 in pay and 2 more`."""
    texts = list(dict.fromkeys(_describe(function, place) for function, place in places))
    more = len(texts) - MAX_SHOWN_PLACES
    return ", ".join(texts[:MAX_SHOWN_PLACES]) + (f" and {more} more" if more > 0 else "")


def _describe(function: str, place: Place) -> str:
    lines = " from ".join(f"{short_name(line.file)}:{line.line}" for line in reversed(place.callers))
    text = lines or f"a library's {place.command}"
    return f"{text} in {function}"
