"""Four ways to test the ticket shop, which need PostgreSQL's programs. For the others, run in this folder:

palm simulate bad-day.yaml
palm simulate quiet-day.yaml --explore
palm check tickets.py --setup ticket_fixtures:prepare --only-required --call order '{"id": "ann", "seats": 2}'
"""

import os
import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from palm.testing import ModelMachine, PalmMachine, Simulation, explore

sys.path.insert(0, str(Path(__file__).parent))  # not needed in your own project
from ticket_fixtures import SEATS, books_balance, close_the_day, one_day, prepare, sell
from tickets import Order, Tickets, schedule


def test_a_day_and_a_night():
    with mock.patch.dict(os.environ), Simulation() as sim:
        prepare(sim)
        sim.serve(Tickets, instances=2)
        client = sim.client()
        schedule(client)
        sell(client)
        sim.run(86_400)
        books_balance()


@pytest.mark.long  # PALM's quick test runs leave this out
@explore
def test_a_fault_at_any_step(sim):
    prepare(sim)
    sim.serve(Tickets, instances=2)
    one_day(sim.client())
    books_balance()


class TicketsUnderFaults(PalmMachine):
    server, route = Tickets, "tickets.order"
    payload = st.builds(Order, st.sampled_from(["ann", "bob", "cy"]), st.integers(1, 2))

    def palm_setup(self, sim):
        prepare(sim)

    def judge(self, sent, results):
        close_the_day(self.client)
        books_balance()


@pytest.mark.long
def test_any_sequence_of_faults():
    # The default of 100 examples, and shrinking, would take minutes.
    few = settings(TicketsUnderFaults.TestCase.settings, max_examples=20, phases=[Phase.generate])
    run_state_machine_as_test(TicketsUnderFaults, settings=settings(few, report_multiple_bugs=False))


class Hall:
    def __init__(self):
        self.sold = {}

    def order(self, order):
        if sum(self.sold.values()) + order.seats <= SEATS:
            self.sold.setdefault(order.id, order.seats)
        return order.id in self.sold

    def pay_out(self):
        """A payout changes no answer, so only `judge` can check it."""


class TicketsAgainstModel(ModelMachine):
    server, model = Tickets, Hall
    calls = {"order": TicketsUnderFaults.payload, "pay_out": st.just({})}

    def palm_setup(self, sim):
        prepare(sim)

    def judge(self, sent, results):
        close_the_day(self.client)
        books_balance()


TestModel = pytest.mark.long(TicketsAgainstModel.TestCase)
TestModel.settings = settings(TestModel.settings, max_examples=20, phases=[Phase.generate])
