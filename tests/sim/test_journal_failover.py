"""The faults `journal.lose-commits` and `journal.standby-down`, which imitate a replicated journal."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest

from palm import JournalError, RegisteredServer
from palm.testing import Simulation


def insert(sim: Simulation, n: int) -> None:
    with sim.journal.transaction() as tx:
        tx.execute("CREATE TABLE IF NOT EXISTS numbers (n BIGINT)")
        tx.execute("INSERT INTO numbers VALUES (?)", [n])


def numbers(sim: Simulation) -> list[int]:
    with sim.journal.transaction(read_only=True) as tx:
        return [n for (n,) in tx.execute("SELECT n FROM numbers ORDER BY n")]


def test_commits_are_visible_until_the_failover_and_an_overlapping_one_does_not_bring_them_back() -> None:
    with Simulation() as sim:
        insert(sim, 1)
        sim.inject("journal.lose-commits", seconds=1)
        insert(sim, 2)
        sim.inject("journal.lose-commits", seconds=3)
        insert(sim, 3)
        assert numbers(sim) == [1, 2, 3]
        sim.run(2)
        insert(sim, 4)
        assert numbers(sim) == [1, 4]
        sim.run(2)
        insert(sim, 5)
        assert numbers(sim) == [1, 5]


@pytest.mark.parametrize(("then", "kept"), [("catch-up", ["after", "during"]), ("promote", ["after"])])
def test_commit_that_waits_for_the_standby_fails_but_is_visible_and_so_does_its_retry(then: str, kept: list) -> None:
    with Simulation() as sim:
        client = sim.client(timeout=5)
        sim.inject("journal.standby-down", seconds=17, then=then)
        for operation in *[lambda: client.enqueue("mail.send", id="during")] * 2, client.task("other").info:
            with pytest.raises(JournalError, match="no standby"):
                operation()
        assert 15 <= sim.now < 17 and client.task("during").state == "waiting"
        sim.run(2)
        client.enqueue("mail.send", id="after")
        assert [task.id for task in client.tasks()] == kept


@pytest.mark.parametrize("then", ["catch-up", "promote"])
@pytest.mark.parametrize("start_s", [0.2, 0.4, 0.6])
def test_named_job_that_reports_success_survives_the_promotion_of_its_standby(then: str, start_s: float) -> None:
    class Maths(RegisteredServer):
        def slow(self, number: int) -> int:
            time.sleep(0.02)
            return number

    with Simulation() as sim:
        sim.serve(Maths, name="maths")
        client = sim.client(timeout=3)
        client.call("maths.slow", 0)
        sim.at(sim.now + start_s, lambda: sim.inject("journal.standby-down", seconds=20, then=then))
        while True:
            with suppress(JournalError):
                client.run("nightly", range(30), "maths.slow")
                break
        assert sim.now > 20
        outcomes = client.named_jobs.outcomes("nightly", returns=int)
        assert [one.results for one in outcomes] == [[number] for number in range(30)]
