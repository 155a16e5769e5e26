"""Explains why a server cannot assign to one of PALM's properties, as in `self.log = logger`."""

from __future__ import annotations

from functools import partial
from typing import NoReturn, TypeVar

ServerClass = TypeVar("ServerClass", bound=type)


def explain_read_only(server_class: ServerClass) -> ServerClass:
    """Make an assignment to any read-only property of the class raise an error that says how to fix it."""
    for name, member in list(vars(server_class).items()):
        if isinstance(member, property) and member.fset is None:
            setattr(server_class, name, member.setter(partial(_refuse_assignment, name)))
    return server_class


def _refuse_assignment(name: str, server: object, value: object) -> NoReturn:
    raise AttributeError(
        f"{type(server).__name__} cannot assign `self.{name}`, because PALM provides that attribute: "
        f"rename yours, for example to `self._{name}`"
    )
