"""The queries of `examples/nexmark` that need timers or joins give DuckDB's answers, although processes are killed."""

import sys

import pytest

from palm.testing import Simulation
from tests.manual.test_examples import load


@pytest.mark.parametrize("query", [3, 4, 6, 9, 11])
def test_query_equals_duckdb_after_kills(query):
    check = load("nexmark/check.py")
    queries, tables = sys.modules["queries"], check.generate_tables(600)
    servers = [stage.partition(".")[0] for stage in check.ROUTES[query]]
    with Simulation() as sim:
        for name in servers:
            sim.serve(getattr(queries, name.title()), instances=2, service_s=0.05)
        client, began = sim.client(), sim.now
        sim.at(0.2, lambda: sim.crash(f"{servers[0]}[0]"))
        sim.at(0.3, lambda: sim.crash(client))
        results = check.in_palm(client, "job", query, tables)
        assert sim.now - began > 0.3, "the job has ended before the kills"
    assert results == check.in_duckdb(query, tables) and len(results) >= 5
