"""`explore` finds a race between two Django transactions on a real PostgreSQL server.

Run `pytest examples/testing/django_bank`, which needs pytest-django and PostgreSQL's programs, and add `--runxfail` to
read the explanation. The budget is cut from ten seconds to one.
"""

import pytest
from django.core.management import call_command

from palm.testing import explore

from .models import Account, Payment
from .servers import FixedPayments, Payments


def migrate(url):
    call_command("migrate", run_syncdb=True, verbosity=0)
    Account.objects.create(balance=100)


@pytest.mark.parametrize(
    "server", [pytest.param(Payments, marks=pytest.mark.xfail(strict=True, raises=AssertionError)), FixedPayments]
)
@explore(budget_s=1)
def test_two_payments_cannot_overdraw(sim, server):
    sim.postgres(setup=migrate)
    sim.serve(server, name="payments", instances=2)
    paid = list(sim.client().map(["rent", "car"], "payments.pay", returns=bool))
    assert sorted(paid) == [False, True]
    assert (Payment.objects.count(), Account.objects.get().balance) == (1, 40)
