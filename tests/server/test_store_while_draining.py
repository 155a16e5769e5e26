"""A function that is running when its instance starts to drain can still use the store."""

import time

import pytest

import palm
from palm.testing import simulate

DEBITS: list[bool] = []
"""For each finished transfer, whether the store still held its debit."""


class Accounts(palm.RegisteredServer):
    def transfer(self, debits_first: bool) -> None:
        if debits_first:
            self.store.put("debit", b"1")
        time.sleep(3)
        self.store.put("credit", b"1")
        DEBITS.append(self.store.get("debit") is not None)


@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.parametrize("caller_leaves", [False, True])
@pytest.mark.parametrize("debits_first", [False, True])
def test_last_instance_keeps_its_store_for_running_functions(
    debits_first: bool, caller_leaves: bool, has_successor: bool
) -> None:
    DEBITS.clear()
    with simulate(Accounts, name="accounts", instances=1, seed=1) as sim:
        sim.let_servers_start()
        results = sim.client().map([debits_first], "accounts.transfer")
        sim.run(1)
        if caller_leaves:
            results.close()
        sim.drain("accounts[0]")
        sim.run(1)
        if has_successor:
            sim.scale("accounts", 2)
        sim.run(4)
        assert [debits_first] == DEBITS
