import sqlite3
import time
from contextlib import closing

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Checkout(palm.RegisteredServer):
    @palm.rpc
    def check_out(self, order: int, code: str) -> int:
        with connect() as db, db:
            db.execute("BEGIN IMMEDIATE")
            if known := db.execute("SELECT total FROM orders WHERE id = ?", [order]).fetchone():
                return known[0]
            taken = db.execute("UPDATE vouchers SET used = used + 1 WHERE code = ? AND used < allowed", [code])
            total = 80 if taken.rowcount else 100
            db.execute("INSERT INTO orders VALUES (?, ?, ?)", [order, total, time.time()])
        return total
