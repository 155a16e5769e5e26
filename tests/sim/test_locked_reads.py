"""Which read an explanation blames for a race on PostgreSQL, if some of the reads have a lock."""

from __future__ import annotations

import time

import psycopg
import pytest

from palm.sim.timeline.explain import explain
from palm.sim.user_code.effects import Delay
from palm.testing import Simulation
from tests.sim.test_postgres_service import create_accounts, inject_once, run

FIRST, SECOND = (f"SELECT balance FROM accounts WHERE id = {number}" for number in (1, 2))
SET_FIRST, SET_SECOND = (f"UPDATE accounts SET balance = 1 WHERE id = {number}" for number in (1, 2))
ADVISORY = "SELECT pg_advisory_xact_lock(1)"
LOCKED_READS = [
    [f"{SECOND} FOR UPDATE"],
    [f"{SECOND} FOR NO KEY UPDATE"],
    [f"{SECOND} FOR SHARE"],
    [ADVISORY, SECOND],
]


@pytest.fixture
def sim():
    with Simulation(seed=7) as sim:
        sim.postgres(setup=create_accounts)
        yield sim


def blamed_read(sim, *calls):
    """Run calls at the same time, each of which is a list of statements and of seconds to sleep."""

    def body(steps):
        def call(url):
            with psycopg.connect(url, autocommit=True) as db:
                for step in steps:
                    db.execute(step) if isinstance(step, str) else time.sleep(step)

        return call

    assert run(sim, *map(body, calls)) == [None] * len(calls)
    race = explain(sim.timeline).race
    return race and race.read.description


def with_late_reply(sim, *steps):
    """Run the steps beside a transaction that commits after 2 s, but whose process is frozen before the reply."""

    def freeze(effect, phase):
        if (effect.description, phase) == ("COMMIT", "before") and effect.process.name.startswith("w0"):
            effect.process.kernel.call_soon(lambda: sim.freeze("w0[0]", 2))

    sim.cluster.world.observers.append(freeze)
    return blamed_read(sim, ["BEGIN", 1, ADVISORY, SET_FIRST, SET_SECOND, 1, "COMMIT"], steps)


@pytest.mark.parametrize("pause_s", [1.5, 2.5], ids=["waits", "does not wait"])
@pytest.mark.parametrize("locked", LOCKED_READS, ids=" ".join)
def test_the_read_without_a_lock_is_blamed(sim, locked, pause_s):
    assert with_late_reply(sim, "BEGIN", FIRST, pause_s, *locked, SET_FIRST, SET_SECOND, "COMMIT") == FIRST


def test_a_read_after_an_update_that_waited_has_no_race(sim):
    assert with_late_reply(sim, "BEGIN", 1.5, SET_FIRST, SECOND, SET_SECOND, "COMMIT") is None


def test_a_read_is_blamed_although_it_is_repeated_with_a_lock(sim):
    assert with_late_reply(sim, "BEGIN", FIRST, 1.5, f"{FIRST} FOR UPDATE", SET_FIRST, "COMMIT") == FIRST


def test_a_read_that_still_holds_its_rows_ranks_last(sim):
    locked = "SELECT balance FROM accounts WHERE id > 1 FOR UPDATE"
    assert blamed_read(sim, ["BEGIN", FIRST, locked, 2, SET_FIRST, "COMMIT"], [1, SET_FIRST]) == FIRST


@pytest.mark.parametrize(
    "steps",
    [
        [f"{FIRST} FOR UPDATE", 2, SET_FIRST],
        ["BEGIN", f"{FIRST} FOR UPDATE", "COMMIT", 2, SET_FIRST],
    ],
)
def test_a_read_whose_lock_has_ended_is_blamed(sim, steps):
    assert blamed_read(sim, [SECOND, *steps], [1, SET_FIRST, SET_SECOND]) == f"{FIRST} FOR UPDATE"


def test_a_locking_read_is_blamed_for_a_row_that_is_inserted(sim):
    locked = "SELECT id FROM accounts WHERE balance = 5 FOR UPDATE"
    first, second = (f"INSERT INTO accounts VALUES ({number}, 5)" for number in (3, 4))
    inject_once(sim, "COMMIT", "before", Delay(2_000_000_000))
    assert blamed_read(sim, ["BEGIN", first, "COMMIT"], ["BEGIN", 1, locked, second, "COMMIT"]) == locked


def test_a_read_under_another_lock_is_blamed_while_the_commit_is_delayed(sim):
    inject_once(sim, "COMMIT", "before", Delay(2_000_000_000))
    late = ["BEGIN", 1, "SELECT pg_advisory_xact_lock(2)", FIRST, SET_FIRST, "COMMIT"]
    assert blamed_read(sim, ["BEGIN", ADVISORY, SET_FIRST, "COMMIT"], late) == FIRST


def test_a_read_is_blamed_if_the_lock_was_released_before_the_commit(sim):
    lock, unlock = "SELECT pg_advisory_lock(1)", "SELECT pg_advisory_unlock(1)"
    inject_once(sim, "COMMIT", "before", Delay(2_000_000_000))
    early = ["BEGIN", lock, SET_FIRST, 1, unlock, "COMMIT"]
    assert blamed_read(sim, early, ["BEGIN", 0.5, lock, FIRST, SET_FIRST, "COMMIT"]) == FIRST
