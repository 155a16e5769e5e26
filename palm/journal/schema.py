"""The journal's tables, as a list of migrations.

The schema's version is the number of `MIGRATIONS` that have been applied, and a release refuses a version that is
higher than its own. The previous release shares the journal during an upgrade, so a change goes into `ADDITIONS`,
which are counted separately, and drops nothing that the previous release uses. The journals of all releases must open,
so never edit either list once it has been released. `palm.journal.old_tasks` converts rows.

The column types use PostgreSQL's type names, which SQLite also accepts. `SERIAL_KEY` stands for a generated integer
primary key that is never reused.
"""

from __future__ import annotations

import re
from typing import Mapping, Sequence

from palm.errors import JournalError
from palm.ports.journal import Dialect, Transaction

Migration = Sequence[str | Mapping[Dialect, Sequence[str]]]
"""SQL statements. A mapping holds the statements that differ between the databases."""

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


def _guard(
    name: str, event: str, when: str, action: str, veto: str, timing: str = "BEFORE"
) -> Mapping[Dialect, Sequence[str]]:
    """Return a trigger on `palm_tasks` that runs `action`, and then leaves the row alone if `veto` is true."""
    action = action and f"{action}; "
    trigger = f"CREATE TRIGGER {name} {timing} {event} ON palm_tasks FOR EACH ROW WHEN ({when})"
    # With SECURITY DEFINER, a role needs no rights to the tables that the trigger reads.
    function = (
        f"CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path "
        f"FROM CURRENT AS $$ BEGIN {action}IF {veto} THEN RETURN NULL; END IF; RETURN NEW; END $$"
    )
    return {
        "sqlite": [f"{trigger} BEGIN {action}SELECT RAISE(IGNORE) WHERE {veto}; END"],
        "postgresql": [
            "SELECT set_config('search_path', quote_ident(current_schema()) || ', pg_temp', true)",
            function,
            f"{trigger} EXECUTE FUNCTION {name}()",
            f"REVOKE EXECUTE ON FUNCTION {name}() FROM PUBLIC",
        ],
    }


_MUST_NOT_START = "OLD.is_blocked = 1 OR (OLD.start_by <= NEW.started_at AND OLD.crashes = 0)"

