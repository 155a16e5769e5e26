"""SQLAlchemy's sessions, and the plain classes that it maps, as with `map_imperatively`.

A mapping is spread over its class, its mapper and their registry, and SQLAlchemy finishes it on first use. So processes
must share either all of these or none. A class that is mapped on import is shared, like one with an ORM's metaclass. If
it is mapped later, such as in `on_start`, each process has its own attributes of the class and its own registry.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from palm.sim.libraries.sqlalchemy.unflushed import open_sessions
from palm.sim.libraries.wrappers import Opener
from palm.sim.user_code.user_files import package_of

PRIVATE_NAMES = {
    "sqlalchemy.orm.base:_sa_class_manager": "it marks a mapped class, and reading it configures no mapper",
    "sqlalchemy.orm.base:_sa_instance_state": "it marks a mapped object, and reading it loads no proxy",
}
_SPECIAL_ATTRIBUTES = ("__init__", "__mapper__", "__table__")


def is_mapped(holder: object) -> bool:
    """Whether SQLAlchemy has mapped a class, in any style."""
    return "_sa_class_manager" in vars(holder)


def mapping_attributes(holder: object) -> dict[str, Any]:
    """Return the attributes that SQLAlchemy has set in a class, if it has mapped it."""
    if not is_mapped(holder):
        return {}
    own = {name for name, value in vars(holder).items() if package_of(type(value)) == "sqlalchemy"}
    return {name: value for name, value in vars(holder).items() if name in own or name in _SPECIAL_ATTRIBUTES}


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


def state_of(value: object) -> Any:
    return getattr(value, "__dict__", {}).get("_sa_instance_state")


def loaded_tables() -> set[str]:
    """Return the tables of the rows that open sessions hold, including the rows that link loaded collections."""
    states = [state for session in open_sessions() for state in session.identity_map.all_states() if not state.expired]
    mappers = {state.mapper for state in states}
    links = [relationship.secondary for mapper in mappers for relationship in mapper.relationships]
    tables = [table for mapper in mappers for table in mapper.tables]
    return {table.description for table in (*tables, *links) if table is not None}


def session_opener(old: Any) -> Opener:
    kind, base = type(old), sys.modules["sqlalchemy.orm.session"].Session
    options = {name: getattr(old, name) for name in ("autoflush", "expire_on_commit", "info")}
    options["bind"] = getattr(old.bind, "engine", None)
    binds = getattr(old, "binds", None) or getattr(old, "_Session__binds", {})  # its name in older versions
    options["binds"] = {key: bind.engine for key, bind in binds.items()}
    # Without the test's own changes, such as `session.commit = session.flush` and its listeners.
    attributes = {name: value for name, value in vars(old).items() if not hasattr(base, name)}

    def open_session() -> Any:
        session = object.__new__(kind)
        vars(session).update(attributes)
        base.__init__(session, **options)
        return session

    return open_session
