"""`explore` holds a test that does not wait long enough for a task's redelivery, and excuses nothing else."""

import asyncio
import gc
import os
import sqlite3
import time
from contextlib import closing, nullcontext

import pytest

import palm
from palm.sim.user_code import direct_writes
from palm.testing import Simulation, explore
from palm.testing.explorer.replay_token import token_for
from palm.testing.explorer.session import Session
from palm.testing.injection.injector import Injector, Limits
from palm.testing.injection.plan import Plan

AFTER_FIRST_WRITE = "0/kill-after:sqlite:1"


def sql(text):
    with closing(sqlite3.connect(os.environ["DB"], isolation_level=None)) as db:
        return db.execute(text).fetchall()


class Depot(palm.RegisteredServer):
    def pack(self, _):
        sql("UPDATE parcel SET state = 'packing' WHERE state = 'new'")
        sql("UPDATE parcel SET state = 'packed'")

    def pack_if_new(self, _):
        if sql("UPDATE parcel SET state = 'packing' WHERE state = 'new' RETURNING 1"):
            sql("UPDATE parcel SET state = 'packed'")

    @palm.function(at_most_once=True)
    def pack_once(self, _):
        self.pack(_)

    def pack_in_another_task(self, _):
        sql("UPDATE parcel SET state = 'packing'")
        self.enqueue("depot.pack", b"", delay=1.2)

    @palm.function(retries=10, backoff=20, max_backoff=20)
    def pack_under_lease(self, _):
        if not sql(f"UPDATE parcel SET until = {time.time() + 70} WHERE until < {time.time()} RETURNING 1"):
            raise RuntimeError("another worker has the parcel")
        self.pack(_)

    def cancel(self, _) -> None:
        sql("UPDATE parcel SET state = 'cancelled' WHERE state = 'packed'")

    def cancel_if_packed(self, _) -> None:
        if self.state(_) == "packed":
            self.cancel(_)

    def state(self, _) -> str:
        return sql("SELECT state FROM parcel")[0][0]


@pytest.fixture
def session(monkeypatch):
    monkeypatch.setenv("DB", "")
    monkeypatch.setattr(Session, "current", Session())
    Session.current.replay = token_for(Plan.parse(AFTER_FIRST_WRITE))
    return Session.current


def open_depot(sim):
    os.environ["DB"] = str(sim.folder / "depot.db")
    sql("CREATE TABLE parcel AS SELECT 'new' AS state, 0 AS until")
    sim.serve(Depot)


def explore_packing(function, then=lambda client: None, expected=b"packed"):
    @explore
    def test(sim):
        open_depot(sim)
        client = sim.client()
        client.enqueue(f"depot.{function}", b"")
        sim.run(2)
        then(client)
        assert sql("SELECT state FROM parcel") == [(expected.decode(),)], "wrong state"

    test()


@pytest.mark.parametrize("function", ["pack", "pack_in_another_task", "pack_under_lease"])
def test_correct_task_is_excused_and_counted(session, function):
    explore_packing(function)
    assert "excused 1 runs" in str(session.exploration.coverage)


def test_async_test_is_held_in_its_sleep(session):
    session.replay = token_for(Plan.parse("0/kill-after:sqlite:2"))

    @explore
    async def test(sim):
        open_depot(sim)
        await sim.async_client().enqueue("depot.pack", b"")
        await asyncio.sleep(2)
        assert sql("SELECT state FROM parcel") == [("packed",)]

    test()
    assert session.exploration.coverage.excused_runs == 1


@pytest.mark.parametrize("function", ["pack_if_new", "pack_once"])
def test_task_that_is_never_completed_still_fails(session, function):
    with pytest.raises(AssertionError, match="wrong state"):
        explore_packing(function)


def test_cancellation_that_meets_a_half_done_task_still_fails(session):
    with pytest.raises(AssertionError, match="wrong state"):
        explore_packing("pack", lambda client: Depot().cancel(b""), expected=b"cancelled")


@pytest.mark.parametrize("is_call", [True, False])
@pytest.mark.parametrize("asserts_first", [True, False])
def test_cancellation_that_reads_first_is_excused_only_behind_an_assertion(session, is_call, asserts_first):
    @explore
    def test(sim):
        open_depot(sim)
        sim.serve(Depot, name="other")
        client = sim.client()
        run = (lambda name: client.call(f"other.{name}", b"")) if is_call else (lambda name: getattr(Depot(), name)(0))
        client.enqueue("depot.pack", b"")
        sim.run(2)
        assert not asserts_first or "packed" in str(run("state"))
        run("cancel_if_packed")
        assert "cancelled" in str(run("state")), "wrong state"

    with nullcontext() if asserts_first else pytest.raises(AssertionError, match="wrong state"):
        test()
    assert session.exploration.coverage.excused_runs == asserts_first


@pytest.mark.parametrize("text", ["CALL cancel(1)", "COPY parcel FROM STDIN", "-- don't wait\nUPDATE t SET a = 'b'"])
def test_other_forms_of_sql_count_as_writes(text):
    before = direct_writes.count
    direct_writes.note_sql(text)
    assert direct_writes.count == before + 1


CHANGES = {
    "call": lambda sim, client, task: client.call("other.cancel", b""),
    "enqueue": lambda sim, client, task: client.enqueue("depot.pack", b"", id=task.id),
    "cancel": lambda sim, client, task: task.cancel(),
    "store": lambda sim, client, task: client.store("other").put("stop", b"1"),
    "redis": lambda sim, client, task: sim.redis().set("stop", 1),
    "file": lambda sim, client, task: (sim.folder / "stop").write_text("1"),
}
READS = {
    "query with a keyword": lambda sim, client, task: sql("SELECT * FROM parcel WHERE state = 'delete'"),
    "reading call": lambda sim, client, task: client.call("other.state", b""),
    "reading the journal": lambda sim, client, task: list(client.tasks()),
    "reading the store": lambda sim, client, task: client.store("other").get("stop"),
    "reading redis": lambda sim, client, task: sim.redis().get("stop"),
}


@pytest.mark.parametrize("action", CHANGES | READS)
def test_only_a_test_that_has_changed_nothing_is_held(session, action):
    with Simulation() as earlier:
        (earlier.folder / "old").write_text("")
    with Simulation() as sim:
        injector = Injector(sim, Plan.parse(AFTER_FIRST_WRITE), Limits(10), None)
        open_depot(sim)
        sim.serve(Depot, name="other")
        client = sim.client()
        task = client.enqueue("depot.pack", b"", id="first")
        sim.run(2)
        del earlier
        gc.collect()  # the removal of its folder is not a change by this test
        assert injector.awaits_redelivery()
        (CHANGES | READS)[action](sim, client, task)
        assert injector.awaits_redelivery() == (action in READS)