# docs/internals/tasks.md describes these columns. The tables are altered in the order in which a dispatcher locks
# them, to avoid a deadlock.
TASK_OPTIONS: Migration = (
    "ALTER TABLE palm_schema ADD COLUMN additions INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_dispatchers ADD COLUMN functions TEXT",
    "ALTER TABLE palm_dispatchers ADD COLUMN missing TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN failed_tries INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_tasks ADD COLUMN history TEXT NOT NULL DEFAULT ''",
    "ALTER TABLE palm_tasks ADD COLUMN resume_stage INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_tasks ADD COLUMN resume_payload BYTEA",
    "ALTER TABLE palm_tasks ADD COLUMN not_before DOUBLE PRECISION",
    "ALTER TABLE palm_tasks ADD COLUMN start_by DOUBLE PRECISION",
    "ALTER TABLE palm_tasks ADD COLUMN vetted_at DOUBLE PRECISION",
    "ALTER TABLE palm_tasks ADD COLUMN key TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN key_holder TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN after_ids TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN is_blocked INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_tasks ADD COLUMN is_watched INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_tasks ADD COLUMN needs_check INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_schedules ADD COLUMN metadata BYTEA",
    "ALTER TABLE palm_schedules ADD COLUMN last_task TEXT",
    """CREATE INDEX palm_tasks_by_deadline ON palm_tasks (namespace, server, start_by)
        WHERE start_by IS NOT NULL AND crashes = 0 AND state IN ('scheduled', 'ready')""",
    """CREATE INDEX palm_tasks_by_key ON palm_tasks (namespace, key, is_blocked, number)
        WHERE key IS NOT NULL AND finished_at IS NULL""",
    "CREATE INDEX palm_tasks_holding_keys ON palm_tasks (namespace, key) WHERE key_holder IS NOT NULL",
    """CREATE INDEX palm_tasks_to_check ON palm_tasks (namespace, number)
        WHERE needs_check = 1 OR (is_watched = 1 AND finished_at IS NOT NULL)""",
    """CREATE TABLE palm_task_dependencies (
        task BIGINT NOT NULL REFERENCES palm_tasks ON DELETE CASCADE,
        parent BIGINT NOT NULL,
        parent_id TEXT NOT NULL,
        PRIMARY KEY (task, parent_id)
    )""",
    "CREATE INDEX palm_task_dependents ON palm_task_dependencies (parent)",
    """CREATE TABLE palm_task_pauses (
        namespace TEXT NOT NULL,
        target TEXT NOT NULL,
        pattern TEXT NOT NULL,
        PRIMARY KEY (namespace, target)
    )""",
    # No dispatcher can claim a task that is blocked, expired or paused.
    _guard(
        "palm_guard_claim",
        "UPDATE OF started_at",
        "OLD.state = 'ready' AND NEW.state = 'running' AND COALESCE(NEW.vetted_at, 0) <> NEW.started_at",
        "UPDATE palm_tasks SET state = 'scheduled', due_at = NULL, needs_check = 1 "
        f"WHERE number = OLD.number AND ({_MUST_NOT_START})",
        f"{_MUST_NOT_START} OR EXISTS (SELECT 1 FROM palm_task_pauses WHERE namespace = OLD.namespace "
        "AND REPLACE(OLD.queue, pattern, '') <> OLD.queue)",
    ),
    # A task that others wait for is not deleted until they have seen its outcome. It becomes an expired task, which
    # clients do not see, with an id that no client can use.
    _guard(
        "palm_guard_delete",
        "DELETE",
        "OLD.is_watched = 1",
        "UPDATE palm_tasks SET id = '\t' || number, due_at = 0, finished_at = COALESCE(finished_at, 0), "
        "state = CASE WHEN finished_at IS NULL THEN 'cancelled' ELSE state END WHERE number = OLD.number",
        "TRUE",
    ),
    # `enqueue_many` draws row numbers itself, which must work for every role that can insert tasks.
    {"postgresql": ["GRANT USAGE ON SEQUENCE palm_tasks_number_seq TO PUBLIC"]},
)

STREAM_REPLAYS: Migration = (
    "ALTER TABLE palm_jobs ADD COLUMN source_id TEXT",
    """CREATE TABLE palm_input_records (
        job BIGINT NOT NULL,
        start BIGINT NOT NULL,
        data BYTEA NOT NULL,
        PRIMARY KEY (job, start),
        FOREIGN KEY (job, start) REFERENCES palm_inputs ON DELETE CASCADE
    )""",
    "ALTER TABLE palm_stream_stages ADD COLUMN partitions BYTEA",
    "ALTER TABLE palm_stream_stages ADD COLUMN reopened_until BIGINT",
    "ALTER TABLE palm_stream_stages ADD COLUMN reset_to BIGINT",
    "ALTER TABLE palm_stream_failures ADD COLUMN is_queued INTEGER NOT NULL DEFAULT 0",
    """CREATE TABLE palm_closed_windows (
        number SERIAL_KEY,
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        stage INTEGER NOT NULL,
        closed_at DOUBLE PRECISION NOT NULL,
        first_end BIGINT NOT NULL,
        last_end BIGINT NOT NULL,
        data BYTEA NOT NULL
    )""",
    "CREATE INDEX palm_closed_windows_by_end ON palm_closed_windows (job, stage, last_end)",
    "CREATE INDEX palm_closed_windows_by_age ON palm_closed_windows (job, closed_at)",
    """CREATE TABLE palm_rejected_results (
        number SERIAL_KEY,
        job BIGINT NOT NULL REFERENCES palm_jobs ON DELETE CASCADE,
        sequence BIGINT,
        id BYTEA NOT NULL,
        sink INTEGER,
        is_queued INTEGER NOT NULL DEFAULT 0,
        results BYTEA NOT NULL,
        error BYTEA NOT NULL
    )""",
    "CREATE INDEX palm_rejected_results_by_sequence ON palm_rejected_results (job, sequence)",
)

