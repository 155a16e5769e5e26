"""The journal's tables, as a list of migrations.

The schema's version is the number of migrations that have been applied. Never edit a migration that has been released;
add a new migration instead. The column types use PostgreSQL's type names, which SQLite also accepts. `SERIAL_KEY`
stands for a generated integer primary key that is never reused.
"""

from __future__ import annotations

from typing import Sequence

from palm.errors import JournalError
from palm.ports.journal import Dialect, Transaction

Migration = Sequence[str]

NAMED_JOBS: Migration = (
    """CREATE TABLE palm_jobs (
        id SERIAL_KEY,
        namespace TEXT NOT NULL,
        name TEXT NOT NULL,
        token TEXT NOT NULL,
        source TEXT NOT NULL,
        route TEXT NOT NULL,
        sinks TEXT NOT NULL,
        owner TEXT NOT NULL,
        commits BIGINT NOT NULL DEFAULT 0,
        retries BIGINT NOT NULL DEFAULT 0,
        state TEXT NOT NULL,
        error TEXT NOT NULL DEFAULT '',
        position TEXT NOT NULL DEFAULT 'null',
        is_read INTEGER NOT NULL DEFAULT 0,
        acked BIGINT NOT NULL DEFAULT 0,
        form TEXT NOT NULL DEFAULT '-',
        sent BIGINT NOT NULL DEFAULT 0,
        delivered BIGINT NOT NULL DEFAULT 0,
        failed BIGINT NOT NULL DEFAULT 0,
        expired BIGINT NOT NULL DEFAULT 0,
        dead_lettered BIGINT NOT NULL DEFAULT 0,
        created_at DOUBLE PRECISION NOT NULL,
        updated_at DOUBLE PRECISION NOT NULL,
        UNIQUE (namespace, name)
    )""",
    """CREATE TABLE palm_inputs (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        start BIGINT NOT NULL,
        stop BIGINT NOT NULL,
        read_at DOUBLE PRECISION NOT NULL,
        ids BYTEA,
        data BYTEA NOT NULL,
        PRIMARY KEY (job, start)
    )""",
    "CREATE INDEX palm_inputs_by_age ON palm_inputs (job, read_at)",
    """CREATE TABLE palm_open_inputs (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        start BIGINT NOT NULL,
        position TEXT NOT NULL,
        PRIMARY KEY (job, start)
    )""",
    """CREATE TABLE palm_results (
        job BIGINT NOT NULL,
        start BIGINT NOT NULL,
        number BIGINT NOT NULL,
        data BYTEA NOT NULL,
        PRIMARY KEY (job, start, number),
        FOREIGN KEY (job, start) REFERENCES palm_inputs ON DELETE CASCADE
    )""",
    """CREATE TABLE palm_failures (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        sequence BIGINT NOT NULL,
        state TEXT NOT NULL,
        ledger TEXT NOT NULL,
        error BYTEA NOT NULL,
        PRIMARY KEY (job, sequence)
    )""",
    "CREATE INDEX palm_queued_failures ON palm_failures (job, sequence) WHERE state = 'queued'",
    """CREATE TABLE palm_emitted (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        number BIGINT NOT NULL,
        emitted_at DOUBLE PRECISION NOT NULL,
        failures INTEGER NOT NULL,
        data BYTEA NOT NULL,
        PRIMARY KEY (job, number)
    )""",
    "CREATE INDEX palm_emitted_by_age ON palm_emitted (job, emitted_at)",
    """CREATE TABLE palm_outbox (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        sink INTEGER NOT NULL,
        number BIGINT NOT NULL,
        lowest BIGINT,
        form TEXT NOT NULL,
        data BYTEA NOT NULL,
        PRIMARY KEY (job, sink, number)
    )""",
    """CREATE TABLE palm_sinks (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        sink INTEGER NOT NULL,
        sealed BIGINT NOT NULL,
        PRIMARY KEY (job, sink)
    )""",
    """CREATE TABLE palm_rejections (
        job BIGINT NOT NULL REFERENCES palm_jobs (id) ON DELETE CASCADE,
        sequence BIGINT NOT NULL,
        sink INTEGER NOT NULL,
        PRIMARY KEY (job, sequence, sink)
    )""",
    """CREATE TABLE palm_merged_files (
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        path TEXT NOT NULL,
        last_part TEXT NOT NULL,
        PRIMARY KEY (job, path)
    )""",
)

