"""Ordinary tests of `billing.py`, which all pass."""

import os

import pytest
from billing import Billing, sql
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.testing import explore, simulate


@pytest.fixture(autouse=True)
def database(monkeypatch):
    monkeypatch.setenv("DB", "billing.db")
    sql("CREATE TABLE invoice AS SELECT 'new' AS state, 0 AS attempts")
    sql("CREATE TABLE entry (id INTEGER PRIMARY KEY, name UNIQUE, text)")
    yield
    os.remove("billing.db")


@pytest.fixture
def charges(sim):
    keys = []

    def bank(environ, start_response):
        keys.append(environ.get("HTTP_IDEMPOTENCY_KEY"))
        start_response("200 OK", [])
        return [b"label-%d" % len(keys)]

    sim.http("http://bank", bank)
    return keys


@pytest.fixture
def client(sim, charges):
    sim.smtp()
    sim.serve(Billing)
    return sim.client()


def test_invoice(sim, client):
    client.enqueue("billing.send_invoice", b"")
    sim.run(2)
    with open("runs.txt", "a") as runs:
        runs.write("ran\n")
    assert len(sim.smtp()) == 1


@pytest.mark.parametrize(
    "name", ["enqueue_late", "stay_claimed", "insert_once", "count_attempts", "buy_label", "call_once"]
)
def test_call(client, name):
    client.call(f"billing.{name}", b"")


@pytest.mark.parametrize("name", ["task_once", "stamp"])
def test_task(client, name):
    client.enqueue(f"billing.{name}", b"").result()


def test_polling(sim, client):
    client.enqueue("billing.be_polled", b"")
    while sql("SELECT state FROM invoice") != [("sent",)]:
        sim.run(1)


def test_file(client, tmp_path):
    client.call("billing.lose_file", str(tmp_path / "receipt.txt"))


def test_deposits_in_a_second_simulation():
    with simulate(Billing) as sim:
        sim.run(1)
    with simulate(Billing) as sim:
        for balance in (1, 2):
            assert sim.client().call("billing.deposit", b"", returns=int) == balance


def test_charge(client, charges):
    client.call("billing.charge_with_new_key", b"")
    assert len(set(charges)) == 1


def test_one_entry(client):
    client.call("billing.check_then_insert", b"")
    assert len(sql("SELECT * FROM entry")) == 1


def test_register(client):
    client.call("billing.register", {"password": "swordfish", "token": "tok4711x"})
    assert sql("SELECT text FROM entry") == [("swordfish",)]


def test_reminder(sim, client):
    client.call("billing.remind", b"")
    assert len(sim.smtp()) == 1


def test_delete(client):
    sql("INSERT INTO entry (text) VALUES ('a'), ('b')")
    for text in "ab":
        if not client.call("billing.delete", text, returns=bool):
            pytest.fail("it was not deleted")


def test_delete_async(sim, client):
    async def delete_both(client):
        assert await client.call("billing.delete_async", "a", returns=bool)
        assert await client.call("billing.delete_async", "b", returns=bool)

    sql("INSERT INTO entry (text) VALUES ('a'), ('b')")
    sim.complete(delete_both(sim.async_client()))


def test_charges_that_wait_for_each_other(client):
    list(client.map(["ann", "bob"], "billing.charge_under_lock"))


def test_cart(client):
    client.call("billing.add_to_cart", "rope")
    client.call("billing.check_out", b"")
    assert sql("SELECT attempts FROM invoice") == [(1,)]


def test_speed(sim, client):
    client.call("billing.hurry", b"")
    assert sim.now < 1


def test_crash(sim, client):
    sim.restart("billing[0]")
    client.call("billing.survive", b"")


@explore(budget_s=0.01, faults=["kill"])
def test_explored(sim, client):
    client.call("billing.add_to_cart", "rope")


@settings(max_examples=2, deadline=None)
@given(st.binary())
def test_property(payload):
    with simulate(Billing) as sim:
        sim.client().call("billing.survive", payload)
