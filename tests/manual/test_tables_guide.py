"""The recipes of docs/tables.md work, and the errors of programs that need one point to that page."""

from __future__ import annotations

import ast
import logging
import re
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import palm
from palm.errors import BadRequest
from palm.process.palm_command import environment
from palm.testing import Simulation
from tests.connectors.table_servers import Tables
from tests.manual.test_docs import ROOT, blocks, expected_values, run_examples
from tests.support import forked
from tests.support.cluster import cluster

IMPORTS = "import palm\nfrom palm import Files, MapReduceServer, Query, RegisteredServer, Table"


def recipes_with(database_url: str) -> str:
    return "".join(blocks(ROOT / "docs/tables.md", "python", "py")).replace("postgresql://db/shop", database_url)


def test_the_recipes_give_their_results_and_log_no_warning(tmp_path: Path, caplog: Any) -> None:
    run_examples("tables", [recipes_with(f"sqlite:///{tmp_path}/shop.db")])
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.long
@pytest.mark.representative
def test_the_recipes_work_on_real_processes_and_postgresql(tmp_path: Path, postgres_url: str) -> None:
    text = recipes_with(postgres_url).replace("mkdtemp()", f"mkdtemp(dir={str(tmp_path)!r})")
    values = expected_values(text)
    server, client = [IMPORTS], [IMPORTS, "client = palm.Client()"]
    for statement in ast.parse(text).body:
        code = ast.unparse(statement)
        if isinstance(statement, ast.Import | ast.ImportFrom | ast.ClassDef):
            server.append(code)
        if statement.end_lineno in values:
            code = f"assert (found := {code}) == {values[statement.end_lineno]!r}, found"
        client.append(code)
    (tmp_path / "server.py").write_text("\n".join(server))
    (tmp_path / "client.py").write_text("\n".join(client))
    with cluster() as made:
        for name in re.findall(r"class (\w+)\(\w+Server\)", text):
            made.serve("--allow-files", str(tmp_path), script=f"{tmp_path}/server.py:{name}")
        variables = {**environment(), "PALM_ETCD": made.endpoint, "PALM_JOURNAL": f"sqlite:///{tmp_path}/journal.db"}
        done = forked.run([sys.executable, str(tmp_path / "client.py")], env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("decorate", [palm.function, palm.rpc])
@pytest.mark.parametrize("name", ["DataFrame", "LazyFrame"])
def test_a_polars_hint_points_to_the_guide(sim: Simulation, name: str, decorate: Any) -> None:
    import polars

    frame = getattr(polars, name)
    for hints in {"table": frame}, {"return": frame}, {"return": Iterator[frame]}:

        def same(self, table):
            return table

        same.__annotations__ = hints
        with pytest.raises(BadRequest, match="docs/tables.md"):
            sim.serve(type("Frames", (palm.RegisteredServer,), {"same": decorate(same)}), name="frames")


@pytest.mark.parametrize("function", ["same", "frame"])
def test_a_query_for_a_table_function_points_to_the_guide(sim: Simulation, tmp_path: Path, function: str) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.execute("CREATE TABLE sales AS SELECT 1 AS id")
    sim.serve(Tables, name="tables")
    sales = palm.Query("SELECT id FROM sales", url=f"sqlite:///{tmp_path}/shop.db")
    [failure] = sim.client().run("job", sales, f"tables.{function}", max_failures=None).failures()
    assert "docs/tables.md" in str(failure.error)
