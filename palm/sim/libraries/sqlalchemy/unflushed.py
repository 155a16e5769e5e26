"""Describes the changes that a session has not flushed, without flushing them or loading anything."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from importlib import import_module
from typing import Any, NamedTuple

from palm.sim.libraries.wrappers import running_inside

PRIVATE_NAMES = {"sqlalchemy.orm.session:_sessions": "the only list of the open sessions"}
MODULE = "sqlalchemy.orm.session"


class Change(NamedTuple):
    """The unflushed change of one object.

    Attributes:
        verb: `INSERT`, `UPDATE` or `DELETE`.
        key: The primary key that its row has in the database, if it has a row.
        values: The changed attributes. For a relationship, these are the ids of the added and the removed objects.
    """

    verb: str
    instance: Any
    key: tuple[Any, ...]
    values: dict[str, Any]


class RowEdit(NamedTuple):
    """A statement for one row. `table` is a plain name, and the others are quoted for SQL."""

    verb: str
    table: str
    quoted_table: str
    key: dict[str, Any]
    values: dict[str, Any]


def wrap_flushes(around: Callable[[Any], AbstractContextManager[None]], module: Any) -> None:
    module.Session.flush = running_inside(lambda session, *args, **options: around(session), module.Session.flush)


def open_sessions() -> list[Any]:
    return list(sys.modules[MODULE]._sessions.values()) if MODULE in sys.modules else []


def changes_of(session: Any) -> dict[int, Change]:
    """Return the changes by the ids of their objects."""
    changes = {}
    for verb, instances in (("DELETE", session.deleted), ("UPDATE", session.dirty), ("INSERT", session.new)):
        for instance in instances:
            state = sys.modules["sqlalchemy"].inspect(instance)
            values = {} if verb == "DELETE" else dict(_changed_values(state))
            changes[id(instance)] = Change(verb, instance, state.identity or (), values)
    return changes


def _changed_values(state: Any) -> Iterator[tuple[str, Any]]:
    for attribute in state.mapper.column_attrs:
        for value in state.attrs[attribute.key].history.added or ():
            # A JSON value may be changed in place later.
            yield attribute.key, copy.deepcopy(value) if isinstance(value, dict | list) else value
    for relationship in state.mapper.relationships:
        history = state.attrs[relationship.key].history
        if history.has_changes():
            yield relationship.key, [list(map(id, related or ())) for related in (history.added, history.deleted)]


def are_equal(changes: dict[int, Change], others: dict[int, Change]) -> bool:
    ours, theirs = ({key: (change.verb, change.values) for key, change in of.items()} for of in (changes, others))
    with suppress(TypeError, ValueError):  # SQL expressions and arrays have no truth value
        return ours == theirs
    return False


def edits_of(session: Any, change: Change) -> Iterator[RowEdit]:
    """Yield the statements for a change that has just been flushed, and so has its generated keys and defaults."""
    state = sys.modules["sqlalchemy"].inspect(change.instance)
    mapper = state.mapper
    # Without a driver, a dialect converts values to plain Python objects.
    name = session.get_bind(mapper).dialect.name
    base = import_module(f"sqlalchemy.dialects.{name}.base")
    dialect = base.SQLiteDialect() if name == "sqlite" else base.PGDialect()
    names = {column: attribute.key for attribute in mapper.column_attrs for column in attribute.columns}
    key = {names[column]: value for column, value in zip(mapper.primary_key, change.key, strict=False)}
    values = dict(state.dict) if change.verb == "INSERT" else {}
    for relationship in mapper.relationships:
        if relationship.key in change.values and relationship.direction.name == "MANYTOONE":
            values |= {names[column]: state.dict.get(names[column]) for column in relationship.local_columns}
    values |= {name: value for name, value in change.values.items() if value is not None or change.verb != "INSERT"}
    # Only the database knows the value of an expression such as `func.now()`, so the copy keeps the earlier one.
    expression = sys.modules["sqlalchemy"].sql.ColumnElement
    values = {name: value for name, value in values.items() if not isinstance(value, expression)}

    def row(table: Any, attributes: dict[str, Any]) -> dict[str, Any]:
        columns = [column for column in table.columns if names.get(column) in attributes and column.computed is None]
        quote = dialect.identifier_preparer.quote
        return {quote(column.name): _stored(attributes[names[column]], column, dialect) for column in columns}

    for table in mapper.tables:
        quoted = dialect.identifier_preparer.format_table(table)
        edit = RowEdit(change.verb, table.name, quoted, row(table, key), row(table, values))
        if edit.values or edit.verb == "DELETE":
            yield edit


def _stored(value: Any, column: Any, dialect: Any) -> Any:
    convert = column.type.dialect_impl(dialect).bind_processor(dialect)
    return value if convert is None or value is None else convert(value)
