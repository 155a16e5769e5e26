"""`explore` finds the three bugs in shop.py. Each check has only set-up, load and a business assertion.

To read the explanations, run `pytest examples/testing/test_shop.py --runxfail`. `explore` stops at the first failure,
which takes about a second. The fixed servers would use the whole budget, so theirs is cut from ten seconds to one.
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


def fake_bank(sim):
    """Start a fake bank that honours idempotency keys, and return its charges by key."""
    bank, by_key = flask.Flask("bank"), {}

    @bank.post("/charges")
    def charge():
        by_key.setdefault(flask.request.headers["Idempotency-Key"], flask.request.json["order"])
        return {}

    sim.http("http://bank", bank)
    os.environ["BANK_URL"] = "http://bank"
    return by_key


def every_order_is_charged_once(sim, server):
    charges = fake_bank(sim)
    sim.serve(server, name="payments", instances=2)
    list(sim.client().map(ORDERS, "payments.charge"))
    assert sorted(charges.values()) == ORDERS


def every_order_is_published(sim, server):
    bus = sim.redis("redis://bus:6379", decode_responses=True)
    os.environ.update(REDIS_URL="redis://bus:6379", ORDERS_DB=f"{sim.folder}/orders.db")
    sim.serve(server, name="orders", instances=2)
    list(sim.client().map(ORDERS, "orders.place"))
    assert set(bus.lrange("placed", 0, -1)) == set(ORDERS)


def every_report_is_built(sim, server):
    sim.redis("redis://locks:6379")
    os.environ["REDIS_URL"] = "redis://locks:6379"
    sim.serve(server, name="reports", instances=2)
    assert sorted(sim.client().map(["march", "april"], "reports.build", returns=str)) == ["april", "march"]


@pytest.mark.xfail(strict=True)
@pytest.mark.parametrize(
    ("check", "server"),
    [
        (every_order_is_charged_once, shop.Payments),
        (every_order_is_published, shop.Orders),
        (every_report_is_built, shop.Reports),
    ],
)
@explore
def test_buggy_server(sim, check, server):
    check(sim, server)


@pytest.mark.parametrize(
    ("check", "server"),
    [
        (every_order_is_charged_once, shop.FixedPayments),
        (every_order_is_published, shop.FixedOrders),
        (every_report_is_built, shop.FixedReports),
    ],
)
@explore(budget_s=1)
def test_fixed_server(sim, check, server):
    check(sim, server)