DJANGO_TASKS: Migration = (
    "ALTER TABLE palm_dispatchers ADD COLUMN declarations TEXT NOT NULL DEFAULT ''",
    "ALTER TABLE palm_tasks ADD COLUMN name TEXT NOT NULL DEFAULT ''",
    "ALTER TABLE palm_schedules ADD COLUMN declaration TEXT NOT NULL DEFAULT ''",
    """CREATE INDEX palm_django_tasks_by_name ON palm_tasks (namespace, server, name, state, number, due_at)
        WHERE SUBSTR(server, 1, 6) = 'django'""",
    # Every number is above 0. The condition keeps a search by name from choosing this index, and reading all of it.
    """CREATE INDEX palm_django_tasks_by_state ON palm_tasks (namespace, server, state, number)
        WHERE SUBSTR(server, 1, 6) = 'django' AND number > 0""",
    """CREATE INDEX palm_django_tasks_ready ON palm_tasks (namespace, server, queue, name, number)
        WHERE state = 'ready' AND name <> ''""",
)


def _grant_like_tasks(table: str) -> str:
    """Return the statement that lets the roles which use the journal use a new table without a new GRANT."""
    return f"""DO $$ DECLARE right_ RECORD; BEGIN
        FOR right_ IN SELECT * FROM aclexplode((SELECT relacl FROM pg_class WHERE oid = 'palm_tasks'::regclass))
        LOOP EXECUTE format('GRANT %s ON {table} TO %s', right_.privilege_type,
            CASE WHEN right_.grantee = 0 THEN 'PUBLIC' ELSE right_.grantee::regrole::text END);
        END LOOP;
        EXECUTE format('GRANT ALL ON {table} TO %s',
            (SELECT relowner::regrole FROM pg_class WHERE oid = 'palm_tasks'::regclass));
    END $$"""


_IS_HELD = "EXISTS (SELECT 1 FROM palm_dispatchers WHERE id = OLD.holder)"
_IS_UNVETTED = "COALESCE(NEW.vetted_at, 0) <> NEW.started_at"

CLAIMS: Migration = (
    "ALTER TABLE palm_dispatchers ADD COLUMN claimable TEXT",
    "ALTER TABLE palm_dispatchers ADD COLUMN failing TEXT",
    "ALTER TABLE palm_dispatchers ADD COLUMN exits_at DOUBLE PRECISION",
    "ALTER TABLE palm_tasks ADD COLUMN holder TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN claim BIGINT",
    "ALTER TABLE palm_tasks ADD COLUMN first_server TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN is_split INTEGER NOT NULL DEFAULT 0",
    "ALTER TABLE palm_tasks ADD COLUMN replay_from TEXT",
    "CREATE INDEX palm_tasks_held ON palm_tasks (namespace, holder) WHERE holder IS NOT NULL AND state <> 'running'",
    "CREATE INDEX palm_tasks_away ON palm_tasks (namespace, first_server, server) WHERE first_server IS NOT NULL",
    """CREATE INDEX palm_tasks_ready_stages ON palm_tasks (namespace, server, queue, resume_stage, is_split, number)
        WHERE state = 'ready' AND resume_stage > 0""",
    """CREATE TABLE palm_task_parents (
        task BIGINT NOT NULL REFERENCES palm_tasks ON DELETE CASCADE,
        parent BIGINT NOT NULL,
        PRIMARY KEY (task, parent)
    )""",
    "CREATE INDEX palm_task_children ON palm_task_parents (parent)",
    {
        "postgresql": [
            _grant_like_tasks("palm_task_parents"),
            # A database that publishes all tables refuses to update one that has no replica identity.
            "ALTER TABLE palm_schema REPLICA IDENTITY FULL",
        ]
    },
    # No claim may take a task whose function is still running. One that sets no holder may not take a task that it
    # would resume at the wrong stage or under the wrong identity.
    _guard(
        "palm_guard_stage",
        "UPDATE OF started_at",
        "OLD.state = 'ready' AND NEW.state = 'running' "
        "AND (OLD.holder IS NOT NULL OR (NEW.holder IS NULL AND OLD.resume_stage > 0))",
        "",
        f"{_IS_HELD} OR (OLD.resume_stage > 0 AND (OLD.first_server IS NOT NULL OR OLD.is_split = 1 "
        f"OR OLD.replay_from IS NOT NULL OR {_IS_UNVETTED}))",
    ),
)

