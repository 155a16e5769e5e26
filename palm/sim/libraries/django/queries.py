"""The facts about Django's ORM that its SQL does not show: the names of models, and the locks that SQLite drops."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib import import_module
from typing import Any

from palm.sim.libraries.django.project import is_set_up
from palm.sim.libraries.wrappers import calling_after

PRIVATE_NAMES = {
    "django.db.models.sql.compiler:SQLCompiler.execute_sql": "it runs every query, and still knows of its lock",
    "django.db.models.sql.query:Query.select_for_update": "the SQL for SQLite has no trace of the lock",
}


def model_names() -> dict[str, str]:
    """Return the name of each table's model class."""
    if not is_set_up():
        return {}
    models = (model for of_app in sys.modules["django.apps"].apps.all_models.values() for model in of_app.values())
    return {model._meta.db_table: model.__name__ for model in models if not model._meta.proxy}


def watch_dropped_locks(
    locking: Callable[[str, bool], AbstractContextManager[None]], on_release: Callable[..., None]
) -> None:
    """Run each query whose lock SQLite drops inside `locking(name, is_in_transaction)`. This cannot be undone.

    `on_release` is called after a transaction, or with a savepoint's name after a rollback to it.
    """
    if (backend := sys.modules.get("django.db.backends.sqlite3.base")) is None:
        return
    compiler_class = import_module("django.db.models.sql.compiler").SQLCompiler
    real_execute = compiler_class.execute_sql

    def execute_sql(compiler: Any, *args: Any, **options: Any) -> Any:
        if not compiler.query.select_for_update or compiler.connection.vendor != "sqlite":
            return real_execute(compiler, *args, **options)
        with locking("select_for_update()", not compiler.connection.get_autocommit()):
            return real_execute(compiler, *args, **options)

    def release(result: None, connection: Any, *savepoint: str) -> None:
        on_release(*savepoint)

    compiler_class.execute_sql = execute_sql
    for name in ("commit", "rollback", "savepoint_rollback"):
        setattr(backend.DatabaseWrapper, name, calling_after(release, getattr(backend.DatabaseWrapper, name)))
