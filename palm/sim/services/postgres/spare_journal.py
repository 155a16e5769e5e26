"""Keeps an empty journal in a template database, so that not every run has to migrate one.

The tables must appear only when the journal is first used, as they do in the first run: until then, a test may list or
truncate all tables. So they wait in `information_schema`, which such code skips, and are moved from there. Their
names have a prefix meanwhile, for code that looks a table up by its name alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from palm.journal import schema
from palm.ports.journal import Row, Transaction
from palm.sim.services.postgres.server import PostgresServer

_FIND_SPARE = "SELECT 1 FROM pg_tables WHERE schemaname = 'information_schema' AND tablename = 'spare_palm_schema'"

# A moved table keeps its owner, and gets no default privileges.
_FIND_USABLE_SPARE = (
    f"{_FIND_SPARE} AND tableowner = current_user AND current_schema() IS NOT NULL "
    "AND NOT EXISTS (SELECT FROM pg_default_acl)"
)

_RENAME_TO_SPARE = """DO $$
DECLARE item RECORD;
BEGIN
    FOR item IN SELECT tablename FROM pg_tables WHERE schemaname = 'information_schema' AND tablename ~ '^palm_' LOOP
        EXECUTE 'ALTER TABLE ' || item.tablename || ' RENAME TO spare_' || item.tablename;
    END LOOP;
END $$"""

_MOVE_SPARE = """DO $$
DECLARE item RECORD; target TEXT := quote_ident(current_schema()); spare OID := to_regnamespace('information_schema');
BEGIN
    FOR item IN SELECT oid, relname FROM pg_class WHERE relnamespace = spare AND relname ~ '^spare_palm_' LOOP
        EXECUTE 'ALTER TABLE ' || item.oid::REGCLASS || ' RENAME TO ' || substring(item.relname FROM 'palm_.*');
        EXECUTE 'ALTER TABLE ' || item.oid::REGCLASS || ' SET SCHEMA ' || target;
    END LOOP;
    FOR item IN SELECT oid, proconfig FROM pg_proc WHERE pronamespace = spare AND proname ~ '^palm_' LOOP
        EXECUTE 'ALTER FUNCTION ' || item.oid::REGPROCEDURE || ' SET SCHEMA ' || target;
        IF item.proconfig::TEXT ~ 'search_path' THEN
            EXECUTE 'ALTER FUNCTION ' || item.oid::REGPROCEDURE || ' SET search_path = ' || target || ', pg_temp';
        END IF;
    END LOOP;
END $$"""


def use_spare_journal(tx: Transaction, server: PostgresServer) -> None:
    """If the database has no journal, move the spare one into place, or else leave one for the next run."""
    if tx.execute(schema.FIND_JOURNAL["postgresql"]):
        return
    if tx.execute("SELECT 1 FROM pg_event_trigger"):  # the user's triggers would run for the spare tables
        return
    if tx.execute(_FIND_USABLE_SPARE):
        tx.execute(_MOVE_SPARE)
    elif not tx.execute(_FIND_SPARE):
        script = _Script()
        script.execute("SET search_path = information_schema")
        schema.migrate(cast(Transaction, script), "postgresql", server.url, schema.MIGRATIONS)
        script.execute(_RENAME_TO_SPARE)
        server.change_template(";\n".join(script.statements))


class _Script:
    """Collects the statements that migrate an empty database, whose parameters are all numbers."""

    def __init__(self) -> None:
        self.statements: list[str] = []

    def execute(self, sql: str, parameters: Sequence[int] = ()) -> list[Row]:
        for number in parameters:
            sql = sql.replace("?", f"{number:d}", 1)
        self.statements.append(sql)
        return []
