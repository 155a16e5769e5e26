"""Four ways to test the service in the simulator, all with the set-up of `inventory.testing`."""

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from inventory.errors import NameTaken, NotFound, NotLoggedIn, OutOfStock
from inventory.server import Inventory, Receipt
from inventory.testing import ANN, prepare, stock_adds_up

from palm.testing import PalmMachine, Simulation, explore

ORDERS = st.fixed_dictionaries({"item": st.sampled_from(["rope", "tar"]), "count": st.integers(1, 3)})


@pytest.fixture(autouse=True)
def restore_environment(monkeypatch):
    for name in ("DATABASE_URL", "PASSWORD_ITERATIONS"):
        monkeypatch.setenv(name, "")


def start(sim):
    prepare(sim)
    sim.serve(Inventory, instances=2)
    return sim.client()


@pytest.fixture
def client():
    with Simulation() as sim:
        yield start(sim)


def test_only_the_buyer_can_cancel_an_order(client):
    login = client.remote(Inventory.sign_up)("bob", "secret")
    bob = {"x-user-token": login.token}
    receipt = client.remote(Inventory.order, headers=bob)("tar", 2)
    with pytest.raises(NotFound):
        client.remote(Inventory.cancel, headers=ANN)(receipt.id)
    client.remote(Inventory.cancel, headers=bob)(receipt.id)
    assert client.remote(Inventory.stock)("tar") == 2


def test_rejected_calls_say_why(client):
    with pytest.raises(NotLoggedIn):
        client.remote(Inventory.orders)()
    with pytest.raises(NotLoggedIn):
        client.remote(Inventory.log_in)("ann", "wrong")
    with pytest.raises(NameTaken):
        client.remote(Inventory.sign_up)("ann", "secret")
    with pytest.raises(OutOfStock) as raised:
        client.remote(Inventory.order, headers=ANN)("tar", 3)
    assert raised.value.details == {"left": 2}


@settings(max_examples=10, deadline=None, phases=set(Phase) - {Phase.explain})
@given(orders=st.lists(ORDERS, min_size=1, max_size=4))
def test_each_accepted_order_is_listed(orders):
    with Simulation() as sim:
        client = start(sim)
        receipts = client.map(orders, "inventory.order", headers=ANN, returns=Receipt, errors="skip")
        accepted = {receipt.id for receipt in receipts}
        assert {receipt.id for receipt in client.remote(Inventory.orders, headers=ANN)()} == accepted
        stock_adds_up()


@explore(budget_s=25)  # the default ends before each line has had a fault
def test_each_order_is_taken_once(sim):
    client = start(sim)
    list(client.map([{"item": "rope"}] * 2, "inventory.order", headers=ANN))
    assert client.remote(Inventory.stock)("rope") == 998


class InventoryUnderFaults(PalmMachine):
    server, route = Inventory, "inventory.order"
    payload = ORDERS
    palm_headers = ANN

    def palm_setup(self, sim):
        prepare(sim)

    def judge(self, sent, results):
        stock_adds_up()


TestInventory = InventoryUnderFaults.TestCase
TestInventory.settings = settings(TestInventory.settings, max_examples=10)
