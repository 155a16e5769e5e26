"""Runs under pytest-django, with a real test database, started by test_django.py."""

import pytest
from bank.models import Account
from bank.servers import FixedPayments
from bank.tests import migrate

from palm.testing import explore


@pytest.fixture
def database(sim):
    sim.postgres(setup=migrate)


def pay(sim):
    sim.serve(FixedPayments, name="payments")
    assert sim.client().call("payments.pay", "rent", returns=bool)
    assert Account.objects.get().balance == 40


@pytest.mark.django_db
@explore(budget_s=0.2)
def test_mark(sim):
    Account.objects.create(balance=1)
    assert Account.objects.count() == 1  # each run is rolled back
    sim.postgres(setup=migrate)
    pay(sim)


@explore(budget_s=0.2)
def test_db_fixture_after_postgres(sim, database, db):
    pay(sim)


@pytest.mark.django_db
def test_the_test_database_is_unchanged():
    assert not Account.objects.exists()
