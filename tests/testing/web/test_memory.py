"""A suite of web tests needs no more memory at its end than at its start."""

from __future__ import annotations

from tests.support.users_project import command

TESTS = """
import gc, time
import pytest
from fastapi import Depends, FastAPI
from palm.testing import Simulation, explore
from palm.testing.explorer.module_state import ModuleState

app = FastAPI()

def session():
    yield

@app.get("/", dependencies=[Depends(session)])
def slow():
    time.sleep(0.1)

@pytest.fixture
def client(sim):
    return sim.serve_web(app).client()

@explore(budget_s=0.01, faults=["kill"])
def test_killed_in_a_thread_of_anyio(client):
    client.get("/")

def test_nothing_is_left():
    gc.collect()
    assert [type(value) for value in gc.get_objects() if type(value) in (Simulation, ModuleState)] == []
"""


def test_an_explored_test_leaves_no_simulation_behind(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "2 passed" in ended.stdout, ended.stdout + ended.stderr
