"""The database, the fake bank and the business rules that all tests of the ticket shop share."""

import os

import flask
import psycopg
import requests
from tickets import BANK_URL, PRICE_CENTS, Order, migrate

SEATS = 3
ORDERS = [Order("ann", 2), Order("bob", 2)]  # only one of them fits


def create_tables(url):
    migrate(url, SEATS)


def make_bank():
    app, charges = flask.Flask("bank"), {}

    @app.post("/charges")
    def charge():
        return charges.setdefault(flask.request.headers["Idempotency-Key"], flask.request.json)

    @app.get("/charges")
    def statement():
        return list(charges.values())

    return app


bank = make_bank()  # for the scenario, which loads this file again in each run


def prepare(sim):
    """Start the services of a Python test or of `palm check`. The scenario declares the same in YAML."""
    os.environ["DATABASE_URL"] = os.environ["PALM_JOURNAL"] = sim.postgres(setup=create_tables)
    sim.http(BANK_URL, make_bank())


def sell(client):
    list(client.map(ORDERS, "tickets.order"))


def close_the_day(client):
    """Wait for the charges, and run the nightly task without waiting for the night."""
    for task in client.tasks():
        client.task(task.id).result(timeout=300)
    client.enqueue("tickets.pay_out", {}).result(timeout=300)


def one_day(client):
    sell(client)
    close_the_day(client)


def books_balance(history=None):
    """Assert that each seat was sold, charged and paid out once. A scenario passes its history."""
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        orders = db.execute("SELECT id, cents FROM orders ORDER BY id").fetchall()
        [free_seats] = db.execute("SELECT free_seats FROM hall").fetchone()
        [paid_out] = db.execute("SELECT coalesce(sum(cents), 0) FROM payouts").fetchone()
    charges = sorted((charge["order"], charge["cents"]) for charge in requests.get(f"{BANK_URL}/charges").json())
    revenue = sum(cents for _, cents in orders)
    assert revenue == (SEATS - free_seats) * PRICE_CENTS, "a seat was sold twice"
    assert set(orders) <= set(charges), "an order was not charged"
    assert charges == orders, "an order was charged twice"
    assert paid_out == revenue, "the payouts differ from the revenue"
