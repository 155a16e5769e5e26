"""Decides whether a machine's `may_raise` allows the error of a message."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from palm.errors import BadRequest, HandlerFailed
from palm.sim.timeline.functions import error_classes_of, full_name_of
from palm.sim.timeline.model import Execution


class AllowedErrors:
    """The exception classes in a machine's `may_raise`. Raises `BadRequest` if it has anything but classes or names."""

    def __init__(self, machine: Any) -> None:  # the attribute may have any value
        given = machine.may_raise
        classes = given if isinstance(given, Collection) and not isinstance(given, str) else [given]
        if not all(isinstance(kind, type | str) for kind in classes):
            raise BadRequest(f"{machine.__name__}.may_raise must be a set of exception classes, but is {given!r:.200}")
        self._classes = classes
        self._names = {kind if isinstance(kind, str) else full_name_of(kind) for kind in classes}

    def allows(self, error: BaseException, run: Execution | None) -> bool:
        """Whether the error that a client got is allowed. `run` is the last run of its function, if that is known."""
        classes = set(error_classes_of(error))
        if isinstance(error, HandlerFailed):
            if run is not None and run.error_types[:1] == (error.kind,):
                classes.update(run.error_classes)
            elif error.kind == "TimeoutError":  # the function has not raised it, but has overrun its `timeout`
                classes.update(error_classes_of(TimeoutError()))
            elif any(error.kind in _names_of(kind) for kind in self._classes):  # without the run, only a name is known
                return True
        short_names = {name.rpartition(".")[2] for name in classes}
        return not self._names.isdisjoint(classes | short_names)


def _names_of(kind: type | str) -> list[str]:
    """Return the names of a class and its subclasses."""
    if isinstance(kind, str):
        return [kind]
    subclasses: list[type] = kind.__subclasses__()
    return [kind.__name__, *(name for subclass in subclasses for name in _names_of(subclass))]
