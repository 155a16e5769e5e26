"""The SQL with which `palm.journal.stalls` finds and ends stalled sessions. Each query is whole, and runs in `psql`.

The queries that find sessions return the same columns, which are the fields of `stalls._Session`. All rely on these
facts about PostgreSQL:

- A session waits for the rest of a request if it is `active` and its wait event is `ClientRead`. Each statement renews
  its `state_change`. A COPY looks like this even while its rows arrive, and PALM sends none, so COPY is excluded.
- `state` is NULL for a role that lacks the privileges of the session's login role. Such a session is *hidden*.
- A label is an advisory lock in the mode `ShareLock`. Its two keys are `classid` and `objid`, and `objsubid` is 2.
- Labels are global to a database, but each of its schemas can have a journal. A session that has locked PALM's tables
  outside the search path therefore belongs to another journal.
"""

SET_LABEL = "SELECT pg_try_advisory_xact_lock_shared(?, ?)"

# The timeout must not outlast this statement: a user's trigger could catch its error, and skip or reject a row.
SET_EXCLUSIVE_LABEL = """\
SELECT set_config('lock_timeout', ?, true),
       pg_advisory_xact_lock(?, ?),
       pg_try_advisory_xact_lock_shared(?, ?),
       set_config('lock_timeout', original, true)
FROM current_setting('lock_timeout') AS original"""

# This fails if the server or the role lacks either kind of advisory lock.
PROBE_LOCKS = "SELECT pg_try_advisory_xact_lock_shared(?, ?), pg_advisory_xact_lock(?, pg_backend_pid())"

LABELLED_JOB_WRITERS = """\
SELECT pid, virtualtransaction, usename, true AS may_end, state IS NULL AS is_hidden,
       CASE WHEN state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
            THEN CAST(extract(epoch FROM now() - state_change) AS FLOAT) END AS silence_s
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database()
  AND locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 2
  AND classid = {0:d} AND objid = {1:d}
  AND pid NOT IN (SELECT pid FROM pg_locks JOIN pg_class ON oid = relation
                  WHERE pid IS NOT NULL AND relname IN ('palm_jobs', 'palm_tasks') AND NOT pg_table_is_visible(oid))"""

LABELLED_TABLE_WRITERS = """\
SELECT pid, virtualtransaction, usename, true AS may_end, state IS NULL AS is_hidden,
       CASE WHEN state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
            THEN CAST(extract(epoch FROM now() - state_change) AS FLOAT) END AS silence_s
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database()
  AND locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 2
  AND classid = {0:d} AND objid = {1:d}"""

# A writer without a label may belong to another job or program, so it is only reported.
UNLABELLED_TABLE_WRITERS = """\
SELECT pid, virtualtransaction, usename, false AS may_end, false AS is_hidden,
       CAST(extract(epoch FROM now() - state_change) AS FLOAT) AS silence_s
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database()
  AND state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
  AND application_name = current_setting('application_name')
  AND mode = 'RowExclusiveLock'
  AND relation IN (SELECT oid FROM pg_class WHERE relname = ?)"""

# Idle sessions are left out. Heartbeats need not wait for them, because the server's timeout ends them.
DISPATCHER_WRITERS = """\
SELECT pid, virtualtransaction, usename, true AS may_end, state IS NULL AS is_hidden,
       CASE WHEN state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
            THEN CAST(extract(epoch FROM now() - state_change) AS FLOAT) END AS silence_s
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database()
  AND locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 2
  AND classid = {0:d} AND objid = {1:d}
  AND (state = 'active' OR state IS NULL)"""

# The parameters are the namespace's key, and the keys of its live dispatchers.
DEAD_DISPATCHER_WRITERS = """\
SELECT pid, virtualtransaction, usename, true AS may_end, state IS NULL AS is_hidden,
       CASE WHEN state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
            THEN CAST(extract(epoch FROM now() - state_change) AS FLOAT) END AS silence_s
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database()
  AND locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 2
  AND CAST(classid AS BIGINT) = ? AND CAST(objid AS BIGINT) <> ALL(CAST(? AS BIGINT[]))
  AND pid NOT IN (SELECT pid FROM pg_locks JOIN pg_class ON oid = relation
                  WHERE pid IS NOT NULL AND relname IN ('palm_jobs', 'palm_tasks') AND NOT pg_table_is_visible(oid))"""

# This returns the writers that may be stalled. It avoids `pg_locks`, so that it is cheap enough for a heartbeat.
SUSPECTS = """\
SELECT CAST(backend_xid AS TEXT), state IS NULL AS is_hidden
FROM pg_stat_activity
WHERE datname = current_database() AND backend_xid IS NOT NULL
  AND (state IS NULL
       OR (state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
           AND CAST(extract(epoch FROM now() - state_change) AS FLOAT) > ?))"""

# The conditions are checked again, because a pooler may have given the session to someone else.
END_STALLED_SESSION = """\
SELECT pg_terminate_backend({pid:d})
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database() AND pid = {pid:d}
  AND virtualxid = '{transaction}' AND granted
  AND state = 'active' AND wait_event = 'ClientRead' AND query !~* '^[[:space:]]*copy'
  AND CAST(extract(epoch FROM now() - state_change) AS FLOAT) > {max_silence_s}"""
