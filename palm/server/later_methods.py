"""Keeps the methods that servers gained after release 0.2.0 from hiding a subclass's own attributes."""

from __future__ import annotations

from typing import NoReturn

from palm.runtime.user_code.declarations.introspection import annotated_names

LATER_METHODS = frozenset(
    {"remote", "aremote", "enqueue", "aenqueue", "enqueue_many", "aenqueue_many", "get_task", "aget_task"}
)


class _NoDefault:
    """Hides an inherited method from `dataclasses`, which would take it for the default value of a field."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, server: object, owner: type) -> NoReturn:
        raise AttributeError(f"{owner.__name__!r} object has no attribute {self._name!r}")


def prefer_own_attributes(server_class: type) -> None:
    """Let the class's annotated fields, and the mixins that follow PALM's base class, override PALM's later methods."""
    for name in LATER_METHODS:
        first, *others = (base for base in server_class.__mro__ if name in vars(base))
        if first.__module__.partition(".")[0] != "palm":
            continue
        if others:
            setattr(server_class, name, vars(others[0])[name])
        elif name in annotated_names(server_class):
            setattr(server_class, name, _NoDefault(name))
