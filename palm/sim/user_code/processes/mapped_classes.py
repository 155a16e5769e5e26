"""Recognizes the plain classes that SQLAlchemy maps, as with `map_imperatively`.

A mapping is spread over its class, its mapper and their registry, and SQLAlchemy finishes it on first use. So processes
must share either all of these or none. A class that is mapped on import is shared, like one with an ORM's metaclass. If
it is mapped later, such as in `on_start`, each process has its own attributes of the class and its own registry.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from palm.sim.user_code.user_files import package_of

_SPECIAL_ATTRIBUTES = ("__init__", "__mapper__", "__table__")


def is_mapped(holder: object) -> bool:
    """Whether SQLAlchemy has mapped a class, in any style."""
    return "_sa_class_manager" in vars(holder)


def mapping_attributes(holder: object) -> dict[str, Any]:
    """Return the attributes that SQLAlchemy has set in a class, if it has mapped it."""
    if not is_mapped(holder):
        return {}
    attributes = vars(holder).items()
    return {name: value for name, value in attributes if name in _SPECIAL_ATTRIBUTES or _is_sqlalchemys(value)}


def is_empty_registry(value: Any) -> bool:
    """Whether a value is an SQLAlchemy registry whose classes have yet to be mapped."""
    if type(value) is not getattr(sys.modules.get("sqlalchemy.orm"), "registry", None):
        return False
    try:
        return not value.mappers
    except sys.modules["sqlalchemy.exc"].SQLAlchemyError:  # it has classes that wait for their tables to be reflected
        return False


def without_empty_registry(value: Any) -> Any:
    """Return the tables of an empty registry, and any other value unchanged."""
    return value.metadata if is_empty_registry(value) else value


def finish_mappings(classes: Iterable[type]) -> None:
    """Configure the mappers that all processes inherit. The first to use one would do so only for itself."""
    for kind in filter(is_mapped, classes):
        with suppress(sys.modules["sqlalchemy.exc"].SQLAlchemyError):  # it is raised again when the class is used
            sys.modules["sqlalchemy.orm"].class_mapper(kind, configure=True)


def _is_sqlalchemys(value: object) -> bool:
    return package_of(type(value)) == "sqlalchemy"
