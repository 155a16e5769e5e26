"""`explore` finds the three bugs in shop.py. Each test has only set-up, load and a business assertion.

To read the explanations, run `pytest examples/testing/test_shop.py --runxfail`. The budget is cut from ten seconds to
one, which is enough for these bugs.
"""

import os
import sys
from pathlib import Path

import flask
import pytest

from palm.testing import explore

sys.path.insert(0, str(Path(__file__).parent))  # not needed in your own project
import shop

ORDERS = ["order-1", "order-2", "order-3", "order-4"]


def buggy_and_fixed(buggy, fixed):
    return pytest.mark.parametrize("server", [pytest.param(buggy, marks=pytest.mark.xfail(strict=True)), fixed])


@pytest.fixture
def charges(sim):
    """A fake bank that honours idempotency keys. `explore` creates it again for every run."""
    bank, by_key = flask.Flask("bank"), {}

    @bank.post("/charges")
    def charge():
        by_key.setdefault(flask.request.headers["Idempotency-Key"], flask.request.json["order"])
        return {}

    sim.http("http://bank", bank)
    os.environ["BANK_URL"] = "http://bank"
    yield by_key
    del os.environ["BANK_URL"]


@buggy_and_fixed(shop.Payments, shop.FixedPayments)
@explore(budget_s=1)
def test_every_order_is_charged_once(sim, server, charges):
    sim.serve(server, name="payments", instances=2)
    list(sim.client().map(ORDERS, "payments.charge"))
    assert sorted(charges.values()) == ORDERS


@buggy_and_fixed(shop.Orders, shop.FixedOrders)
@explore(budget_s=1)
def test_every_order_is_published(sim, server):
    bus = sim.redis("redis://bus:6379", decode_responses=True)
    os.environ.update(REDIS_URL="redis://bus:6379", ORDERS_DB=f"{sim.folder}/orders.db")
    sim.serve(server, name="orders", instances=2)
    list(sim.client().map(ORDERS, "orders.place"))
    assert set(bus.lrange("placed", 0, -1)) == set(ORDERS)


@buggy_and_fixed(shop.Reports, shop.FixedReports)
@explore(budget_s=1)
def test_every_report_is_built(sim, server):
    sim.redis("redis://locks:6379")
    os.environ["REDIS_URL"] = "redis://locks:6379"
    sim.serve(server, name="reports", instances=2)
    assert sorted(sim.client().map(["march", "april"], "reports.build", returns=str)) == ["april", "march"]
