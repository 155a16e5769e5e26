"""A scenario declares PostgreSQL, which its servers, programs, set-up and checks reach."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.errors import ScenarioError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.postgres_urls import parse_destination, replace_urls
from palm.scenario.run.simulation import RunFailed, run
from palm.scenario.scenario import Scenario, load
from tests.support.tools import require

URL = "postgresql://db.invalid/shop"
SERVERS = """
import os
import smtplib
import time
import urllib.request

import psycopg

import palm

URL = os.environ["DATABASE_URL"]


def migrate(url):
    with psycopg.connect(URL) as db:
        db.execute("CREATE TABLE orders (id text PRIMARY KEY); CREATE TABLE mails (id text PRIMARY KEY)")
    assert time.gmtime().tm_year == 2023


class Shop(palm.RegisteredServer):
    @palm.function(retries=5, backoff=0.5, retry_on=psycopg.OperationalError)
    def order(self, item: str) -> str:
        with psycopg.connect(URL) as db:
            if db.execute("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", [item]).rowcount:
                self.enqueue("shop.mail", item, connection=db)
        return item

    def mail(self, item: str) -> None:
        with psycopg.connect(URL) as db:
            db.execute("INSERT INTO mails VALUES (%s) ON CONFLICT DO NOTHING", [item])


def import_orders(client):
    client.run("import", ["a", "b"], "shop.order")


def all_are_mailed(history):
    with psycopg.connect(URL) as db:
        [counts] = db.execute("SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM mails)")
    assert counts[0] == counts[1] > 0, counts
"""
DATABASE = f'db: {{url: "{URL}", setup: "shop.py:migrate"}}'
FAULT = "service.down, service: db, for: 1s"
LOAD = "load: [{id: main, client: edge, start: 1s, route: [shop.order], messages: {count: 2, payload: numbers}}]"
CHECK = '{check: custom, run: "shop.py:all_are_mailed"}'
SCENARIO = f"""
palm: scenario/1
name: shop
about: Every order is mailed.
clock: {{limit: 200s, settle: 20s}}
world:
  hosts: {{edge: , one: }}
  servers:
    shop: {{run: "shop.py:Shop", host: one}}
  services: {{{DATABASE}}}
  env: {{DATABASE_URL: "{URL}", PALM_JOURNAL: "{URL}"}}
{LOAD}
script:
  - {{id: fault, at: 900ms, do: {FAULT}}}
expect:
  finally: [{CHECK}]
