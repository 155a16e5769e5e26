"""`PalmMachine` sets up databases, services and a durable store, and each example starts from the same data."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

import httpx
import psycopg
import pytest
import redis
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from palm import RegisteredServer
from palm.testing import PalmMachine
from palm.testing.machine import SETTINGS
from tests.support.tools import require

calls_in_process = []
audited = []


def run_example(machine, *messages):
    machine.begin(0)
    machine.send(list(messages))
    machine.teardown()
    return machine


class Prices(RegisteredServer):
    def quote(self, item: str) -> int:
        return 7


class Shop(RegisteredServer):
    def buy(self, item: str) -> list[int]:
        calls_in_process.append(item)
        audited.append(item)
        with closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
            [(left,)] = db.execute("UPDATE stock SET count = count - 1 RETURNING count")
        sold = redis.Redis.from_url(os.environ["SHOP_CACHE"]).incr("sold")
        charges = httpx.post("https://bank.example/charge").json()
        price = self.call("prices.quote", item, returns=int)
        return [left, sold, charges, price, len(calls_in_process)]


def make_bank():
    charges = []

    def bank(environ, start_response):
        charges.append(environ["PATH_INFO"])
        start_response("200 OK", [("Content-Type", "application/json")])
        return [b"%d" % len(charges)]

    return bank


def prepare(sim):
    """A set-up function as `palm check --setup` takes it, with a relative path."""
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript("CREATE TABLE stock (count); INSERT INTO stock VALUES (10)")
    os.environ["SHOP_CACHE"] = "redis://cache:6379"
    sim.redis(os.environ["SHOP_CACHE"]).set("sold", 100)
    sim.http("https://bank.example", make_bank())
    sim.serve(Prices, name="prices")


class ShopMachine(PalmMachine):
    server, route, payload = Shop, "shop.buy", st.just("rope")

    def palm_setup(self, sim):
        prepare(sim)
        audited.clear()

    def judge(self, sent, results):
        self.results, self.audited = results, list(audited)


def test_each_example_starts_from_the_same_data():
    """That includes the server's globals. Those that the machine names are shared with it."""
    folder = Path.cwd()
    for _ in range(2):
        machine = run_example(ShopMachine(), "rope")
        assert (machine.results, machine.audited) == ([[b"[9,101,1,7,1]"]], ["rope"])
    assert Path.cwd() == folder and "SHOP_CACHE" not in os.environ


@pytest.mark.long
def test_set_up_runs_before_each_example_of_hypothesis():
    run_state_machine_as_test(ShopMachine, settings=settings(SETTINGS, max_examples=4, stateful_step_count=3))


def test_call_of_a_crashed_instance_is_not_blamed_as_a_leak_in_the_other_server():
    machine = ShopMachine()
    machine.begin(0)
    machine.send(["rope"] * 3)
    machine.crash(0)
    machine.teardown()
    assert len(machine.results[0]) == 3


class Tickets(RegisteredServer):
    def on_start(self):
        self.db = psycopg.connect(os.environ["TICKETS_URL"], autocommit=True)

    def issue(self, name: str) -> int:
        return self.db.execute("UPDATE tickets SET number = number + 1 RETURNING number").fetchone()[0]


def create_tickets(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE tickets AS SELECT 41 AS number")


def test_servers_start_after_an_async_set_up_of_postgresql():
    require("postgres")
    seen = []

    class Machine(PalmMachine):
        server, route = Tickets, "tickets.issue"

        async def palm_setup(self, sim):
            os.environ["TICKETS_URL"] = sim.postgres(setup=create_tickets)

        def judge(self, sent, results):
            seen.extend(results)

    for _ in range(2):
        run_example(Machine(), "ann")
    assert seen == [[b"42"], [b"42"]]


def test_failed_set_up_raises_its_own_error_and_leaves_nothing_behind():
    class Machine(ShopMachine):
        def palm_setup(self, sim):
            prepare(sim)
            raise LookupError("no fixture")

    folder, machine = Path.cwd(), Machine()
    with pytest.raises(LookupError, match="no fixture"):
        machine.begin(0)
    machine.teardown()
    assert Path.cwd() == folder and "SHOP_CACHE" not in os.environ
    assert run_example(ShopMachine(), "rope").results == [[b"[9,101,1,7,1]"]]


class Broken(RegisteredServer):
    def buy(self, item: str) -> None:
        raise ValueError(self.call("prices.quote", item, returns=int))


def test_results_of_other_servers_do_not_hide_that_every_message_raised():
    class Machine(ShopMachine):
        server, route, may_raise = Broken, "broken.buy", {ValueError}

    with pytest.raises(AssertionError, match="no message had a result.*broken.buy raised ValueError"):
        run_example(Machine(), *["rope"] * 20)


class Stock(RegisteredServer):
    def receive(self, item: str) -> None:
        self.store.increment(item)


class StockMachine(PalmMachine):
    server, route = Stock, "stock.receive"

    def judge(self, sent, results):
        self.level = int(self.client.store("stock").get("rope") or 0)


def unrelated(self):
    raise AssertionError("PALM has used a subclass's own attribute")


@pytest.mark.parametrize(
    ("attributes", "level"),
    [
        ({}, 1),
        ({"durable": True}, 1),
        ({"durable": False}, 0),
        ({"durable": False, "palm_setup": lambda self, sim: None}, 0),
        ({"durable": unrelated, "setup": unrelated, "prepare": unrelated}, 1),
        ({"durable": property(unrelated)}, 1),
        ({"durable": []}, 1),
    ],
)
def test_store_outlives_all_instances_unless_durable_is_false(attributes, level):
    machine = type("Machine", (StockMachine,), attributes)()
    machine.begin(0)
    machine.send(["rope"])
    machine.crash(0)
    machine.crash(1)
    machine.teardown()
    assert machine.level == level


@pytest.mark.parametrize(
    ("stage", "file"), [("palm_setup", ".env"), ("palm_setup", "a.csv"), ("__init__", "a.csv"), ("on_start", ".env")]
)
def test_failed_start_says_that_the_working_directory_is_empty(stage, file, tmp_path, monkeypatch):
    def read_settings(self, sim=None):
        return os.environ["NOT_SET"] if file == ".env" else Path(file).read_text()

    class Machine(PalmMachine):
        server = type("Prices", (Prices,), {} if stage == "palm_setup" else {stage: lambda self: read_settings(self)})
        route = "prices.quote"
        palm_setup = read_settings if stage == "palm_setup" else lambda self, sim: None

    monkeypatch.chdir(tmp_path)
    Path(file).touch()
    with pytest.raises(Exception, match=f"The working directory is an empty.*{file}"):
        run_example(Machine(), "rope")
