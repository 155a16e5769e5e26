"""A suite of web tests needs no more memory at its end than at its start."""

from __future__ import annotations

from tests.support.users_project import command

TESTS = """
import asyncio, gc, sys, weakref
import httpx, pytest
from fastapi import FastAPI
from palm.testing import Simulation, explore
from palm.testing.isolation.module_state import ModuleState

app = FastAPI()
sys.library_state = weakref.WeakKeyDictionary()

@app.get("/")
async def slow():
    for key in (asyncio.current_task(), asyncio.get_running_loop()):
        sys.library_state[key] = [key]  # as anyio 4.12 does
    await asyncio.sleep(10)

@pytest.fixture
def client(sim):
    return sim.serve_web(app).client()

@explore(budget_s=0.01, faults=["delay"])
def test_killed_in_a_request(sim, client):
    sim.at(sim.now + 5, lambda: sim.crash("web[0]"))
    with pytest.raises(httpx.ReadError):
        client.get("/")

def test_nothing_is_left():
    gc.collect()
    assert [type(value) for value in gc.get_objects() if type(value) in (Simulation, ModuleState)] == []
"""


def test_an_explored_test_leaves_no_simulation_behind(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "2 passed" in ended.stdout, ended.stdout + ended.stderr


def test_a_request_does_no_work_for_the_processes_that_have_ended(sim):
    def app(environ, start_response):
        start_response("200 OK", [])
        return [b""]

    client = sim.serve_web(app).client()
    for _ in range(3):
        sim.restart("web[0]")
        sim.run(5)
        client.get("/")
    assert [process.alive for _, process in sim._web_state._inherited] == [True]
