"""The facts about SQLAlchemy that its SQL does not show: the names of models, and the locks that SQLite drops."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any

from palm.sim.libraries.wrappers import calling_after

PRIVATE_NAMES = {
    "sqlalchemy.orm.mapper:_all_registries": "no public function lists the mapped classes",
    "sqlalchemy.sql.selectable:Select._for_update_arg": "the SQL for SQLite has no trace of the lock",
    "sqlalchemy.engine.base:Connection._is_autocommit_isolation": "a lock then ends with its statement",
}


def model_names() -> dict[str, str]:
    """Return the name of each table's mapped class. Before SQLAlchemy 1.4, there are none."""
    registries: Any = getattr(sys.modules.get("sqlalchemy.orm.mapper"), "_all_registries", tuple)()
    mappers = []
    for registry in registries:
        with suppress(sys.modules["sqlalchemy.exc"].SQLAlchemyError):  # its tables have yet to be reflected
            mappers += [mapper for mapper in registry.mappers if not mapper.single]
    return {str(getattr(mapper.local_table, "name", "")): mapper.class_.__name__ for mapper in mappers}


def watch_dropped_locks(
    locking: Callable[[str, bool], AbstractContextManager[None]], on_release: Callable[..., None]
) -> None:
    """Run each query whose lock SQLite drops inside `locking(name, is_in_transaction)`. This cannot be undone.

    `on_release` is called after a transaction, or with a savepoint's name after a rollback to it.
    """
    if (module := sys.modules.get("sqlalchemy.dialects.sqlite.base")) is None:
        return
    real_execute = module.SQLiteDialect.do_execute

    def do_execute(dialect: Any, cursor: Any, statement: str, parameters: Any, context: Any = None) -> Any:
        query = getattr(getattr(context, "compiled", None), "statement", None)
        lock = getattr(query, "_for_update_arg", None)
        if lock is None or lock.read:  # two requests can hold `FOR SHARE` at once
            return real_execute(dialect, cursor, statement, parameters, context)
        is_autocommit = getattr(context.root_connection, "_is_autocommit_isolation", bool)()
        with locking("with_for_update()", not is_autocommit):
            return real_execute(dialect, cursor, statement, parameters, context)

    def release(result: None, dialect: Any, connection: Any, *savepoint: str) -> None:
        on_release(*savepoint)

    module.SQLiteDialect.do_execute = do_execute
    for name in ("do_commit", "do_rollback", "do_rollback_to_savepoint"):
        setattr(module.SQLiteDialect, name, calling_after(release, getattr(module.SQLiteDialect, name)))
