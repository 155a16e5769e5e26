"""Keeps stored pickles of the public value classes loadable when the classes change."""

from __future__ import annotations

from dataclasses import fields
from typing import Any, TypeVar

Class = TypeVar("Class", bound=type[Any])

PUBLIC_MODULES = {
    "ClientCall": "palm",
    "Files": "palm.connectors.files",
    "Kafka": "palm.connectors.kafka",
    "Ledger": "palm",
    "Merge": "palm.named_jobs.merge",
    "Outcome": "palm",
    "Query": "palm",
    "ReadOptions": "palm.connectors.files",
    "Table": "palm",
    "Topic": "palm.connectors.kafka",
    "UserDatabase": "palm.connectors.sql",
    "WeakTestWarning": "palm.testing",
}
"""The module by which pickles and messages name each class. The previous release must find the class there too.

Each is a package above the class's own module, because cloudpickle copies a class whose module is not loaded.
`typing.get_type_hints` looks there for the names in a class's annotations, if they are strings.
"""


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
    """Set the `__module__` of a class in `PUBLIC_MODULES`, so that its pickles do not depend on where it is defined.

    This is a decorator because the public names are imported lazily, so no module could loop over all of them.
    """
    cls.__module__ = PUBLIC_MODULES[cls.__name__]
    return cls
