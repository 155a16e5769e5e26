"""Transfers between accounts on PostgreSQL."""

import os

import psycopg

import palm


class Overdrawn(palm.ApplicationError):
    status = 409


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE accounts AS SELECT * FROM (VALUES ('ann', 10), ('bob', 10)) AS t (name, balance)")
        db.execute("CREATE TABLE transfers (id text PRIMARY KEY, is_done boolean)")


class Bank(palm.RegisteredServer):
    """Two transfers can both check the balance before either has lowered it, and overdraw the account."""

    select = "SELECT name, balance FROM accounts ORDER BY name"
    _connection = None

    @property
    def db(self):
        """The connection, which is replaced if it has broken."""
        if self._connection is None or self._connection.closed:
            self._connection = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
        return self._connection

    @palm.rpc
    def transfer(self, source: str, target: str, amount: int) -> None:
        id = self.message.id
        with self.db.transaction():
            is_covered = dict(self.db.execute(self.select))[source] >= amount
            # A refusal is saved too. Otherwise a late second run could make a transfer that the caller saw fail.
            saved = self.db.execute("INSERT INTO transfers VALUES (%s, %s) ON CONFLICT DO NOTHING", [id, is_covered])
            if saved.rowcount and is_covered:
                for name, change in sorted([(source, -amount), (target, amount)]):
                    self.db.execute("UPDATE accounts SET balance = balance + %s WHERE name = %s", [change, name])
        if not self.db.execute("SELECT is_done FROM transfers WHERE id = %s", [id]).fetchone()[0]:
            raise Overdrawn(source)

    @palm.rpc
    def balances(self) -> dict[str, int]:
        return dict(self.db.execute("SELECT name, balance FROM accounts"))


class FixedBank(Bank):
    select = "SELECT name, balance FROM accounts ORDER BY name FOR UPDATE"
