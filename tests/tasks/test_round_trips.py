"""The round trips that a worker takes to its journal. A new query on one of these paths must share an existing one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise

import pytest

import palm
from palm.journal.urls import open_journal
from palm.tasks import blocking
from palm.tasks.dispatch.lease import Lease
from palm.tasks.dispatch.outcomes import Finished
from palm.tasks.dispatch.sweep_timer import SweepTimer
from palm.tasks.django_candidates import SPARE_TASKS, Candidates
from palm.tasks.queries import together
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.support.round_trips import counting_round_trips
from tests.tasks.steps import on_table
from tests.tasks.table_dispatcher import TableDispatcher
from tests.tasks.test_django_tasks import enqueue
from tests.tasks.test_model_of_distance import STARTS, django_worker, plain_worker

HOUSEKEEPING_PER_S = 2
"""A heartbeat and a sweep, of two round trips each, every two seconds."""


@pytest.fixture
def sim() -> Iterator[Simulation]:
    STARTS.clear()
    with Simulation(seed=1) as simulation:
        simulation.journal.round_trip_ns = 20_000_000
        yield simulation


def measure(sim: Simulation, seconds: int = 4) -> tuple[int, int]:
    """After warming up, count the starts, and the round trips other than those of housekeeping."""
    sim.run(3)
    starts, round_trips = len(STARTS), sim.journal.round_trips
    sim.run(seconds)
    return len(STARTS) - starts, sim.journal.round_trips - round_trips - seconds * HOUSEKEEPING_PER_S


@pytest.mark.parametrize("worker", [plain_worker(20, 1, 0), django_worker(4, 0)], ids=["plain", "django"])
def test_idle_worker_takes_two_round_trips_for_a_heartbeat_and_none_for_a_sweep(sim: Simulation, worker) -> None:
    client = sim.client()
    for index in range(10):
        client.enqueue(f"other{index}.run", b"", expires=3600)
    sim.serve(worker, name="django")
    sim.run(3)
    before = sim.journal.round_trips
    sim.run(10)
    assert (STARTS, sim.journal.round_trips - before) == ([], 5 * 2)


@pytest.mark.parametrize(
    ("functions", "slots", "work_s", "key", "for_each_task"),
    [
        (1, 1, 0.1, None, 1),
        (20, 1, 0.1, None, 0.5),
        (1, 8, 0.01, None, 0.1),
        (1, 1, 0.01, "k", 1),
        (1, 8, 0.01, "k", 1),
    ],
)
def test_round_trips_for_each_task_of_a_backlog(sim: Simulation, functions, slots, work_s, key, for_each_task) -> None:
    client = sim.client()
    for index in range(functions):
        client.enqueue_many(f"front.f{index}", ["plain"] * (200 if slots == 1 or key else 4_000), key=key)
    sim.serve(plain_worker(functions, slots, work_s), name="front")
    starts, round_trips = measure(sim, 2)
    assert 0 < round_trips <= (starts + 1) * for_each_task


@pytest.mark.parametrize(("threads", "paused", "for_each_claim"), [(1, 0, 3), (1, 5, 5), (16, 5, 5)])
def test_round_trips_for_each_claim_of_django_tasks(sim: Simulation, threads, paused, for_each_claim) -> None:
    client = sim.client()
    enqueue(client, ["shop.paused"] * paused + [f"shop.plain{index % 3}" for index in range(threads * 40)])
    on_table(client, TaskTable.pause, "shop.paused")
    sim.serve(django_worker(threads, 0.2), name="django")
    starts, round_trips = measure(sim)
    claims = len({round(at, 2) for at in STARTS[-starts:]})
    assert 0 < round_trips <= (claims + 1) * for_each_claim and starts >= 8 * threads


def test_sweep_that_takes_under_a_second_runs_every_two_seconds(sim: Simulation, monkeypatch) -> None:
    sweeps: list[float] = []
    monkeypatch.setattr(SweepTimer, "on_full_sweep", lambda self: sweeps.append(sim.now))
    sim.journal.round_trip_ns = 490_000_000
    sim.client().enqueue("front.f0", "plain", delay=3600)
    sim.serve(plain_worker(1, 1, 0), name="front")
    sim.run(30)
    assert [later - earlier for earlier, later in pairwise(sweeps[-6:])] == pytest.approx([2] * 5, abs=0.02)


@pytest.mark.parametrize("fixture", ["postgres_url", "pgbouncer_url"])
def test_postgresql_stores_and_claims_for_all_lanes_in_one_round_trip(request, fixture: str) -> None:
    url = request.getfixturevalue(fixture)
    with palm.Client(journal=url) as client:
        for index in range(20):
            client.enqueue_many(f"mail.f{index}", range(16))
    with counting_round_trips(url) as trips, closing(open_journal(trips.url)) as journal:
        dispatcher = TableDispatcher(journal, "palm", "mail", "one")
        assert trips.of(dispatcher.beat) == 2
        dispatcher.work()
        outcomes: list[Finished] = []
        for _ in range(8):  # enough for the statements to be prepared
            before = trips.count
            with dispatcher.transaction() as tx:
                claims = [dispatcher.lanes.claim(tx, lane, 2) for lane in dispatcher.lanes.pending]
                _, *claimed = tx.run(together(dispatcher.claims.record(tx, outcomes, str), *claims), commits=True)
            outcomes = [Finished(claim, [b""], "-", 1, False) for of_lane in claimed for claim in of_lane]
            assert (len(outcomes), trips.count - before) == (40, 1)
        assert trips.of(lambda: blocking.settle(dispatcher.transaction, [1])) == 3


@pytest.mark.parametrize("by_turn", [False, True])
def test_django_workers_lock_the_next_tasks_past_those_that_others_have_locked(postgres_url: str, by_turn) -> None:
    with palm.Client(journal=postgres_url) as client:
        enqueue(client, ["shop.a", "shop.b", "shop.paused"] * (SPARE_TASKS + 20))
    wanted = [number for number in range(1, 3 * SPARE_TASKS + 61) if number % 3]
    with closing(open_journal(postgres_url)) as journal:
        dispatcher = TableDispatcher(journal, "palm", "django", "one")
        dispatcher.work()

        def lock(tx, room: int) -> list[int]:
            candidates = Candidates(tx, "django", *dispatcher.lanes.pending, {"shop.a": 0, "shop.b": 0})
            if by_turn:
                tx.run(candidates.order_by_turn(0.0, room))
            found = tx.run(candidates.lock_next(room, {})) or tx.run(candidates.lock_next(room, {}))
            return [task.number for task in found]

        for held in (3, SPARE_TASKS) if by_turn else (3, 2 * SPARE_TASKS + 20):
            with dispatcher.transaction() as first, dispatcher.transaction() as second:
                assert lock(first, held) + lock(second, 4) == wanted[: held + 4]


@pytest.mark.parametrize("tasks", [1, 3])
def test_large_results_begin_their_request_so_that_the_idle_timeout_covers_them(postgres_url: str, tasks: int) -> None:
    with palm.Client(journal=postgres_url) as client:
        client.enqueue_many("mail.send", range(8 * tasks))
    with counting_round_trips(postgres_url) as trips, closing(open_journal(trips.url)) as journal:
        dispatcher = TableDispatcher(journal, "palm", "mail", "one")
        dispatcher.beat()
        dispatcher.work()
        for _ in range(8):  # enough for the statements to be prepared
            with dispatcher.transaction() as tx:
                claims = tx.run(dispatcher.lanes.claim(tx, *dispatcher.lanes.pending, tasks))
            outcomes = [Finished(claim, [bytes(100_000)], "-", 1, False) for claim in claims]
            with dispatcher.transaction() as tx:
                tx.run(dispatcher.claims.record(tx, outcomes, str), commits=True)
        first_message_bytes = int.from_bytes(trips.requests[-1][1:5], "big")
        assert first_message_bytes > tasks * 100_000


def test_time_to_connect_does_not_count_as_a_round_trip() -> None:
    """The time to connect would lengthen the reservations, for which calls wait when a near journal stalls."""
    lease = Lease("mail")
    lease.renew(0, 500_000_000)
    assert lease.round_trip_ns == 0
    lease.renew(2_000_000_000, 2_002_000_000)
    assert lease.round_trip_ns == 1_000_000
