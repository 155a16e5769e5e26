"""Reads the final state of a simulation: rows, keys, files, HTTP requests that write, mail and unfinished tasks.

The state is a multiset of facts. The order of rows, list items and mails is dropped, because two correct calls may
write to two places in different orders.
"""

from __future__ import annotations

import re
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from palm.sim.user_code.filesystem.run_folder import name_in_run_folder
from palm.tasks.names import task_name
from palm.tasks.records import parse_queue
from palm.testing.findings.facts import TASK, Fact, parse
from palm.testing.findings.inspector import Inspector
from palm.testing.simulate import Simulation

_SQLITE_HEADER = b"SQLite format 3\0"
_IGNORED_FILES = ("-journal", "-wal", "-shm", ".log")
_SQLITE_TABLES = """SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'
    AND name NOT LIKE 'palm\\_%' ESCAPE '\\' ORDER BY name"""
_POSTGRES_TABLES = """SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND relname NOT LIKE 'palm\\_%'
    AND relnamespace::regnamespace::text !~ '^(pg_|information_schema$)' ORDER BY relname"""


def read_state(sim: Simulation, inspector: Inspector) -> list[Fact]:
    # The ids of accepted errors depend on the values, so those of `bytea` stay in hex.
    return [*read_data(sim, inspector, file_paths(sim), parse), *_tasks(inspector)]


def read_data(
    sim: Simulation, inspector: Inspector, files: Iterable[Path], parse_row: Callable[[bytes], Any]
) -> list[Fact]:
    """Return the state without the tasks. `parse_row` receives the JSON of each row in PostgreSQL."""
    rows = _postgres(inspector, parse_row) if sim._services.postgres_url else ()
    return [*_files(sim, files), *rows, *_redis(sim), *_store(sim), *_http(sim), *_mail(sim)]


def offset_sequences(sim: Simulation, inspector: Inspector, first: int) -> None:
    """Make PostgreSQL's generated keys large, so that they can be told from other numbers and be masked."""
    if sim._services.postgres_url:
        inspector.query_postgres(
            f"SELECT setval(seqrelid, {first} + 1000 * row_number() OVER (ORDER BY seqrelid::regclass::text)) "
            "FROM pg_sequence WHERE seqmax >= 2147483647 AND seqrelid::regclass::text NOT LIKE 'palm\\_%'"
        )


def sqlite_files(sim: Simulation) -> list[Path]:
    return [path for path in file_paths(sim) if path.read_bytes().startswith(_SQLITE_HEADER)]


def row_id_of(database: sqlite3.Connection, table: str) -> str:
    """Return the column for which SQLite can generate keys, or "" if the table has none."""
    keys = database.execute("SELECT name, upper(type) FROM pragma_table_info(?) WHERE pk", [table]).fetchall()
    return keys[0][0] if [kind for _, kind in keys] == ["INTEGER"] else ""


def waiting_tasks(inspector: Inspector) -> list[str]:
    """Return the names of the tasks that were enqueued, and of which none has ever started."""
    rows = inspector.query_tasks("SELECT queue, payload, attempts FROM palm_tasks WHERE state != 'cancelled'")
    attempts = Counter[str]()
    for queue, payload, count in rows:
        route = parse_queue(queue).text
        attempts[task_name(route, bytes(payload)) or route] += count
    return sorted(name for name, count in attempts.items() if not count)


def file_paths(sim: Simulation) -> list[Path]:
    return data_files(sorted([*sim.folder.rglob("*"), *Path(tempfile.gettempdir()).rglob("*")]))


def data_files(paths: Iterable[Path]) -> list[Path]:
    return [
        path for path in paths if path.is_file() and not path.is_symlink() and not path.name.endswith(_IGNORED_FILES)
    ]


def file_name(path: Path) -> str:
    return name_in_run_folder(str(path)) or str(path)


def _files(sim: Simulation, paths: Iterable[Path]) -> Iterator[Fact]:
    for path in paths:
        content = path.read_bytes()
        if content.startswith(_SQLITE_HEADER):
            yield from _sqlite(path, [sql for step in sim.timeline.steps for sql, _ in step.statements])
        else:
            # In binary data, a time or a random number may happen to contain a line break.
            is_text = b"\0" not in content and content.decode(errors="ignore").encode() == content
            lines = content.splitlines() if is_text else [content]
            yield from (Fact.of("file", file_name(path), parse(line)) for line in lines)


