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

@pytest.fixture
async def replies(sim):
    replies = []
    yield replies
    assert replies

@explore(budget_s=0.01, faults=["delay"])
async def test_slow_beside_an_assertion_that_fails_before_the_runs(web, watchdog, replies):
    await asyncio.sleep(601)
    replies.append(await web.async_client().get("/"))

@pytest.fixture
async def drained(sim):
    yield
    await asyncio.gather(*[task for task in asyncio.all_tasks() if task.get_name() == "background"])

@explore(budget_s=0.01, faults=["delay"])
async def test_stuck_task(web, drained):
    asyncio.create_task(asyncio.sleep(10_000), name="background")

@pytest.fixture
async def real_loop():
    return asyncio.get_running_loop()

@pytest.fixture
async def jobs(sim, real_loop):
    async def finish(job):
        done = real_loop.create_future()
        real_loop.call_soon(done.set_result, job)
        await done

    jobs = []
    yield jobs
    async with asyncio.TaskGroup() as group:
        for job in jobs:
            group.create_task(finish(job))

@explore(budget_s=0.01, faults=["delay"])
async def test_cleanup_in_a_task_group(web, jobs):
    jobs.append(await web.async_client().get("/"))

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
    assert "5 failed, 3 passed" in ended.stdout, ended.stdout + ended.stderr
    assert "a teardown failed on the simulator's event loop" in ended.stdout, ended.stdout
    assert "the test took too long" in ended.stdout, ended.stdout
    assert "no such table: missing" in ended.stdout and "ERROR" not in ended.stdout, ended.stdout
