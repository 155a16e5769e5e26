"""A function that is running when its instance starts to drain can still use the store."""

import time
from random import Random

import pytest

import palm
from palm.testing import simulate
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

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
        sim._let_servers_start()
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


@pytest.mark.reaches("only followers are busy", "a leader is elected while instances stop")
@random_examples(16)
def test_stopping_all_instances_lets_every_function_finish(seed: int) -> None:
    rng = Random(seed)
    kind, count = rng.choice([palm.RegisteredServer, palm.ButterflyServer]), rng.choice([1, 2, 2, 3, 5])
    debits_first, are_tasks = rng.random() < 0.7, rng.random() < 0.3
    started, credited = list[str](), list[float]()

    class Bank(kind):
        def transfer(self, seconds: float) -> None:
            started.append(key := self.message.id)
            if debits_first:
                self.store.put(key, b"debit")
            time.sleep(seconds)
            self.store.put(f"{key} credit", b"")
            assert self.store.get(key) == (b"debit" if debits_first else None)
            credited.append(time.monotonic())

    with simulate(Bank, name="bank", instances=count, seed=seed, durable=rng.random() < 0.5) as sim:
        sim._let_servers_start()
        client, durations = sim.client(), [rng.choice([2, 3, 4]) for _ in range(rng.randint(1, max(1, count - 1)))]
        began = time.monotonic()
        if are_tasks:
            client.enqueue_many("bank.transfer", durations)
        else:
            results = client.map(durations, "bank.transfer")
        sim.run(1)
        if not are_tasks and rng.random() < 0.3:
            results.close()
        instances = [sim.instance(f"bank[{index}]") for index in range(count)]
        rng.shuffle(instances)
        leader = next(instance for instance in instances if instance.serving.election.is_leader)
        if not leader.serving.invoker.stats_of["transfer"].in_flight:
            reach("only followers are busy")
        if rng.random() < 0.7:  # the others may then begin to drain in the middle of its handover
            instances.sort(key=lambda instance: instance is not leader)
        gap_s, running = rng.choice([0, 0.003, 0.01, 0.02, 0.7]), len(started)
        for instance in instances:
            sim.drain(instance.name)
            sim.run(rng.uniform(0, gap_s))
        sim.run(max(0, began + max(durations) + 3 - time.monotonic()))
        assert len(credited) >= running > 0
        assert len(started) > running or not any(instance.is_up for instance in instances), "the stop is slow"
        if sim.count("elected", who="bank") > 1:
            reach("a leader is elected while instances stop")


@pytest.mark.parametrize("count", [1, 3])
def test_leader_that_keeps_the_store_does_not_run_the_remaining_parts(count: int) -> None:
    started, credited = list[bytes](), list[bytes]()

    class Payroll(palm.ScatterGatherServer):
        def scatter(self, payload: bytes) -> list[bytes]:
            return [b"%d" % number for number in range(100)]

        def pay(self, part: bytes) -> bytes:
            started.append(part)
            time.sleep(0.7)
            self.store.put("credit", part)
            credited.append(part)
            return part

        def gather(self, results: list[bytes]) -> bytes:
            return b""

    with simulate(Payroll, name="payroll", instances=count, seed=1) as sim:
        sim._let_servers_start()
        results = sim.client().map([b""], "payroll.pay")
        sim.run(1)
        instances = [sim.instance(f"payroll[{index}]") for index in range(count)]
        for instance in instances:
            sim.drain(instance.name)
        sim.run(3)
        assert not any(instance.is_up for instance in instances)
        assert sorted(credited) == sorted(started) != []
        results.close()


def test_short_registry_outage_at_the_start_of_a_drain_does_not_end_the_store() -> None:
    DEBITS.clear()
    with simulate(Accounts, name="accounts", instances=1, seed=1) as sim:
        sim._let_servers_start()
        results = sim.client().map([True], "accounts.transfer")
        sim.run(0.3)
        sim.registry_down(1.2)
        sim.drain("accounts[0]")
        sim.run(5)
        assert DEBITS == [True]
        results.close()
