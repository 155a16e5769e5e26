"""Writes the SQL that gives a copy of a database the changes that its test had not flushed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from palm.sim.libraries.sqlalchemy.unflushed import RowEdit


def sqlite_statement(edit: RowEdit) -> tuple[str, list[Any]]:
    """Return a statement and its parameters."""
    return _statement(edit, lambda value: "?"), [*edit.values.values(), *edit.key.values()]


def postgres_statements(edit: RowEdit) -> Iterator[str]:
    yield _statement(edit, postgres_literal)
    if edit.verb == "INSERT":
        # The sequences were copied before the row got its key, which may have come from any of them.
        yield "SELECT nextval(seqrelid) FROM pg_sequence"


def postgres_literal(value: Any) -> str:
    """Return a quoted text, which PostgreSQL converts to the type of its column."""
    return "NULL" if value is None else "'{}'".format(_postgres_text(value).replace("'", "''"))


def _postgres_text(value: Any) -> str:
    if isinstance(value, bytes):
        return f"\\x{value.hex()}"
    if isinstance(value, list | tuple):
        return "{" + ",".join(map(_array_element, value)) + "}"
    return str(value)


def _array_element(value: Any) -> str:
    escaped = _postgres_text(value).replace("\\", "\\\\").replace('"', '\\"')
    return "NULL" if value is None else f'"{escaped}"'


def _statement(edit: RowEdit, render: Callable[[Any], str]) -> str:
    if edit.verb == "INSERT":
        values = ", ".join(map(render, edit.values.values()))
        return f"INSERT INTO {edit.quoted_table} ({', '.join(edit.values)}) VALUES ({values})"
    condition = " AND ".join(f"{column} = {render(value)}" for column, value in edit.key.items())
    if edit.verb == "DELETE":
        return f"DELETE FROM {edit.quoted_table} WHERE {condition}"
    assignments = ", ".join(f"{column} = {render(value)}" for column, value in edit.values.items())
    return f"UPDATE {edit.quoted_table} SET {assignments} WHERE {condition}"
