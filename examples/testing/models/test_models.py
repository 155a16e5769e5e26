"""Seven servers, each judged by a plain model. Each test fails for the server with the bug, and passes for its fix.

The bank needs PostgreSQL's programs. To read the failures, run `pytest examples/testing/models --runxfail`.
"""

import json
import os
import sys
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st

from palm.testing import ModelMachine, result_of

sys.path.insert(0, str(Path(__file__).parent))  # not needed in your own project
from append_log import FixedLog, Log
from lease import LEASE_S, FixedLeases, Leases
from order_service import PROVIDER, FixedOrders, OrderClosed, Orders
from redis_queue import FixedQueue, Queue
from seat_hold import HOLD_S, SWEEP_EVERY_S, FixedSeat, Seat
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


class Lease:
    owner, until = None, 0

    def holder(self, now):
        if now >= self.until:
            self.owner = None  # `now` can go back, but a lease that has expired must not return
        return self.owner

    def acquire(self, owner, now):
        is_free = self.holder(now) is None
        if is_free:
            self.owner, self.until = owner, now + LEASE_S
        return is_free

    def release(self, owner, now):
        if self.holder(now) == owner:
            self.owner = None


AN_OWNER = st.sampled_from(["ann", "bob"])


class LeasesUnderFaults(ModelMachine):
    server, model = Leases, Lease
    calls = {"acquire": AN_OWNER, "release": AN_OWNER, "holder": NO_ARGUMENTS}
    faults = ("kill", "pause", "delay", "cut", "cut-service")
    palm_durations = [LEASE_S]
    palm_at_most_once = True  # a second run of `acquire` would find its own lease

    def palm_setup(self, sim):
        sim.redis("redis://cache")


class OneSeat:
    buyer, until, is_sold = None, 0, False

    def hold(self, buyer, now):
        self._expire(now)
        is_free = self.buyer is None
        if is_free:
            self.buyer, self.until = buyer, now + HOLD_S
        return is_free

    def buy(self, buyer, now):
        self._expire(now)
        if self.buyer == buyer:
            self.is_sold = True
        return self.buyer == buyer

    def _expire(self, now):
        if now >= self.until and not self.is_sold:
            self.buyer = None


A_BUYER = st.fixed_dictionaries({"buyer": st.sampled_from(["ann", "bob"])})


class SeatUnderFaults(ModelMachine):
    server, model = Seat, OneSeat
    calls = {"hold": A_BUYER, "buy": A_BUYER}
    palm_durations = [HOLD_S]
    palm_tolerance_s = SWEEP_EVERY_S + 60  # a fault can hold up a sweep
    palm_at_most_once = True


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


class OrderStates:
    def __init__(self):
        self.states = {}

    def create(self, amount, result):
        assert result not in self.states
        self.states[result] = "open"

    def pay(self, order):
        self._close(order, "paid")

    def cancel(self, order):
        self._close(order, "cancelled")

    def state(self, order):
        return self.states[order]

    def _close(self, order, state):
        if self.states[order] != "open":
            raise OrderClosed
        self.states[order] = state


class Provider:
    """A fake of the payment provider, as a WSGI application."""

    def __init__(self):
        self.charges = {}

    def __call__(self, environ, start_response):
        key = environ.get("HTTP_IDEMPOTENCY_KEY", len(self.charges))
        self.charges.setdefault(key, json.load(environ["wsgi.input"]))
        start_response("200 OK", [])
        return [b"receipt"]


AN_ORDER = st.fixed_dictionaries({"order": result_of("create")})


class OrdersUnderFaults(ModelMachine):
    server, model = Orders, OrderStates
    calls = {"create": st.just({"amount": 25}), "pay": AN_ORDER, "cancel": AN_ORDER, "state": AN_ORDER}

    def palm_setup(self, sim):
        self.provider = Provider()
        sim.http(PROVIDER, self.provider)

    def judge(self, sent, results):
        """No answer shows a charge, so the model cannot check them. A payment without an answer may have made one."""
        charged = [charge["order"] for charge in self.provider.charges.values()]
        payments = [call for call in self.palm_history if call.function == "pay"]
        paid = {call.payload["order"] for call in payments if call.has_result}
        unknown = {call.payload["order"] for call in payments if not call.has_answer}
        assert len(charged) == len(set(charged)), "an order was charged twice"
        assert paid <= set(charged) <= paid | unknown


class Lists:
    def __init__(self):
        self.waiting, self.taken = [], {"ann": [], "bob": []}

    def push(self, job):
        self.waiting.append(job)

    def take(self, worker):
        if not self.waiting:
            return None
        self.taken[worker].append(self.waiting.pop(0))
        return self.taken[worker][-1]

    def taken_by(self, worker):
        return self.taken[worker]


A_WORKER = st.sampled_from(["ann", "bob"])


class QueueUnderFaults(ModelMachine):
    server, model = Queue, Lists
    calls = {"push": st.sampled_from("xy"), "take": A_WORKER, "taken_by": A_WORKER}
    palm_at_most_once = True  # the class's real callers do not repeat a call after a crash

    def palm_setup(self, sim):
        sim.redis("redis://cache")


# In your own project, `TestLog = LogUnderFaults.TestCase` takes the place of the rest of this file.

FIXES = {
    LogUnderFaults: FixedLog,
    IdsUnderFaults: FixedIds,
    LeasesUnderFaults: FixedLeases,
    SeatUnderFaults: FixedSeat,
    BankUnderFaults: FixedBank,
    OrdersUnderFaults: FixedOrders,
    QueueUnderFaults: FixedQueue,
}


def run(machine, examples):
    """Run the machine on the same examples each time, and without shrinking."""
    test = machine.TestCase()
    test.settings = settings(test.settings, max_examples=examples, phases=[Phase.generate], derandomize=True)
    test.runTest()


@pytest.mark.xfail(strict=True, raises=AssertionError)
@pytest.mark.parametrize("machine", FIXES)
def test_server_with_the_bug(machine):
    run(machine, examples=100)


@pytest.mark.parametrize("machine", FIXES)
def test_fixed_server(machine):
    run(type(f"Fixed{machine.__name__}", (machine,), {"server": FIXES[machine]}), examples=20)