UNIQUE_LIMIT_PROGRESS: Migration = (
    "ALTER TABLE palm_dispatchers ADD COLUMN machine TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN unique_key TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN key_limit INTEGER",
    "ALTER TABLE palm_tasks ADD COLUMN progress BYTEA",
    "ALTER TABLE palm_tasks ADD COLUMN progress_stage BIGINT",
    """CREATE INDEX palm_tasks_unclaimed ON palm_tasks (namespace, unique_key)
        WHERE unique_key IS NOT NULL AND started_at IS NULL AND finished_at IS NULL""",
    """CREATE INDEX palm_tasks_finished_by_key ON palm_tasks (namespace, key, state, number)
        WHERE key IS NOT NULL AND finished_at IS NOT NULL""",
    # Keeps an unclaimed task from being claimed until the transaction ends, or returns false, but never waits or fails.
    # A claim skips a row that is locked FOR KEY SHARE. That lock ignores updates, such as a cancellation after the
    # transaction's snapshot, so a stronger one checks the row, and is released again by the inner exception.
    {
        "postgresql": [
            """CREATE OR REPLACE FUNCTION palm_hold_task(task BIGINT) RETURNS BOOLEAN LANGUAGE plpgsql AS $$ BEGIN
                PERFORM FROM palm_tasks WHERE number = task FOR KEY SHARE NOWAIT;
                BEGIN
                    SELECT number INTO STRICT task FROM palm_tasks
                    WHERE number = task AND started_at IS NULL AND finished_at IS NULL FOR SHARE NOWAIT;
                    RAISE raise_exception;
                EXCEPTION WHEN raise_exception THEN RETURN TRUE;
                END;
            EXCEPTION WHEN lock_not_available OR serialization_failure OR no_data_found OR insufficient_privilege
                THEN RETURN FALSE;
            END $$""",
            "GRANT EXECUTE ON FUNCTION palm_hold_task TO PUBLIC",  # it runs with the rights of its caller
        ]
    },
)

TASK_RATES: Migration = (
    """CREATE TABLE palm_task_rates (
        namespace TEXT NOT NULL,
        server TEXT NOT NULL,
        name TEXT NOT NULL,
        started_at DOUBLE PRECISION NOT NULL,
        PRIMARY KEY (namespace, server, name)
    )""",
    {"postgresql": [_grant_like_tasks("palm_task_rates")]},
)

