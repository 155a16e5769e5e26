"""An earlier test, or pytest's own set-up of the fixtures, leaves objects in globals that no process can copy."""

from __future__ import annotations

import shutil
import threading
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine

from palm.errors import HarnessError
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.processes import forking
from palm.testing import explore

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")

extension = SimpleNamespace(engines=[], lock=threading.Lock())
"""Like Flask-SQLAlchemy's object, which remembers the engine of every application."""


def create_app(folder):
    engine = create_engine(f"sqlite:///{folder}/blog.db")
    extension.engines.append(engine)
    with engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE posts (id INTEGER PRIMARY KEY)")

    def app(environ, start_response):
        with engine.begin() as db:
            id = db.exec_driver_sql("INSERT INTO posts DEFAULT VALUES").lastrowid
        start_response("200 OK", [])
        return [b"%d" % id]

    return app


@explore(budget_s=0.01, faults=["delay"])
def two_posts(sim):
    client = sim.serve_web(create_app(sim.folder), instances=2).client()
    assert [client.post("/").text for _ in range(2)] == ["1", "2"]


def test_an_engine_on_a_folder_that_is_gone_does_no_harm(tmp_path):
    create_app(tmp_path)
    shutil.rmtree(tmp_path)
    two_posts()


def test_a_process_that_cannot_be_started_leaves_later_tests_alone(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(HarnessError, match="ZeroDivisionError"):
        patch.setattr(forking.Copies, "_copy", lambda self, value: 1 / 0)
        two_posts()
    assert current_environment() is None
    two_posts()
