"""Refuses a server class whose own attribute collides with one of PALM's methods, such as `enqueue` or `remote`."""

from __future__ import annotations

from itertools import filterfalse

from palm.errors import BadRequest
from palm.runtime.user_code.declarations.introspection import annotated_names

RESERVED_NAMES = ("remote", "aremote", "enqueue", "aenqueue", "enqueue_many", "aenqueue_many", "get_task", "aget_task")


def check_reserved_names(server_class: type) -> None:
    """Raise BadRequest if PALM's method hides a mixin's attribute, or would become the default value of a field.

    A class may override PALM's method, so that a server can have a function named `enqueue`, or `remote = True`.
    """
    bases = server_class.__mro__
    for name in RESERVED_NAMES:
        if not _is_palm_class(next(base for base in bases if name in vars(base))):
            continue
        for base in filterfalse(_is_palm_class, bases):
            if name in vars(base):
                raise BadRequest(
                    f"in class {server_class.__name__}, PALM's method `self.{name}` hides {base.__name__}.{name}: "
                    f"list {base.__name__} before PALM's class in the bases, or rename {name!r}"
                )
            if name in annotated_names(base):
                raise BadRequest(
                    f"class {server_class.__name__} has the field {base.__name__}.{name}, which collides with PALM's "
                    f"method `self.{name}`: give the field a default value, or rename it"
                )


def _is_palm_class(owner: type) -> bool:
    return owner.__module__.partition(".")[0] == "palm"
