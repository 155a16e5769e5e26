"""Two property-based tests with one exact rule. Each fails for `Shop` in loyalty.py, and passes for `FixedShop`.

They need PostgreSQL's programs. To read the failures, run `pytest examples/testing/test_loyalty.py --runxfail`.
"""

import os
import sys
from pathlib import Path

import pytest
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from palm.testing import PalmMachine, explore

sys.path.insert(0, str(Path(__file__).parent))  # not needed in your own project
from loyalty import FixedShop, Shop, migrate, points

pytestmark = pytest.mark.long  # PALM's quick test runs leave these out

SERVERS = [FixedShop, pytest.param(Shop, marks=pytest.mark.xfail(strict=True, raises=AssertionError))]


@pytest.mark.parametrize("server", SERVERS)
@explore
@given(amounts=st.lists(st.integers(1, 200), min_size=1, max_size=3))
def test_one_point_for_each_large_order(sim, server, amounts):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
    sim.serve(server, name="shop", instances=2)
    list(sim.client().map(amounts, "shop.order"))
    assert points() == sum(amount >= 100 for amount in amounts)


class ShopUnderFaults(PalmMachine):
    route = "shop.order"
    payload = st.sampled_from([100, 99])

    def palm_setup(self, sim):
        os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)

    def judge(self, sent, results):
        # PALM gives up on a message after three crashes, and then nobody knows whether it had an effect.
        assume(not any(batch.job.ledger.dead_lettered for batch in sent))
        amounts = [amount for batch in sent for amount in batch.payloads]
        assert points() == sum(amount >= 100 for amount in amounts)


@pytest.mark.parametrize("server", SERVERS)
def test_points_are_exact_after_any_sequence_of_faults(server):
    machine = type("Machine", (ShopUnderFaults,), {"server": server})
    # Shrinking would take minutes. Leave these settings out in your own test.
    options = settings(machine.TestCase.settings, phases=[Phase.generate], report_multiple_bugs=False)
    count = 1000 if server is Shop else 50  # the search ends at the first failure, which may take over 100 examples
    run_state_machine_as_test(machine, settings=settings(options, max_examples=count))
