"""A ticket shop on PostgreSQL. An order enqueues its charge in the same transaction, and a nightly task books a payout.

To run it, create the tables with `migrate`, and set DATABASE_URL, BANK_URL and PALM_JOURNAL. The journal must be in the
shop's database.
"""

import os
from dataclasses import dataclass

import requests
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import OperationalError

import palm

PRICE_CENTS = 2500
BANK_URL = os.environ.get("BANK_URL", "https://bank.example")
SCHEMA = """
CREATE TABLE hall (free_seats int NOT NULL);
CREATE TABLE orders (id text PRIMARY KEY, cents int NOT NULL, state text NOT NULL DEFAULT 'placed');
CREATE TABLE payouts (id serial PRIMARY KEY, cents int NOT NULL);
"""


def engine_for(url: str):
    return create_engine(make_url(url).set(drivername="postgresql+psycopg"))


engine = engine_for(os.environ.get("DATABASE_URL", "postgresql://localhost/tickets"))


@dataclass
class Order:
    id: str
    seats: int


class Tickets(palm.RegisteredServer):
    def __init__(self) -> None:
        self.session = requests.Session()

    @palm.function(retries=5, backoff=1, retry_on=(OperationalError, palm.errors.JournalError))
    def order(self, order: Order) -> bool:
        """Reserve the seats, or return False if too few are free. A repeated order changes nothing."""
        with engine.connect() as db:
            free_seats = db.scalar(text("SELECT free_seats FROM hall FOR UPDATE"))
            if db.scalar(text("SELECT 1 FROM orders WHERE id = :id"), {"id": order.id}):
                return True
            if not 0 < order.seats <= free_seats:
                return False
            db.execute(text("UPDATE hall SET free_seats = :left"), {"left": free_seats - order.seats})
            charge = {"id": order.id, "cents": order.seats * PRICE_CENTS}
            db.execute(text("INSERT INTO orders VALUES (:id, :cents)"), charge)
            self.enqueue("tickets.charge", order.id, connection=db)
            db.commit()
        return True

    @palm.function(retries=5, backoff=1, retry_on=(OperationalError, requests.RequestException))
    def charge(self, order_id: str) -> None:
        """Charge an order. The bank ignores a request whose idempotency key it has seen."""
        with engine.connect() as db:
            cents = db.scalar(text("SELECT cents FROM orders WHERE id = :id"), {"id": order_id})
        if cents is None:
            raise LookupError(f"there is no order {order_id}")
        headers = {"Idempotency-Key": order_id}
        charge = {"order": order_id, "cents": cents}
        self.session.post(f"{BANK_URL}/charges", json=charge, headers=headers, timeout=5).raise_for_status()
        with engine.begin() as db:
            db.execute(text("UPDATE orders SET state = 'paid' WHERE id = :id AND state = 'placed'"), {"id": order_id})

    @palm.rpc
    @palm.function(retries=5, backoff=1, retry_on=OperationalError)
    def pay_out(self) -> None:
        """Book one payout for the orders that were paid since the last one."""
        with engine.connect() as db:
            paid = db.execute(text("SELECT id, cents FROM orders WHERE state = 'paid' ORDER BY id FOR UPDATE")).all()
            if not paid:
                return
            db.execute(text("INSERT INTO payouts (cents) VALUES (:cents)"), {"cents": sum(row.cents for row in paid)})
            ids = [row.id for row in paid]
            db.execute(text("UPDATE orders SET state = 'settled' WHERE id = ANY(:ids)"), {"ids": ids})
            db.commit()


def migrate(url: str, seats: int) -> None:
    own_engine = engine_for(url)
    with own_engine.begin() as db:
        db.execute(text(SCHEMA))
        db.execute(text("INSERT INTO hall VALUES (:seats)"), {"seats": seats})
    own_engine.dispose()


def schedule(client: palm.Client) -> None:
    client.every("0 3 * * *", "tickets.pay_out", {})
