"""Keeps stored pickles of the public value classes loadable when the classes change."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type[Any])


def accept_older_pickles(cls: Class) -> Class:
    """Make a frozen dataclass with slots use the defaults of the fields that a pickle lacks.

    Such a class is pickled as a list of values, so new fields must come last. Apply this decorator after `dataclass`,
    which in early versions of Python 3.11 replaces a class's own `__setstate__`.
    """

    def set_state(self: object, values: list[Any]) -> None:
        for index, field in enumerate(fields(cls)):
            object.__setattr__(self, field.name, values[index] if index < len(values) else field.default)

    cls.__setstate__ = set_state
    return cls


def pickled_by_public_name(cls: Class) -> Class:
    """Make pickles name the class as `palm.NAME`, so that they do not depend on where it is defined.

    The class's annotations must not be strings that need its module's names.
    """
    cls.__module__ = "palm"
    return cls