"""


def scenario(folder: Path, changes: dict[str, str]) -> Scenario:
    files = {"shop.py": SERVERS, "shop.yaml": SCENARIO}
    for old, new in changes.items():
        assert old in SERVERS + SCENARIO
        files = {name: text.replace(old, new) for name, text in files.items()}
    for name, text in files.items():
        (folder / name).write_text(text)
    return load(folder / "shop.yaml")


def test_a_run_repeats_from_a_copy_of_the_set_up_database(tmp_path):
    read = scenario(tmp_path, {})
    first, second = run(read, 1), run(read, 1)
    assert first.verdict is Verdict.HOLDS, first.checks
    assert first.trace_hash == second.trace_hash
    assert "DATABASE_URL" not in os.environ


VARIANTS = {
    "slow": {FAULT: f'service.slow, service: "{URL}", by: 200ms, for: 1s'},
    "lost-replies": {"service.down": "service.lose-replies"},
    "crash": {FAULT: "intercept, effect: INSERT INTO orders, phase: after, fault: crash, by: 1s"},
    "url-in-code": {'os.environ["DATABASE_URL"]': repr(URL)},
    "async-setup": {"def migrate": "async def migrate"},
    "connects-on-import": {"def migrate": 'psycopg.connect(URL).execute("SELECT 1").connection.close()\ndef migrate'},
    "named-job": {LOAD: 'programs: [{id: import, host: edge, start: 1s, run: "shop.py:import_orders"}]'},
}


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.sample("slow", "url-in-code", "connects-on-import", "named-job")
def test_every_order_is_mailed(tmp_path, variant):
    result = run(scenario(tmp_path, VARIANTS[variant]), 1)
    assert result.verdict is Verdict.HOLDS, result.checks
    assert result.ledger.delivered == 2


@pytest.mark.long
def test_a_sweep_shrinks_a_failure_to_a_file_that_fails_again(tmp_path):
    require("postgres")
    (folder := tmp_path / "shop").mkdir()
    bug = {'self.enqueue("shop.mail", item, connection=db)': 'db.commit(); self.enqueue("shop.mail", item)'}
    scenario(folder, {**bug, FAULT: "intercept, effect: COMMIT, phase: after, fault: crash, by: 1s"})

    def simulate(*arguments):
        command = [sys.executable, "-m", "palm", "simulate", *arguments]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert ended.returncode == 1 and "all_are_mailed" in ended.stdout, ended

    simulate("shop/shop.yaml", "--seeds", "1..2", "--jobs", "2")
    [found] = tmp_path.glob("**/found/*.yaml")
    assert load(found).load[0].messages.count == 1
    simulate(found)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({DATABASE: 'db: {url: "amqp://queue"}'}, "a URL such as"),
        ({DATABASE: 'db: {url: "mysql://db/shop"}'}, "a URL such as"),
        ({DATABASE: 'db: {url: "postgresql://db:port/shop"}'}, "a URL such as"),
        ({"setup:": "run:"}, "a PostgreSQL service does not accept the key 'run'"),
        ({f'url: "{URL}"': 'url: "redis://db"'}, "only a PostgreSQL service accepts the key 'setup'"),
        ({"py:migrate": "py:migrat"}, "does not define .* migrat"),
        ({DATABASE: 'db: {url: "http://db", run: "shop.py:app"}'}, "does not define .* app"),
        ({DATABASE: DATABASE + ', more: {url: "postgres://db/more"}'}, "only one PostgreSQL database"),
        ({DATABASE: 'db: {url: "redis://db:80"}, web: {url: "http://db", run: "shop.py:Shop"}'}, "already listens"),
        (
            {DATABASE: 'db: {url: "http://db/", run: "shop.py:Shop"}, web: {url: "http://db", run: "shop.py:Shop"}'},
            "already serves",
        ),
        ({FAULT: "journal.standby-down, for: 1s"}, "no standby: remove PALM_JOURNAL from world.env"),
    ],
)
def test_a_service_that_cannot_run_is_rejected_when_the_file_is_read(tmp_path, changes, message):
    with pytest.raises(ScenarioError, match=rf"shop.yaml:\d+: .*{message}"):
        scenario(tmp_path, changes)


def test_an_error_of_the_set_up_names_its_line(tmp_path):
    with pytest.raises(ScenarioError, match=r"(?s)world.services.db: setup: migrate.*SyntaxError.*shop.py:\d+"):
        run(scenario(tmp_path, {"CREATE TABLE orders": "CREATE orders"}), 1)


@pytest.mark.parametrize(
    "connect", ["psycopg.connect(URL)", "smtplib.SMTP('mail.invalid')", "urllib.request.urlopen('http://bank.invalid')"]
)
def test_the_advice_for_a_missing_service_is_about_the_file(tmp_path, connect):
    changes = {DATABASE: 'db: {url: "redis://db"}', CHECK: "", "psycopg.connect(URL)": connect}
    [advice] = run(scenario(tmp_path, changes), 1).history.refused
    assert "`world.services`" in advice and "sim." not in advice


def test_a_check_that_raises_does_not_hide_the_advice(tmp_path):
    changes = {DATABASE: 'db: {url: "redis://db"}', "(history):": "(history):\n    raise OSError('no database')"}
    with pytest.raises(RunFailed, match="no database.*`world.services`"):
        run(scenario(tmp_path, {**changes, URL: f"postgresql:///shop?host={tmp_path}"}), 1)


@given(
    scheme=st.sampled_from(["postgres", "postgresql", "postgresql+asyncpg"]),
    server=st.sampled_from(["db", "DB:5432", "ann:a,b@db"]),
    tls=st.sampled_from(["", "sslmode=require&"]),
    other=st.sampled_from(["db/shop2", "db:5433/shop", "db2/shop"]),
)
def test_only_the_urls_of_the_declared_database_are_replaced(scheme, server, tls, other):
    text = f'["{scheme}://{server}/shop?{tls}options=-csearch_path%3Da", "postgresql://{other}"]'
    replaced = replace_urls(text, parse_destination("postgresql://db/shop"), "postgresql://palm@sim/palm")
    assert replaced == f'["{scheme}://palm@sim/palm?options=-csearch_path%3Da", "postgresql://{other}"]'


@given(
    value=st.sampled_from(
        [
            "postgresql://ann:{}@db:port/shop",
            "mysql://ann@corp:{}@db/shop",
            "postgresql//ann:{}@db/shop",
            "redis://:{}@db:port",
            "postgresql://db:port/shop?password={}",
            "host=db PASSWORD = '{}' dbname=shop",
        ]
    ),
    symbols=st.text("/?#:&=' \\[", max_size=3),
    length=st.sampled_from([1, 100]),
    block=st.sampled_from(["db: {{url: {}}}", "db: {}"]),
)
def test_an_invalid_url_does_not_show_its_password(tmp_path_factory, value, symbols, length, block):
    url = value.format(f"hunter{symbols}{'hunter' * length}")
    with pytest.raises(ScenarioError, match=r"world.services.db.*\*\*\*") as raised:
        scenario(tmp_path_factory.mktemp("shop"), {DATABASE: block.format(json.dumps(url))})
    assert "hunter" not in str(raised.value)
