"""`palm jobs retry` says which stages it repeats, and the next run agrees."""

from __future__ import annotations

from argparse import Namespace

import pytest

import palm
from palm.cli import jobs as jobs_command
from palm.testing import simulate

BILLS: list[str] = []


class Shop(palm.RegisteredServer):
    def bill(self, order: str) -> str:
        BILLS.append(order)
        return order

    def mail(self, order: str) -> str:
        raise ConnectionError


class Keyed(palm.KeyedServer):
    def key(self, order: str) -> str:
        return order

    def count(self, state: None, order: str) -> tuple[None, str]:
        return None, order


class Totals(palm.MapReduceServer):
    def map(self, order: str) -> list[tuple[str, int]]:
        raise ConnectionError

    def add(self, left: int, right: int) -> int:
        return left + right


@pytest.mark.parametrize(
    ("route", "notice", "bills"),
    [
        (["shop.bill", "shop.mail"], "repeats any that have succeeded for it: shop.bill, shop.mail", 2),
        (["shop.bill", "totals.add"], "repeats any that have succeeded for it: shop.bill, totals.add", 2),
        (["shop.bill", "keyed.count", "shop.mail"], "resumes after the last keyed stage", 1),
        (["keyed.count", "shop.bill", "shop.mail"], "repeats the other stages since", 2),
        (["shop.bill", "shop.mail", "keyed.count"], "starts from the first stage", 2),
    ],
)
def test_retry_says_which_stages_it_repeats(route: list[str], notice: str, bills: int, capsys) -> None:
    BILLS.clear()
    with simulate(Shop, name="shop", seed=1) as sim:
        sim.serve(Keyed, name="keyed")
        sim.serve(Totals, name="totals")
        client = sim.client()
        with pytest.raises(palm.TooManyFailures):
            client.run("orders", ["7"], route)
        jobs_command._retry(client.named_jobs, Namespace(name="orders", late=False, json=False))
        with pytest.raises(palm.TooManyFailures):
            client.run("orders", ["7"], route)
    assert len(BILLS) == bills and notice in capsys.readouterr().err
