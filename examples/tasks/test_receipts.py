"""Tests of the shop's tasks: the worker in the simulator, and the web application with a real journal."""

from pathlib import Path

import pytest
from fastapi.testclient import TestClient

import palm
from examples.tasks.app import app
from examples.tasks.receipts import Order, Receipts
from palm.testing import simulate


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RECEIPTS", str(tmp_path / "receipts"))
    monkeypatch.setenv("PALM_JOURNAL", f"sqlite:///{tmp_path}/shop.db")


def test_every_order_gets_its_receipt_although_the_worker_is_killed(tmp_path: Path) -> None:
    with simulate(Receipts, name="receipts", seed=1) as sim:
        tasks = sim.client().enqueue_many(Receipts.render, [Order(number, "rope", 1250) for number in range(10)])
        sim.at(0.5, lambda: sim.restart("receipts[0]"))
        assert [task.result() for task in tasks] == [f"Order {number}: rope, 12.50 EUR" for number in range(10)]
    assert len(list((tmp_path / "receipts").iterdir())) == 10


def test_order_is_accepted_once_and_outlives_the_web_process() -> None:
    with TestClient(app) as web:
        for _ in range(2):
            accepted = web.post("/orders", json={"number": 7, "item": "rope", "cents": 1250})
            assert accepted.status_code == 202
    with TestClient(app) as web:
        assert web.get(accepted.headers["Location"]).json() == {"state": "waiting"}
        assert web.get("/orders/8/receipt").status_code == 404
    client = palm.Client()
    assert [task.id for task in client.tasks()] == ["receipt-7"]
    assert [schedule.name for schedule in client.schedules()] == ["receipts.clean"]
    client.close()