CONDITIONS_AND_CHECKPOINTS: Migration = (
    "ALTER TABLE palm_tasks ADD COLUMN run_when TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN when_ids TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN progress_input BYTEA",
    "ALTER TABLE palm_tasks ADD COLUMN uncommitted_progress BYTEA",
    """CREATE INDEX palm_tasks_undecided ON palm_tasks (namespace, number)
        WHERE run_when IS NOT NULL AND finished_at IS NULL""",
    # With the whole of `queue`, a route that only just fits into `palm_tasks_ready` would not fit here.
    """CREATE INDEX palm_tasks_by_turn ON palm_tasks (namespace, server, SUBSTR(queue, 1, 200), resume_stage, due_at,
        number) WHERE state = 'ready' AND key_limit IS NOT NULL""",
    # A task with `when` stays blocked until it is decided.
    _guard("palm_guard_when", "UPDATE OF is_blocked", "OLD.run_when IS NOT NULL AND NEW.is_blocked = 0", "", "TRUE"),
    # A parent that is deleted without being done has failed for good, so its dependents need only wait for the others.
    _guard(
        "palm_keep_failure",
        "DELETE",
        "OLD.state <> 'done'",
        "UPDATE palm_tasks SET run_when = 'ended' WHERE run_when = 'failed' "
        "AND number IN (SELECT task FROM palm_task_parents WHERE parent = OLD.number)",
        "FALSE",
        timing="AFTER",
    ),
)

TENANT_LIMITS: Migration = (
    "ALTER TABLE palm_dispatchers ADD COLUMN limits TEXT",
    "ALTER TABLE palm_tasks ADD COLUMN key_rate DOUBLE PRECISION",
    "ALTER TABLE palm_tasks ADD COLUMN paced_until DOUBLE PRECISION",
    "ALTER TABLE palm_tasks ADD COLUMN is_unordered INTEGER NOT NULL DEFAULT 0",
    """CREATE TABLE palm_key_rates (
        namespace TEXT NOT NULL,
        target TEXT NOT NULL,
        key TEXT NOT NULL,
        started_at DOUBLE PRECISION NOT NULL,
        expires_at DOUBLE PRECISION NOT NULL,
        PRIMARY KEY (namespace, target, key)
    )""",
    "CREATE INDEX palm_key_rates_by_expiry ON palm_key_rates (namespace, target, expires_at)",
    {"postgresql": [_grant_like_tasks("palm_key_rates")]},
    # The plan that PostgreSQL makes for `palm_keep_failure` while the table is small reads all of it.
    {
        "postgresql": [
            "DROP TRIGGER palm_keep_failure ON palm_tasks",
            *_guard(
                "palm_keep_failures",
                "DELETE",
                "OLD.state <> 'done'",
                "UPDATE palm_tasks SET run_when = 'ended' WHERE run_when = 'failed' AND number = ANY(ARRAY("
                "SELECT task FROM palm_task_parents WHERE parent BETWEEN OLD.number AND OLD.number ORDER BY parent))",
                "FALSE",
                timing="AFTER",
            )["postgresql"],
        ]
    },
    # A task that has freed its key's slot must wait for one again, whichever release finds it due.
    _guard(
        "palm_requeue_parked",
        "UPDATE OF state",
        "NEW.is_blocked = -1 AND NEW.state = 'ready'",
        "UPDATE palm_tasks SET is_blocked = 1, needs_check = 1, due_at = NULL, not_before = NULL "
        "WHERE number = OLD.number",
        "TRUE",
    ),
)

MIGRATIONS: Sequence[Migration] = ((*NAMED_JOBS, *TASKS, *STREAMS),)
ADDITIONS: Sequence[Migration] = (
    TASK_OPTIONS,
    STREAM_REPLAYS,
    DJANGO_TASKS,
    CLAIMS,
    UNIQUE_LIMIT_PROGRESS,
    TASK_RATES,
    CONDITIONS_AND_CHECKPOINTS,
    TENANT_LIMITS,
)

