import sqlite3
from contextlib import closing

import palm

SERIES = {"invoice": "INV", "proforma": "PRO"}


def connect() -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect("billing.db", timeout=30))


def format_number(kind: str, number: int) -> str:
    return f"{SERIES[kind]}-{number:06d}"


class Billing(palm.RegisteredServer):
    @palm.rpc
    def issue(self, order_id: int, kind: str = "invoice", note: str | None = None) -> str:
        """Issue an invoice for an order and return its number. An order has at most one of each kind."""
        if kind not in SERIES:
            raise ValueError(f"kind must be one of {sorted(SERIES)}")
        with connect() as db, db:
            order = db.execute("SELECT status, net_cents, tax_percent FROM orders WHERE id = ?", [order_id]).fetchone()
            if order is None:
                raise LookupError(f"no order {order_id}")
            status, net, tax_percent = order
            if kind == "invoice" and status != "paid":
                raise ValueError("only a paid order can be invoiced")
            (last,) = db.execute("SELECT coalesce(max(number), 0) FROM invoices WHERE kind = ?", [kind]).fetchone()
            db.execute(
                "INSERT INTO invoices (order_id, kind, number, gross_cents, note) VALUES (?, ?, ?, ?, ?)"
                " ON CONFLICT (order_id, kind) DO NOTHING",
                [order_id, kind, last + 1, net + net * tax_percent // 100, note],
            )
            (number,) = db.execute(
                "SELECT number FROM invoices WHERE order_id = ? AND kind = ?", [order_id, kind]
            ).fetchone()
        return format_number(kind, number)

    @palm.rpc
    def invoices(self, customer: str) -> list[tuple[str, int]]:
        with connect() as db:
            rows = db.execute(
                "SELECT kind, number, gross_cents FROM invoices JOIN orders ON orders.id = order_id"
                " WHERE customer = ? ORDER BY kind, number",
                [customer],
            ).fetchall()
        return [(format_number(kind, number), gross) for kind, number, gross in rows]
