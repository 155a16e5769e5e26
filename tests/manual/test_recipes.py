"""The recipes of the manual give the right contents on real processes, and those for Beam and Spark at a real size.

`tests/manual/test_docs.py` checks the contents for each page's own small input, in the simulator.
"""

import ast
import logging
import random
import re
import sqlite3
import sys
from contextlib import asynccontextmanager, closing
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace

import duckdb
import pytest

import palm
from palm.runtime.user_code.queues.map_finishing import MAX_KEY_ROWS
from palm.testing import Simulation
from tests.manual.test_docs import ROOT, anchors, blocks, expected_values, run_examples
from tests.support.cluster import cluster
from tests.support.letters import Letters

RECIPES = ROOT / "docs/recipes.md"
BEAM = ROOT / "docs/from-beam-spark.md"


def recipe(containing):
    [text] = [text for text in blocks(RECIPES, "python", "py") if containing in text]
    return text


def test_a_file_is_processed_line_by_line(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("lines.txt").write_text("".join(f"line {number}\n" for number in range(100)))
    with Simulation(seed=1) as sim:
        sim.serve(Letters, name="text", instances=2)
        exec(recipe("lines.txt").replace("text.upper", "text.shout"), {"client": sim.client()})
    assert Path("results.txt").read_text() == Path("lines.txt").read_text().upper()


def test_each_image_gets_its_own_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    for name in "ab":
        Path(f"photos/{name}.jpg").write_bytes(b"\xff\n%b and more" % name.encode())
    definition, job = recipe("Thumbs").replace(": ...", ": return image[:3]").split("\n\n\n")
    space = {"__name__": "thumbs", "RegisteredServer": palm.RegisteredServer, "Files": palm.Files}
    exec(definition, space)
    with Simulation(seed=1) as sim:
        sim.serve(space["Thumbs"])
        exec(job, space | {"client": sim.client()})
    assert {path.name: path.read_bytes() for path in Path("small").iterdir()} == {
        "a.jpg": b"\xff\na",
        "b.jpg": b"\xff\nb",
    }


def test_a_payment_reaches_its_database(tmp_path):
    text = recipe("Payments").replace('":memory:"', repr(str(tmp_path / "payments.db")))
    run_examples("how-to", [text])
    with closing(sqlite3.connect(tmp_path / "payments.db")) as database:
        assert database.execute("SELECT cents FROM payments").fetchall() == [(500,)]


SHOP = """
import palm

class Shop(palm.RegisteredServer):
    @palm.rpc
    def price(self, count: int) -> int:
        return 7 * count
"""


def test_a_web_service_answers_with_the_result(tmp_path, monkeypatch):
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    (tmp_path / "shop.py").write_text(SHOP)
    space = {"asynccontextmanager": asynccontextmanager, "AsyncClient": palm.AsyncClient, "FastAPI": FastAPI}
    exec(recipe("FastAPI").replace("timeout=2", "timeout=60"), space)
    with cluster() as made:
        made.serve(script=str(tmp_path / "shop.py"))
        monkeypatch.setenv("PALM_ETCD", made.endpoint)
        with TestClient(space["app"]) as web:
            assert web.post("/price", json={"count": 2}).json() == 14


# -- Beam and Spark ---------------------------------------------------------------------------------------------------

JOINED = "SELECT city, cents FROM sales JOIN shops USING (shop)"
HOT_SHOPS = f"SELECT shop FROM sales JOIN shops USING (shop) GROUP BY shop HAVING count(*) > {MAX_KEY_ROWS}"
# Of equal sales, the recipe keeps the first.
TOP = "SELECT * FROM sales QUALIFY row_number() OVER (PARTITION BY shop ORDER BY cents DESC, rowid) = 1"
QUERIES = {
    "fees-*.csv": "SELECT shop, sales.at, cents + 2 FROM sales",
    "top.csv": TOP,
    "joined.csv": f"{JOINED} WHERE shop NOT IN ({HOT_SHOPS})",
    "lookup.csv": JOINED,
    "out/*/*.parquet": "SELECT sales.at, cents, shop FROM sales",
    "hours.csv": "SELECT shop, date_trunc('hour', sales.at), sum(cents) FROM sales GROUP BY ALL",
}
"""For each output of the page, the query that gives its rows."""


def run_beam_recipes(folder, patch):
    """Run the page on the `sales.csv` and `shops.csv` in a folder. Return the errors that its jobs raise.

    A job that fails runs again as its error suggests, accepting one failure.
    """
    text = "".join(blocks(BEAM, "python")).replace("tempfile.mkdtemp()", repr(str(folder)))
    checks = expected_values(text)
    definitions, steps = ["import palm\nfrom palm import *"], []
    for statement in ast.parse(text).body:
        code = ast.unparse(statement)
        if "client.run" in code:
            steps.append(code)
        elif statement.end_lineno not in checks and "write_text" not in code:
            definitions.append(code)
    (folder / "recipes.py").write_text("\n".join(definitions))
    module = ModuleType("recipes")
    patch.setitem(sys.modules, "recipes", module)
    exec("\n".join(definitions), vars(module))

    errors = []
    with cluster() as made, palm.Client(etcd=made.endpoint, journal=f"sqlite:///{folder}/journal.db") as client:
        for name in re.findall(r"class (\w+)\(\w+Server\)", text):
            made.serve("--workers", "2", script=f"{folder}/recipes.py:{name}")
        for step in steps:
            outputs = set(folder.glob("*.csv"))
            try:
                exec(step, vars(module) | {"client": client})
            except palm.TooManyFailures as error:
                errors.append(str(error))
                assert set(folder.glob("*.csv")) == outputs, "a failed job has published its output"
                lenient = SimpleNamespace(run=partial(client.run, max_failures=1))
                exec(step, vars(module) | {"client": lenient})
    return errors


def differences_from_duckdb(folder):
    """Return the number of missing and surplus rows of each output, beside the number that it should have."""
    database = duckdb.connect()
    for table in "sales", "shops":
        database.execute(f"CREATE TABLE {table} AS FROM '{folder}/{table}.csv'")

    def count(query):
        return database.execute(f"SELECT count(*) FROM ({query})").fetchone()[0]

    found = {}
    # The order of a partition's rows is open, so the second step may keep any of the largest sales.
    second_step = {"(SELECT shop, cents FROM 'FOLDER/top-a.csv')": f"SELECT shop, cents FROM ({TOP}) WHERE shop = 'a'"}
    for output, query in ({f"'FOLDER/{name}'": query for name, query in QUERIES.items()} | second_step).items():
        written = f"FROM {output}".replace("FOLDER", str(folder))
        wrong = count(f"({query}) EXCEPT ALL ({written})") + count(f"({written}) EXCEPT ALL ({query})")
        found[output] = wrong, count(query)
    return found


def write_skewed_sales(folder, count):
    """A quarter of the sales are those of the shop "a", and the others' shares fall with their rank."""
    generator = random.Random(1)
    shops = ["a", *(f"shop {rank}" for rank in range(2, 41))]
    with open(folder / "sales.csv", "w") as file:
        file.write("shop,at,cents\n")
        for shop in generator.choices(shops, [1 / rank for rank in range(1, 41)], k=count):
            at = datetime(2026, 1, 1) + timedelta(seconds=generator.randrange(60 * 86_400))
            file.write(f"{shop},{at.isoformat()},{generator.randrange(-500, 5_000)}\n")
    cities = [f'{shop},"Town {number % 7}, East"\n' for number, shop in enumerate([*shops[:-3], "no sales"])]
    (folder / "shops.csv").write_text("shop,city\n" + "".join(cities))


@pytest.mark.long
@pytest.mark.timeout(1500)
def test_beam_recipes_agree_with_duckdb_on_many_rows_with_skewed_keys(tmp_path, monkeypatch, caplog):
    write_skewed_sales(tmp_path, 320_000)

    [error] = run_beam_recipes(tmp_path, monkeypatch)

    # Only the join by key fails, only for the largest shop, and its error names the other join.
    [section] = re.findall(r'"([^"]+)" in docs/from-beam-spark.md', error)
    assert "TooManyResults" in error and section.lower().replace(" ", "-") in anchors(BEAM)
    found = differences_from_duckdb(tmp_path)
    assert {output: counts for output, counts in found.items() if counts[0] or not counts[1]} == {}
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    [warning] = [text for text in warnings if "direct=True" not in text]  # that hint depends on the machine's speed
    assert warning.startswith("job 'join'") and "as in a join" in warning