_SERIAL_KEY = {
    "sqlite": "INTEGER PRIMARY KEY AUTOINCREMENT",
    "postgresql": "BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY",
}
FIND_JOURNAL = {
    "sqlite": "SELECT 1 FROM sqlite_master WHERE name = 'palm_schema'",
    # Find the first journal on the search path, and make its schema the one in which this transaction creates tables.
    "postgresql": "SELECT set_config('search_path', quote_ident(schemaname), true) FROM (SELECT schemaname "
    "FROM pg_tables WHERE tablename = 'palm_schema' AND schemaname = ANY(current_schemas(false)) "
    "ORDER BY array_position(current_schemas(false), schemaname) LIMIT 1) AS first",
}
_MIGRATION_LOCK = int.from_bytes(b"palm")
_CREATE_TABLE = re.compile(r"CREATE TABLE (?P<table>\w+) ")
_ADD_COLUMN = re.compile(r"ALTER TABLE (?P<table>\w+) ADD COLUMN (?P<column>.+)")
_END_OF_COLUMNS = re.compile(r",\s+(PRIMARY KEY|FOREIGN KEY|UNIQUE) \(|\)$")


def is_current(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> bool:
    """Return whether every migration has been applied. Raises JournalError if a later release has added more."""
    version, additions = _version(tx, dialect, url, migrations)
    return version == len(migrations) and additions >= len(ADDITIONS)


def missing_statements(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> list[str]:
    """Return the statements of the migrations that have not been applied."""
    version, additions = _version(tx, dialect, url, migrations)
    statements: list[str] = []
    for migration in (*migrations[version:], *ADDITIONS[additions:]):
        for step in migration:
            statements += [step] if isinstance(step, str) else step.get(dialect, ())
    return [statement.replace("SERIAL_KEY", _SERIAL_KEY[dialect]) for statement in statements]


def exclude_other_migrations(tx: Transaction) -> None:
    tx.execute("SELECT pg_advisory_xact_lock(?)", [_MIGRATION_LOCK])


def migrate(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> None:
    """Apply the missing migrations. It is safe for several processes to call this function at the same time.

    For a journal that may be in use, call `palm.journal.upgrade.upgrade`, which takes the locks first.
    """
    if dialect == "postgresql":
        exclude_other_migrations(tx)
    version, additions = _version(tx, dialect, url, migrations)
    statements = missing_statements(tx, dialect, url, migrations)
    if version == 0:
        tx.execute("CREATE TABLE palm_schema (version INTEGER NOT NULL)")
        tx.execute("INSERT INTO palm_schema VALUES (0)")
    if version == 0 and dialect == "sqlite":
        statements = _with_complete_tables(statements)
    for statement in statements:
        tx.execute(statement)
    tx.execute("UPDATE palm_schema SET version = ?, additions = ?", [len(migrations), max(additions, len(ADDITIONS))])


def _with_complete_tables(statements: list[str]) -> list[str]:
    """Move each `ADD COLUMN` into the statement that creates its table, if that is among the statements.

    SQLite parses the whole schema again after each `ALTER TABLE`, which would be most of the cost of a new journal.
    """
    merged: list[str] = []
    index_by_table: dict[str, int] = {}
    for statement in statements:
        if creation := _CREATE_TABLE.match(statement):
            index_by_table[creation["table"]] = len(merged)
        addition = _ADD_COLUMN.fullmatch(statement)
        if addition and addition["table"] in index_by_table:
            index = index_by_table[addition["table"]]
            merged[index] = _with_column(merged[index], addition["column"])
        else:
            merged.append(statement)
    return merged


def _with_column(create_table: str, column: str) -> str:
    end = _END_OF_COLUMNS.search(create_table)
    assert end is not None, "the statement ends with a parenthesis"
    return f"{create_table[: end.start()]}, {column}{create_table[end.start() :]}"


def _version(tx: Transaction, dialect: Dialect, url: str, migrations: Sequence[Migration]) -> tuple[int, int]:
    """Return how many migrations and how many additions have been applied."""
    if not tx.execute(FIND_JOURNAL[dialect]):
        return 0, 0
    [(version, *additions)] = tx.execute("SELECT * FROM palm_schema")  # a journal without additions has one column
    if version > len(migrations):
        raise JournalError(
            f"the journal {url} has schema version {version}, but this release of PALM supports only up to "
            f"{len(migrations)}: upgrade PALM, or use another journal",
            "newer",
        )
    return version, sum(additions)
