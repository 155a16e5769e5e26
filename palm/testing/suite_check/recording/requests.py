"""`Request`: one request of a test, with all that is needed to send it again.

Replaying every request would take too long, so requests are grouped by their endpoint and by the tables that they
write. The drivers see only SQL text, so this module also recognizes the writes in it.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from palm.testing.suite_check.databases.rows import DatabaseCopy
from palm.testing.suite_check.direct_calls.delivery import Delivery

_COMMENTS = r"(?:\s+|--[^\n]*|/\*.*?\*/)*+"
# After `WITH`, the write may come anywhere, but `FOR UPDATE` and `FOR NO KEY UPDATE` only lock rows.
_WRITE = re.compile(
    rf"""{_COMMENTS}
    (?:WITH\b.*?(?<!FOR\ )(?<!KEY\ )\b)?
    (INSERT|REPLACE|MERGE|UPDATE|DELETE|TRUNCATE|COPY(?=[^;]*\bSTDIN\b))\s+
    (?:OR\s+\w+\s+)?(?:(?:INTO|FROM|TABLE|IGNORE|ONLY)\s+)*
    (?:["`\[]?\w+["`\]]?\.)?["`\[]?(\w++)(?<!\bINTO)(?<!\bFROM)""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
_STRING = re.compile(r"'[^']*'")
_ID_SEGMENT = re.compile(r"(?<=/)(?!v\d+\b)[^/]*\d[^/]*")
"""A path segment with a digit, unless it is an API version such as `v2`."""


class Write(NamedTuple):
    """A statement that changes rows, such as `Write("UPDATE", "stock")`."""

    verb: str
    table: str

    def __str__(self) -> str:
        return f"{self.verb} {self.table}"


def write_in(sql: str) -> Write | None:
    """Return the first write in a statement or script, or None if it has none."""
    return next(writes_in(sql), None)


def writes_in(sql: str) -> Iterator[Write]:
    statements = _STRING.sub("''", sql).split(";") if ";" in sql else [sql]
    return (Write(match[1].upper(), match[2].lower()) for match in map(_WRITE.match, statements) if match)


def words_in(texts: Iterable[str]) -> set[str]:
    """Return the words of statements or names in lower case, which is how a `Write` has its table."""
    return {word for text in texts for word in re.findall(r"\w+", text.lower())}


@dataclass(eq=False, slots=True)
class Request:
    """A request that a test's client has passed to an application.

    Attributes:
        app: The WSGI or ASGI application.
        context: The WSGI environment, or the ASGI scope.
        route: The pattern that the path has matched, such as `/stock/<item>/take`, or "" if that is unknown.
        view: The function or class that has handled it, or "" if that is unknown.
        mutations: The GraphQL mutations that it has run.
        is_client_known: False if it was first seen when it entered the framework.
        tests_writes: Those of its writes that have flushed changes of the test.
        endings: Which of `COMMIT`, `RELEASE` and `ROLLBACK` came after its first write.
        clean_savepoints: The savepoints that it has set while it had no write to keep.
        is_undone: Whether it has rolled back to one of those since its last write.
        statements: The SQL that it has run.
        loaded_tables: The tables with rows that an SQLAlchemy session held when it began, and could read without SQL.
        has_used_cache: Whether it has used Redis or a cache.
        response_checksum: Tells different bodies of the response apart. It may cover only the start of a stream.
        session_uses: The statements and call stacks with which it has used a table of sessions or tokens.
        has_lifespan: Whether the test has run the application's lifespan.
        database: A value that identifies the database of the writes.
        postgres_names: The names of the PostgreSQL databases that it has used.
        copies: The database before the first write. If a middleware made that write, a copy from after it follows.
        start: If the database is also wanted before the first read, a duplicate of the request to receive that copy.
        delivery: The call of a function, if the request stands for one.
        problem: Why the request cannot be replayed, or "".
    """

    method: str
    path: str
    app: Any
    context: dict[str, Any]
    is_asgi: bool
    body: bytes = b""
    route: str = ""
    has_lifespan: bool = False
    status: int = 500
    writes: list[Write] = field(default_factory=list)
    database: Hashable = None
    postgres_names: set[str] = field(default_factory=set)
    copies: list[DatabaseCopy] = field(default_factory=list)
    problem: str = ""
    view: str = ""
    mutations: list[str] = field(default_factory=list)
    is_client_known: bool = True
    tests_writes: set[Write] = field(default_factory=set)
    endings: set[str] = field(default_factory=set)
    session_uses: set[str] = field(default_factory=set)
    clean_savepoints: set[str] = field(default_factory=set)
    is_undone: bool = False
    statements: set[str] = field(default_factory=set)
    loaded_tables: set[str] = field(default_factory=set)
    has_used_cache: bool = False
    response_checksum: int = 0
    start: Request | None = None
    delivery: Delivery | None = None

    @property
    def shape(self) -> str:
        """The method and the path without its ids. Unlike the endpoint, this is known before the request has run."""
        return f"{self.method} {_ID_SEGMENT.sub('<id>', self.path)}"

    @property
    def endpoint(self) -> str:
        if self.delivery is not None:
            return self.delivery.name
        path = f"{self.method} {self.route}" if self.route else self.shape
        return f"{path} ({', '.join(sorted(set(self.mutations)))})" if self.mutations else path

    @property
    def endpoint_key(self) -> str:
        """Identifies the endpoint. Two applications, or two hosts of one, may have the same route."""
        return f"{self.endpoint} {self.view}"

    @property
    def is_refused(self) -> bool:
        return self.status >= 400

    @property
    def may_be_refused(self) -> bool:
        """A form or a GraphQL mutation is refused with a 200 or a redirect."""
        return self.is_refused or not (self.writes or self.has_safe_method)

    @property
    def kind(self) -> str:
        """A text that is equal for requests that probably take the same path through the application."""
        writes = sorted(set(map(str, self.writes)))
        # The endings tell a dry run from a request that keeps the same writes.
        endings = "undone" if self.is_undone else sorted(self.endings)
        return f"{self.endpoint_key} {'refused' if self.is_refused else 'accepted'} {writes} {endings}"

    @property
    def has_safe_method(self) -> bool:
        return self.method in ("GET", "HEAD", "OPTIONS")
