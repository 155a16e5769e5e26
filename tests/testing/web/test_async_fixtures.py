"""On which event loop the async fixtures of an explored web test run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.users_project import command

OPTIONS = {
    "strict": "-p pytest_asyncio.plugin -o asyncio_default_fixture_loop_scope=function",
    "auto": "-p pytest_asyncio.plugin -o asyncio_default_fixture_loop_scope=function --asyncio-mode auto",
    "anyio": "-p anyio.pytest_plugin",
}


@pytest.mark.parametrize("plugin", OPTIONS)
def test_fixtures_that_request_sim_run_on_its_loop(
    plugin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PLUGIN", plugin)
    (tmp_path / "test_fixtures.py").write_text(Path(__file__).with_name("async_fixtures.py").read_text())
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings =\n error\n ignore::palm.testing.WeakTestWarning")
    ended = command(tmp_path, f"pytest {OPTIONS[plugin]}")
    assert "8 passed, 1 error" in ended.stdout, ended.stdout + ended.stderr
    assert "test_an_error_is_reported - KeyError" in ended.stdout


CLEANING_TESTS = """
import asyncio
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from palm.testing import explore

def app(environ, start_response):
    start_response("200 OK", [])
    return []

async def execute(engine, statement):
    async with engine.begin() as connection:
        await connection.execute(text(statement))

@pytest.fixture
async def engine(tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    await execute(engine, "CREATE TABLE items (name text)")
    yield engine
    await engine.dispose()

@pytest.fixture
async def used_tables(sim, engine, table, when):
    tables = [table] if when == "always" else []
    yield tables
    for name in tables:
        await execute(engine, f"DELETE FROM {name}")

@pytest.fixture
def web(sim):
    return sim.serve_web(app)

@pytest.fixture
async def watchdog(sim):
    timer = asyncio.create_task(asyncio.sleep(600))
    yield
    assert timer.cancel(), "the test took too long"

@explore(budget_s=0.01, faults=["delay"])
async def test_slow(sim, watchdog):
    await asyncio.sleep(601)
    await sim.serve_web(app).async_client().get("/")

@pytest.mark.parametrize("when", ["always", "if used"])
@pytest.mark.parametrize("table", ["items", "missing"])
@explore(budget_s=0.01, faults=["delay"])
async def test_request(web, used_tables, table):
    await web.async_client().get("/")
    used_tables.append(table)
"""


def test_a_fixture_cleans_up_through_the_engine_of_another_and_its_own_errors_still_fail(tmp_path):
    (tmp_path / "test_cleaning.py").write_text(CLEANING_TESTS)
    ended = command(tmp_path, f"pytest {OPTIONS['auto']} --tb=line")
    assert "3 failed, 2 passed" in ended.stdout, ended.stdout + ended.stderr
    assert "the test took too long" in ended.stdout, ended.stdout
    assert "no such table: missing" in ended.stdout and "ERROR" not in ended.stdout, ended.stdout