def _sqlite(path: Path, statements: list[str]) -> Iterator[Fact]:
    with closing(sqlite3.Connection(path, timeout=0)) as database:
        database.text_factory = lambda data: data.decode(errors="backslashreplace")
        for (table,) in database.execute(_SQLITE_TABLES).fetchall():
            rows = database.execute('SELECT * FROM "{}"'.format(table.replace('"', '""')))
            columns = [column[0] for column in rows.description]
            key = row_id_of(database, table)
            generated = {key: "<id>"} if key and _omits(statements, table, key) else {}
            for row in rows:
                values = [parse(value) if isinstance(value, bytes) else value for value in row]
                yield Fact.of("table", table, dict(zip(columns, values, strict=True)) | generated)


def _omits(statements: list[str], table: str, column: str) -> bool:
    """Whether the statements insert rows into a table, and never provide this column."""
    insert = re.compile(rf"""INTO\s+["`]?{re.escape(table)}\b["`]?\s*(?:\(([^)]*)\))?""", re.IGNORECASE)
    named = [columns for sql in statements for columns in insert.findall(sql)]
    return bool(named) and all(columns and column not in re.findall(r"\w+", columns) for columns in named)


def _postgres(inspector: Inspector, parse_row: Callable[[bytes], Any]) -> Iterator[Fact]:
    for table in map(bytes.decode, inspector.query_postgres(_POSTGRES_TABLES)):
        rows = inspector.query_postgres(f"SELECT to_json(palm_row) FROM {table} palm_row")
        yield from (Fact.of("table", table, parse_row(row)) for row in rows)


def _redis(sim: Simulation) -> Iterator[Fact]:
    for server in sim._services.redis.values():
        for number in list(server.data.dbs):
            execute = partial(server.execute, number)
            for key in sorted(execute("KEYS", "*")):
                place, expires = key.decode(errors="backslashreplace"), execute("PTTL", key) >= 0
                yield from (Fact.of("redis", place, item, expires=expires) for item in _redis_items(execute, key))


def _redis_items(execute: Callable[..., Any], key: bytes) -> list[Any]:
    match execute("TYPE", key):
        case b"string":
            return [parse(execute("GET", key))]
        case b"list":
            return [parse(item) for item in execute("LRANGE", key, 0, -1)]
        case b"set":
            return [parse(item) for item in sorted(execute("SMEMBERS", key))]
        case b"hash":
            return [{"field": str(name), "value": value} for name, value in _pairs(execute("HGETALL", key))]
        case b"zset":
            members = _pairs(execute("ZRANGE", key, 0, -1, "WITHSCORES"))
            return [{"member": item, "score": float(score)} for item, score in members]
        case b"stream":
            return [
                {str(name): value for name, value in _pairs(fields)} for _, fields in execute("XRANGE", key, "-", "+")
            ]
    return []


def _pairs(reply: list[bytes]) -> Iterator[tuple[Any, Any]]:
    values = map(parse, reply)
    return zip(values, values, strict=True)


def _store(sim: Simulation) -> Iterator[Fact]:
    for group in sim.cluster.instances.values():
        replicas = [instance.serving.store.replica.store for instance in group if instance.serving is not None]
        for content in sorted(replicas, key=lambda content: content.position)[-1:]:
            expiries = [row for row in content._expiries.rows() if row.at_ms]
            for key, item in content.items:
                expires = any(key.startswith(row.key) if row.is_prefix else key == row.key for row in expiries)
                yield Fact.of("store", key, parse(bytes(item.value)), expires=expires)


def _http(sim: Simulation) -> Iterator[Fact]:
    """Yield the accepted requests that write. Those with one idempotency key count once, and the last PUT wins."""
    for server in sim._services.http.values():
        facts: dict[object, Fact] = {}
        for number, (request, response) in enumerate(server.exchanges or ()):
            if request.method not in ("GET", "HEAD", "OPTIONS") and response.status < 400:
                url = f"{server.origin}{request.path}?{request.query.decode('latin-1')}".removesuffix("?")
                fact = Fact.of("http", f"{request.method} {url}", parse(request.body))
                if request.method in ("PUT", "DELETE"):
                    facts[url] = fact
                else:
                    keys = tuple(value for name, value in request.headers if b"idempotency" in name)
                    facts.setdefault(keys or number, fact)
        yield from facts.values()


def _mail(sim: Simulation) -> Iterator[Fact]:
    for outbox in sim._services.outboxes.values():
        for mail in outbox:
            body = mail.get_body(("plain", "html"))
            text = body.get_content().strip() if body else ""
            yield Fact.of("mail", "", {"to": mail["X-RcptTo"], "subject": mail["Subject"], "text": text})


def _tasks(inspector: Inspector) -> Iterator[Fact]:
    sql = "SELECT server, state, payload FROM palm_tasks WHERE state IN ('scheduled', 'failed')"
    for server, state, payload in inspector.query_tasks(sql):
        yield Fact.of(TASK, server, {"state": state, "payload": parse(bytes(payload))})
