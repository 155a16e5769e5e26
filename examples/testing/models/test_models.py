"""Four servers, each judged by a plain model. Each test fails for the server with the bug, and passes for its fix.

The bank needs PostgreSQL's programs. To read the failures, run `pytest examples/testing/models --runxfail`.
"""

import os
import sys
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from palm.testing import ModelMachine

sys.path.insert(0, str(Path(__file__).parent))  # not needed in your own project
from append_log import FixedLog, Log
from leased_shelf import FixedShelf, Shelf
from transfers import Bank, FixedBank, Overdrawn, migrate
from unique_ids import FixedIds, Ids

NO_ARGUMENTS = st.just({})


class UniqueIds:
    """Any id will do, so the model judges the result instead of predicting it."""

    def __init__(self):
        self.seen = set()

    def generate(self, result):
        assert result not in self.seen
        self.seen.add(result)


class IdsUnderFaults(ModelMachine):
    server, model = Ids, UniqueIds
    calls = {"generate": NO_ARGUMENTS}


class ListOfEntries:
    def __init__(self):
        self.entries = []

    def append(self, value):
        self.entries.append(value)
        return len(self.entries) - 1

    def read(self):
        return self.entries


class LogUnderFaults(ModelMachine):
    server, model = Log, ListOfEntries
    calls = {"append": st.fixed_dictionaries({"value": st.integers(0, 9)}), "read": NO_ARGUMENTS}


class ListOfItems:
    def __init__(self):
        self.added = []

    def add(self, item):
        self.added.append(item)

    def items(self):
        return self.added


class ShelfUnderFaults(ModelMachine):
    server, model = Shelf, ListOfItems
    calls = {"add": st.fixed_dictionaries({"item": st.integers(0, 9)}), "items": NO_ARGUMENTS}
    faults = ("kill", "pause", "delay", "cut", "cut-service")

    def palm_setup(self, sim):
        sim.redis("redis://cache")


class Accounts:
    def __init__(self):
        self.money = {"ann": 10, "bob": 10}

    def transfer(self, source, target, amount):
        if self.money[source] < amount:
            raise Overdrawn
        self.money[source] -= amount
        self.money[target] += amount

    def balances(self):
        return self.money


@st.composite
def transfers(draw):
    source, target = draw(st.permutations(["ann", "bob"]))
    return {"source": source, "target": target, "amount": draw(st.sampled_from([10, 6, 1]))}


class BankUnderFaults(ModelMachine):
    server, model = Bank, Accounts
    calls = {"transfer": transfers(), "balances": NO_ARGUMENTS}

    def palm_setup(self, sim):
        os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)


# In your own project, `TestLog = LogUnderFaults.TestCase` takes the place of the rest of this file.

FIXES = {LogUnderFaults: FixedLog, IdsUnderFaults: FixedIds, ShelfUnderFaults: FixedShelf, BankUnderFaults: FixedBank}


def run(machine, examples):
    """Run the machine on the same examples each time, and without shrinking."""
    options = settings(machine.TestCase.settings, max_examples=examples, phases=[Phase.generate], derandomize=True)
    run_state_machine_as_test(machine, settings=options)


@pytest.mark.xfail(strict=True, raises=AssertionError)
@pytest.mark.parametrize("machine", FIXES)
def test_server_with_the_bug(machine):
    run(machine, examples=200)


@pytest.mark.parametrize("machine", FIXES)
def test_fixed_server(machine):
    run(type(f"Fixed{machine.__name__}", (machine,), {"server": FIXES[machine]}), examples=40)
