"""Loading a server file in a process of a real run."""

from __future__ import annotations

import sys
from multiprocessing import get_context
from pathlib import Path

import pytest

from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run as run_simulated
from palm.scenario.scenario import load
from palm.testbed.child import class_of
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes

STOCK = """
import sqlite3

import palm


class Stock(palm.RegisteredServer):
    def __init__(self):
        self.data = sqlite3.connect(":memory:")
        self.data.execute("CREATE TABLE item (name BLOB)")

    def add(self, message):
        self.data.execute("INSERT INTO item VALUES (?)", (message,))
        return message
"""
SCENARIO = """
palm: scenario/1
name: stock
about: A database that belongs to the thread that opened it.
clock: {limit: 40s, settle: 10s}
world:
  hosts: {edge: , one: }
  servers:
    stock: {run: "stock.py:Stock", hosts: [one]}
load:
  - {id: main, client: edge, route: [stock.add], messages: {count: 20, payload: words}}
expect:
  finally: [{check: exactly-once, job: main}]
"""


def test_object_from_init_is_usable_in_functions_in_both_worlds(tmp_path: Path) -> None:
    (tmp_path / "stock.py").write_text(STOCK)
    file = tmp_path / "stock.yaml"
    file.write_text(SCENARIO)
    with cheap_processes():
        real = run_real(load(file), str(file), 7, command=COMMAND)
    for result in (run_simulated(load(file), 7), real):
        assert result.verdict is Verdict.HOLDS and result.ledger.delivered == 20


@pytest.mark.sample("my-server.v2.py-two = 2")
@pytest.mark.parametrize(
    ("name", "two"), [("my-server.v2.py", "two = 2"), ("spawned_shop/server.py", "from .numbers import two")]
)
def test_spawned_processes_can_import_the_server_file(
    name: str, two: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """This works as if the file were run directly, whatever its name, and inside a package."""
    for main in ("__main__", "__mp_main__"):
        monkeypatch.setitem(sys.modules, main, sys.modules["__main__"])
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "spawned_shop").mkdir()
    (tmp_path / "spawned_shop" / "__init__.py").touch()
    (tmp_path / "spawned_shop" / "numbers.py").write_text("two = 2")
    path = tmp_path / name
    path.write_text(
        f"from palm import RegisteredServer, run_server\n{two}\ndef double(number): return two * number\n"
        "class Server(RegisteredServer):\n    work = double\nrun_server(Server, 'server')\n"
    )
    server = class_of(str(path), "Server")
    with get_context("spawn").Pool(1) as pool:
        assert pool.apply(vars(server)["work"], (3,)) == 6
