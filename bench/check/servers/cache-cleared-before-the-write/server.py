import sqlite3
from contextlib import closing

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Catalogs(palm.RegisteredServer):
    @palm.rpc
    def comment(self, catalog: int) -> str | None:
        if cached := self.store.get(f"catalog/{catalog}"):
            return cached.decode()
        with connect() as db:
            row = db.execute("SELECT comment FROM catalogs WHERE id = ?", [catalog]).fetchone()
        if row:
            self.store.put(f"catalog/{catalog}", row[0].encode())
        return row and row[0]

    @palm.rpc
    def alter(self, catalog: int, comment: str) -> None:
        self.store.delete(f"catalog/{catalog}")
        with connect() as db, db:
            db.execute("INSERT OR REPLACE INTO catalogs VALUES (?, ?)", [catalog, comment])
