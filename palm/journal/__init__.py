"""The journal's schema, and its implementations for SQLite and PostgreSQL. See `palm.ports.journal`.

### Journal databases

These rules apply to the database that `Client(journal=...)`, `--journal` or `PALM_JOURNAL` names.

**URLs.** A plain path such as `shop.db` means SQLite. PostgreSQL takes any form that libpq accepts, such as `host=db
dbname=shop`. Text that looks like a mistyped or quoted URL is refused, and messages never show the password. The
default journal is under `$XDG_STATE_HOME` if that is set.

**Roles.** In PostgreSQL, PALM uses the first journal on the search path. A role needs `SELECT`, `INSERT`, `UPDATE` and
`DELETE` on all its tables. `enqueue_many` with `ids` also needs `USAGE` on the sequence `palm_tasks_number_seq`, which
the migration grants to `PUBLIC`; you can revoke that and grant it to your roles instead. With synchronous replication,
your roles must keep their default right to call `pg_logical_emit_message`.

**Failover.** PALM drops its connections to a server that has become read-only. A standby or a read-only former primary
still shows lists and states, which may be stale, but raises `JournalError` in place of a write or of a definite answer
such as `NoSuchTask`, so retry.

**Deleted data** can remain in the free pages of a SQLite file until they are used again. To erase it, run `VACUUM`.

**PgBouncer** works in transaction mode, but then delivers no notifications, so tasks start later. Open a psycopg
connection that you pass as `connection=` with `prepare_threshold=None`, unless your PgBouncer supports prepared
statements.

**Timeouts.** Task operations and `named_jobs` raise `JournalError` if the database is silent for the client's
`timeout`: 60 s by default, and at least 2 s. Once `retry` or `delete` has locked its job, it takes as long as it needs.
Dead letters go to the local file after 10 s.

**Connections.** A client uses up to 8 at once, and closes all idle ones but one within 5 s. It keeps one more to listen
once it has waited for a task. A worker process uses 2, plus those of one client if its functions enqueue or read tasks.

**SQLite.** Its write-ahead log needs a local disk or a container's volume. PALM's own connections avoid the WAL-reset
bug on every version of SQLite, and are closed before a fork. SQLite reuses the space of deleted outcomes, but its file
does not shrink until you run `VACUUM`.
"""
