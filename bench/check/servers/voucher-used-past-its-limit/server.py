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
            if known := db.execute("SELECT total FROM orders WHERE id = ?", [order]).fetchone():
                return known[0]
            voucher = db.execute("SELECT used < allowed FROM vouchers WHERE code = ?", [code]).fetchone()
            total = 80 if voucher and voucher[0] else 100
            db.execute("INSERT OR IGNORE INTO orders VALUES (?, ?, ?)", [order, total, time.time()])
            if total < 100:
                db.execute("UPDATE vouchers SET used = used + 1 WHERE code = ?", [code])
        return total
