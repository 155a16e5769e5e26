"""DuckDB, of which a fork of the tests can safely use only a new in-memory database.

Even that could reach files with `COPY` or `ATTACH`, so it is opened with DuckDB's own setting that forbids them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn
from weakref import WeakSet

from palm.sim.libraries.wrappers import SetAttribute

_CONFINED = {"enable_external_access": False, "temp_directory": "", "threads": 1}
_QUERIES = ("append", "checkpoint", "commit", "cursor", "execute", "executemany", "query", "sql", "table")
_WRITERS = ("create", "insert", "insert_into", "to_csv", "to_parquet", "write_csv", "write_parquet")


def confine(refuse: Callable[[str], NoReturn], set_attribute: SetAttribute, duckdb: Any) -> None:
    """Call `refuse` with the name of any function that needs more than a new in-memory database."""
    real_connect, connection_class = duckdb.connect, duckdb.DuckDBPyConnection
    confined: WeakSet[Any] = WeakSet()

    def connect(database: object = ":memory:", read_only: bool = False, config: object = None) -> Any:
        if database not in ("", ":memory:") or read_only or config:
            refuse("duckdb.connect")
        connection = real_connect(config=_CONFINED)
        confined.add(connection)
        return connection

    def guarded(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def method(connection: Any, /, *args: Any, **options: Any) -> Any:
            if connection not in confined:
                refuse(f"duckdb.DuckDBPyConnection.{name}")
            try:
                result = real(connection, *args, **options)
            except duckdb.Error:  # the confinement causes errors of several classes
                refuse(f"duckdb.DuckDBPyConnection.{name}")
            if isinstance(result, connection_class):  # a cursor
                confined.add(result)
            return result

        return method

    def refused(name: str) -> Callable[..., Any]:
        return lambda *args, **options: refuse(f"duckdb.{name}")

    set_attribute(duckdb, "connect", connect)
    for name in dir(connection_class):
        real = getattr(connection_class, name)
        if callable(real) and not name.startswith("_") and name != "close":
            set_attribute(connection_class, name, guarded(name, real))
    for name in set(_QUERIES).intersection(dir(duckdb)):  # these use the connection that the tests have opened
        set_attribute(duckdb, name, refused(name))
    for name in set(_WRITERS).intersection(dir(duckdb.DuckDBPyRelation)):
        set_attribute(duckdb.DuckDBPyRelation, name, refused(f"DuckDBPyRelation.{name}"))
