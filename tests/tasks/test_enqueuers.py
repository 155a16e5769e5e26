"""Tasks that enqueue tasks: how long their steps are kept, and what happens when they repeat an `enqueue`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import palm
from palm.errors import HandlerFailed, NoSuchTask
from palm.tasks.dispatch import expiry
from palm.tasks.dispatch.expiry import Expiry
from palm.tasks.enqueuers import Enqueuers
from palm.tasks.insertion import Insertion
from palm.tasks.requests import NewTask, request_for
from palm.testing import Simulation, simulate
from tests.tasks.steps import on_table
from tests.tasks.test_limits import ROWS_READ

RUNS = Counter[str]()
WORLD: dict[str, object] = {}
KEEP_S = 2


class Orders(palm.RegisteredServer):
    def place(self, ids: list[str]) -> None:
        for id in ids:
            self.enqueue(WORLD["route"], id=id, keep=KEEP_S)
        self._end()

    async def place_many(self, ids: list[str]) -> None:
        await self.aenqueue_many(WORLD["route"], [b""] * len(ids), ids=ids, keep=KEEP_S)
        self._end()

    @palm.function(batch=4)
    def place_together(self, orders: list[list[str]]) -> list[int]:
        for ids in orders:
            self.enqueue_many(WORLD["route"], [b""] * len(ids), ids=ids, keep=KEEP_S)
        self._end()
        return [0] * len(orders)

    @palm.function(batch=500)
    def place_crowd(self, ids: list[str]) -> list[int]:
        self.enqueue_many(WORLD["route"], [b""] * len(ids), ids=ids)
        self._end()
        return [0] * len(ids)

    def _end(self) -> None:
        if WORLD["order"] == "snoozes":
            raise palm.Snooze(5)
        if WORLD["order"] == "fails":
            raise ValueError("no parcel")

    def charge_and_ship(self, payload: bytes) -> None:
        charge = self.enqueue("orders.charge", id=f"{self.message.id}/charge", keep=KEEP_S)
        self.enqueue("orders.charge", id=f"{self.message.id}/ship", after=charge, keep=KEEP_S)
        self._end()

    def mix_up(self, id: str) -> None:
        self.enqueue("orders.charge", id=id)
        self.enqueue("orders.refund", id=id)

    def charge(self, payload: bytes) -> None:
        RUNS[self.message.id] += 1
        if WORLD["is_declined"]:
            raise ValueError("declined")

    def refund(self, payload: bytes) -> None:
        RUNS[f"refund {self.message.id}"] += 1


def reset() -> None:
    RUNS.clear()
    WORLD.update(route="orders.charge", order="snoozes", is_declined=False)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    reset()
    with simulate(Orders, name="orders", seed=1) as simulation:
        yield simulation


def exists(client: palm.Client, id: str) -> bool:
    try:
        return bool(client.task(id).state)
    except NoSuchTask:
        return False


@settings(max_examples=15, deadline=None)
@given(
    function=st.sampled_from(["place", "place_many", "place_together"]),
    is_declined=st.booleans(),
    events=st.lists(st.sampled_from(["wait", "fail", "cancel", "deploy"]), max_size=4),
)
def test_step_runs_once_and_expires_after_its_enqueuer(function: str, is_declined: bool, events: list[str]) -> None:
    reset()
    WORLD["is_declined"] = is_declined
    steps = ["order-7/charge", "fee:order-7"]
    with simulate(Orders, name="orders", seed=1) as sim:
        client = sim.client()
        order = client.enqueue(f"orders.{function}", steps, id="order-7")
        for event in ["wait", *events]:
            WORLD["order"] = "fails" if event == "fail" else "snoozes"
            if event == "cancel":
                order.cancel()
            elif event == "deploy":
                WORLD["route"] = "orders.refund"
            sim.run(12)
            client._use_journal(lambda: client._tasks.table.delete_failed(function="orders.charge"))
            if order.state == "failed":
                order.replay()
        WORLD["order"] = "ends"
        order.result()
        assert dict.fromkeys(steps, 1) == RUNS
        assert not any(exists(client, step) for step in steps)


def test_child_with_an_unrelated_id_expires_and_runs_again(sim: Simulation) -> None:
    sim.client().enqueue("orders.place", ["poll"], id="order-7")
    sim.run(12)
    assert RUNS["poll"] == 3


@pytest.mark.parametrize("end", ["expires", "is deleted"])
def test_step_is_deleted_once_its_failed_enqueuer_is_gone(sim: Simulation, end: str) -> None:
    WORLD["order"] = "fails"
    client = sim.client()
    order = client.enqueue("orders.place", ["order-7/charge"], id="order-7", keep=20 if end == "expires" else None)
    sim.run(15)
    assert exists(client, "order-7/charge")
    if end == "is deleted":
        order.delete()
    sim.run(15)
    assert not sim.journal.peek("SELECT 1 FROM palm_tasks WHERE id = 'order-7/charge'")


def test_bulk_deletion_keeps_a_failed_step_unless_it_also_deletes_the_enqueuer(sim: Simulation) -> None:
    WORLD.update(order="fails", is_declined=True)
    table = (client := sim.client())._tasks.table
    client.enqueue("orders.place", ["order-7/charge"], id="order-7")
    sim.run(5)
    assert client._use_journal(lambda: table.delete_failed(function="orders.charge")) == (0, 1)
    assert client._use_journal(table.delete_failed) == (2, 0)


def test_bulk_cancel_includes_a_task_that_has_steps(sim: Simulation) -> None:
    client = sim.client()
    order = client.enqueue("orders.place", ["order-7/charge"], id="order-7")
    sim.run(1)
    client._use_journal(client._tasks.table.cancel_all)
    assert order.info().is_cancelled


def test_replay_of_a_kept_step_revives_the_steps_that_failed_because_of_it(sim: Simulation) -> None:
    WORLD["is_declined"] = True
    client = sim.client()
    client.enqueue("orders.charge_and_ship", id="order-7")
    sim.run(12)
    WORLD["is_declined"] = False
    client.task("order-7/charge").replay()
    sim.run(12)
    assert RUNS == {"order-7/charge": 2, "order-7/ship": 1}


@pytest.mark.parametrize("is_signed", [True, False])
def test_task_repeats_its_own_enqueue_after_a_deploy(sim: Simulation, monkeypatch, is_signed: bool) -> None:
    """Release 0.16.0 stores no signature."""
    monkeypatch.setitem(globals(), "KEEP_S", 60)
    with monkeypatch.context() as patch:
        if not is_signed:
            patch.setattr(Enqueuers, "signature", b"")
        order = sim.client().enqueue("orders.place", ["payment-1"])
        sim.run(1)
    WORLD.update(route="orders.refund", order="ends")
    order.result()
    assert RUNS == {"payment-1": 1}


def test_task_of_a_large_batch_repeats_its_own_enqueue_in_another_batch(sim: Simulation) -> None:
    WORLD["order"] = "fails"
    client = sim.client()
    orders = client.enqueue_many("orders.place_crowd", [f"payment-{index}" for index in range(150)])
    sim.run(5)
    WORLD.update(route="orders.refund", order="ends")
    orders[-1].replay()
    orders[-1].result()
    assert len(RUNS) == 150


@pytest.mark.parametrize("owner", ["client", "task"])
def test_task_is_refused_the_id_of_somebody_elses_task(sim: Simulation, owner: str) -> None:
    WORLD["order"] = "ends"
    client = sim.client()
    order = client.enqueue("orders.place", ["order-7/pay"], id="order-7", delay=1)
    if owner == "client":
        client.enqueue("orders.charge", id="order-7/pay")
    else:
        client.enqueue("orders.place", ["order-7/pay"]).result()
    WORLD["route"] = "orders.refund"
    with pytest.raises(HandlerFailed, match="'order-7/pay' belongs to a task for another route"):
        order.result()


def test_one_id_for_two_routes_is_refused_in_every_run_of_a_task(sim: Simulation) -> None:
    order = sim.client().enqueue("orders.mix_up", "order-7/pay", id="order-7")
    for _ in range(2):
        with pytest.raises(HandlerFailed, match="another route"):
            order.result()
        order.replay()


def test_steps_are_kept_on_postgresql(postgres_url: str) -> None:
    with palm.Client(journal=postgres_url) as client:
        order, table = client.enqueue("orders.place", id="order-7"), client._tasks.table
        request = request_for("orders.charge", keep=0)._replace(enqueuers=Enqueuers(("order-7",), ("a",), {}))
        for ids in ["order-7/a"], ["order-7/a", "order-7/b", "poll"]:
            table.add(request, [NewTask(id, "-", b"") for id in ids])
        for task in client.tasks():
            client.task(task.id).cancel()
        with table.transaction() as tx:
            Expiry("orders").delete(tx)
        assert {task.id for task in client.tasks()} == {"order-7", "order-7/a", "order-7/b"}
        order.delete()
        assert client.tasks() == []


@pytest.mark.usefixtures("concurrent_writer")
def test_adding_a_step_reads_few_rows_with_the_plans_of_a_new_journal(postgres_url: str) -> None:
    request = request_for("orders.charge")._replace(enqueuers=Enqueuers(("order-7",), ("a",), {}))
    with palm.Client(journal=postgres_url) as client:
        client.enqueue("orders.place", id="order-7")
        with client._tasks.table.journal.transaction() as tx:
            for step in range(300):
                [(before,)] = tx.execute(ROWS_READ)
                Insertion("postgresql", "palm", request, [NewTask(f"order-7/{step}", "-", b"")] * (1 + step % 2)).run(
                    tx
                )
                assert tx.execute(ROWS_READ)[0][0] - before < 50


@pytest.mark.usefixtures("concurrent_writer")
def test_sweeps_take_kept_steps_in_windows_and_reach_the_tasks_behind_them(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "WINDOW_TASKS", 20)
    request = request_for("orders.charge")._replace(enqueuers=Enqueuers(("order-7",), ("a",), {}))
    with palm.Client(journal=postgres_url) as client:
        table, position, sweeps = client._tasks.table, Expiry("orders"), 0
        client.enqueue("orders.place", id="order-7")
        table.add(request, [NewTask(id, "-", b"") for id in [*(f"order-7/{step}" for step in range(900)), "poll"]])
        with table.transaction() as tx:
            tx.execute("UPDATE palm_tasks SET state = 'done', finished_at = 1, due_at = number WHERE id <> 'order-7'")
        is_found = False
        while not is_found and (sweeps := sweeps + 1) < 100:
            with table.transaction() as tx:
                [(before,)] = tx.execute(ROWS_READ)
                is_found = tx.run(position.search(tx))
                assert tx.execute(ROWS_READ)[0][0] - before < 200
        with table.transaction() as tx:
            assert not position.delete(tx)
            assert tx.execute("SELECT COUNT(*), MAX(id) FROM palm_tasks") == [(901, "order-7/99")]


def test_worker_deletes_the_rows_behind_kept_steps_and_then_the_steps(
    sim: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "WINDOW_TASKS", 2)
    client = sim.client()

    def rows() -> int:
        return on_table(client, lambda table: table.journal.read([("SELECT COUNT(*) FROM palm_tasks", [])]))[0][0][0]

    order = client.enqueue("orders.place", [f"order-7/{step}" for step in range(12)], id="order-7")
    sim.run(5)
    client.enqueue("orders.charge", keep=KEEP_S).result()
    sim.run(60)
    assert rows() == 13
    WORLD["order"] = "ends"
    order.result()
    sim.run(60)
    assert rows() == 1