TASKS: Migration = (
    """CREATE TABLE palm_tasks (
        number SERIAL_KEY,
        namespace TEXT NOT NULL,
        id TEXT NOT NULL,
        server TEXT NOT NULL,
        queue TEXT NOT NULL,
        state TEXT NOT NULL,
        due_at DOUBLE PRECISION,
        keep_s DOUBLE PRECISION,
        enqueued_at DOUBLE PRECISION NOT NULL,
        started_at DOUBLE PRECISION,
        finished_at DOUBLE PRECISION,
        dispatcher TEXT,
        attempts INTEGER NOT NULL DEFAULT 0,
        crashes INTEGER NOT NULL DEFAULT 0,
        error TEXT,
        result_count INTEGER,
        result_form TEXT,
        payload_form TEXT NOT NULL,
        metadata BYTEA NOT NULL,
        payload BYTEA NOT NULL,
        result BYTEA,
        UNIQUE (namespace, id)
    )""",
    "CREATE INDEX palm_tasks_by_state ON palm_tasks (namespace, server, state, due_at)",
    "CREATE INDEX palm_tasks_ready ON palm_tasks (namespace, server, queue, number) WHERE state = 'ready'",
    "CREATE INDEX palm_tasks_suspects ON palm_tasks (namespace, server, finished_at) WHERE crashes >= 2",
    """CREATE TABLE palm_dispatchers (
        id TEXT PRIMARY KEY,
        namespace TEXT NOT NULL,
        server TEXT NOT NULL,
        seen_at DOUBLE PRECISION NOT NULL
    )""",
    """CREATE TABLE palm_schedules (
        namespace TEXT NOT NULL,
        name TEXT NOT NULL,
        server TEXT NOT NULL,
        cron TEXT NOT NULL,
        timezone TEXT NOT NULL,
        next_at DOUBLE PRECISION NOT NULL,
        queue TEXT NOT NULL,
        keep_s DOUBLE PRECISION,
        payload_form TEXT NOT NULL,
        payload BYTEA NOT NULL,
        PRIMARY KEY (namespace, name)
    )""",
    """CREATE TABLE palm_dead_letters (
        id SERIAL_KEY,
        at DOUBLE PRECISION NOT NULL,
        namespace TEXT NOT NULL,
        client TEXT NOT NULL,
        job BIGINT NOT NULL,
        sequence BIGINT NOT NULL,
        route TEXT NOT NULL,
        evidence TEXT NOT NULL,
        payload BYTEA NOT NULL
    )""",
)

STREAMS: Migration = (
    """CREATE TABLE palm_streams (
        job BIGINT PRIMARY KEY REFERENCES palm_jobs (id) ON DELETE CASCADE,
        next_sequence BIGINT NOT NULL
    )""",
    """CREATE TABLE palm_stream_stages (
        job BIGINT NOT NULL REFERENCES palm_jobs (id) ON DELETE CASCADE,
        stage INTEGER NOT NULL,
        shape TEXT NOT NULL,
        watermark BIGINT NOT NULL,
        PRIMARY KEY (job, stage)
    )""",
    """CREATE TABLE palm_stream_states (
        job BIGINT NOT NULL REFERENCES palm_jobs (id) ON DELETE CASCADE,
        stage INTEGER NOT NULL,
        window_end BIGINT NOT NULL,
        key BYTEA NOT NULL,
        value BYTEA NOT NULL,
        PRIMARY KEY (job, stage, window_end, key)
    )""",
    """CREATE TABLE palm_stream_failures (
        number SERIAL_KEY,
        job BIGINT NOT NULL REFERENCES palm_jobs (id) ON DELETE CASCADE,
        sequence BIGINT,
        stage INTEGER NOT NULL,
        is_late INTEGER NOT NULL,
        id TEXT NOT NULL,
        payload BYTEA NOT NULL,
        error BYTEA NOT NULL
    )""",
    "CREATE INDEX palm_stream_failures_by_sequence ON palm_stream_failures (job, sequence)",
)

MIGRATIONS: Sequence[Migration] = ((*NAMED_JOBS, *TASKS, *STREAMS),)

_SERIAL_KEY = {
    "sqlite": "INTEGER PRIMARY KEY AUTOINCREMENT",
    "postgresql": "BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY",
}
_HAS_VERSION = {
    "sqlite": "SELECT 1 FROM sqlite_master WHERE name = 'palm_schema'",
    # Find the first journal on the search path, and make its schema the one in which this transaction creates tables.
    "postgresql": "SELECT set_config('search_path', quote_ident(schemaname), true) FROM (SELECT schemaname "
    "FROM pg_tables WHERE tablename = 'palm_schema' AND schemaname = ANY(current_schemas(false)) "
    "ORDER BY array_position(current_schemas(false), schemaname) LIMIT 1) AS first",
}
_MIGRATION_LOCK = int.from_bytes(b"palm")


def is_current(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> bool:
    """Return whether every migration has been applied. Raises JournalError if a later release has added more."""
    return _version(tx, dialect, url, migrations) == len(migrations)


def migrate(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> None:
    """Apply the missing migrations. It is safe for several processes to call this function at the same time."""
    if dialect == "postgresql":
        tx.execute("SELECT pg_advisory_xact_lock(?)", [_MIGRATION_LOCK])
    version = _version(tx, dialect, url, migrations)
    if version == 0:
        tx.execute("CREATE TABLE palm_schema (version INTEGER NOT NULL)")
        tx.execute("INSERT INTO palm_schema VALUES (0)")
    for migration in migrations[version:]:
        for statement in migration:
            tx.execute(statement.replace("SERIAL_KEY", _SERIAL_KEY[dialect]))
    tx.execute("UPDATE palm_schema SET version = ?", [len(migrations)])


def _version(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> int:
    if not tx.execute(_HAS_VERSION[dialect]):
        return 0
    version: int = tx.execute("SELECT version FROM palm_schema")[0][0]
    if version > len(migrations):
        raise JournalError(
            f"the journal {url} has schema version {version}, but this release of PALM supports only up to "
            f"{len(migrations)}: upgrade PALM, or use another journal",
            "newer",
        )
    return version
