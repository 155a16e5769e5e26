"""The fault `journal.lose-commits` takes the simulated journal back to an earlier state."""

from __future__ import annotations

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
