import sqlite3
import time
from contextlib import closing

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Catalogs(palm.RegisteredServer):
    @palm.rpc
    def comment(self, catalog: int) -> str | None:
        self.store.put(f"last-read/{catalog}", b"%d" % time.time(), ttl=60)
        with connect() as db:
            row = db.execute("SELECT comment FROM catalogs WHERE id = ?", [catalog]).fetchone()
        return row and row[0]

    @palm.rpc
    def alter(self, catalog: int, comment: str) -> None:
        with connect() as db, db:
            db.execute("INSERT OR REPLACE INTO catalogs VALUES (?, ?)", [catalog, comment])
