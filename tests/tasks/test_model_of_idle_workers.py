"""A task costs the journal the same however many workers are idle, and starts in time whichever of them can run it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

import pytest

import palm
from palm.tasks.dispatch.inbox import MIN_WAVE_NS, Inbox
from palm.tasks.notices import work_channel
from palm.tasks.roster import Member
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.tasks.test_django_tasks import enqueue
from tests.tasks.test_model_of_distance import STARTS, django_worker

MAX_EXTRA_WAIT_S = 0.5

CROWD = dict.fromkeys("bcdef", Member("work", 0, None, {"nap": None}, ()))

STARTED: dict[str, float] = {}


class Fleet:
    """Idle workers with one slot each, which know each other."""

    def __init__(self, sim: Simulation, workers: int, round_trip_s: float, is_django: bool, server=None) -> None:
        class Work(palm.RegisteredServer):
            @palm.function(retries=1)
            def nap(self, task: tuple[str, float]) -> None:
                name, seconds = task
                if name.startswith("retry") and self.message.tries == 1:
                    raise palm.Retry(delay=0.5)
                STARTED.setdefault(name, sim.now)
                time.sleep(seconds)

            @palm.function(rate="1000/s")
            def mail(self, name: str) -> None:
                STARTED[name] = sim.now

        self.sim = sim
        self.client = sim.client()
        if is_django:
            sim.serve(django_worker(1, 0.1), name="django", functions=["run"], instances=workers)
        else:
            sim.serve(server or Work, name="work", instances=workers)
        sim.journal.round_trip_ns = round(round_trip_s * 1e9)
        self.client.enqueue("other.run")  # dispatchers start at a simulation's first task
        sim.run(5)

    def add(self, name: str, seconds: float = 0.1, **options) -> palm.Task:
        return self.client.enqueue("work.nap", (name, seconds), **options)

    def transactions_for_each(self, add, count: int = 8) -> float:
        """Call `add` twice a second, and count the workers' transactions beyond those at rest."""
        sim = self.sim
        # A sweep that finds a task tries to claim it. These workers all sweep at even seconds, so avoid those.
        sim.run(2.3 - sim.now % 2)
        with patch.object(sim.journal, "transaction", wraps=sim.journal.transaction) as transaction:
            sim.run(2)
            at_rest_per_s, began_at = transaction.call_count / 2, sim.now
            transaction.reset_mock()
            for index in range(count):
                add(index)
                sim.run(began_at + (index + 1) / 2 - sim.now)
            sim.run(2)
            return (transaction.call_count - at_rest_per_s * (sim.now - began_at) - count) / count


@contextmanager
def idle_fleet(workers: int, seed: int = 1, round_trip_s: float = 0, is_django: bool = False) -> Iterator[Fleet]:
    STARTED.clear()
    STARTS.clear()
    with Simulation(seed=seed) as sim:
        yield Fleet(sim, workers, round_trip_s, is_django)


@pytest.mark.parametrize("workers", [10, pytest.param(48, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("name", "options", "round_trip_s", "max_transactions"),
    [
        ("plain", {}, 0, 5),
        ("distant", {}, 0.03, 7),
        ("delayed", {"delay": 1}, 0, 9),
        ("keyed", {"key": "k"}, 0, 14),
        ("retry", {}, 0, 13),
    ],
)
def test_transactions_for_a_task_do_not_grow_with_the_workers(workers, name, options, round_trip_s, max_transactions):
    with idle_fleet(workers, round_trip_s=round_trip_s) as fleet:
        transactions = fleet.transactions_for_each(lambda index: fleet.add(f"{name}{index}", **options))
    assert len(STARTED) == 8
    assert transactions <= max_transactions


def test_django_task_does_not_make_every_worker_query() -> None:
    with idle_fleet(10, is_django=True) as fleet:
        enqueue(fleet.client, ["shop.plain"] * 60)  # so that each worker has loaded the task
        fleet.sim.run(2)
        assert fleet.transactions_for_each(lambda index: enqueue(fleet.client, ["shop.plain"])) <= 7
    assert len(STARTS) == 68


@random_examples(20)
def test_tasks_start_in_time_on_all_workers_that_are_neither_busy_nor_dead(seed: int) -> None:
    rng = Random(seed)
    workers, round_trip_s = rng.choice([5, 7, 12]), rng.choice([0, 0, 0.01, 0.04])
    free = rng.choice([1, 2, workers])
    dead = rng.choice([0, workers - free, rng.randint(0, workers - free)])
    with idle_fleet(workers, seed, round_trip_s) as fleet:
        sim, due_at = fleet.sim, {}
        sim.run(rng.uniform(0, 2))
        for index in rng.sample(range(workers), dead):
            rng.choice([sim.crash, sim.drain, sim.suspend])(f"work[{index}]")
        # The first round keeps workers busy. Each later one needs all the others.
        for turn, (count, seconds) in enumerate([(workers - free - dead, 60), (free, 1), (free, 1)]):
            names = [f"{turn}.{index}" for index in range(count)]
            while names:
                size = rng.choice([1, len(names)])
                batch, names = names[:size], names[size:]
                keyed = {"key": batch[0]} if size == 1 else {}
                options = rng.choice([{}, {"priority": 1}, {"delay": rng.uniform(0, 0.5)}, keyed])
                fleet.client.enqueue_many("work.nap", [(name, seconds) for name in batch], **options)
                due_at |= dict.fromkeys(batch, sim.now + options.get("delay", 0))
                sim.run(rng.choice([0, 0.005, 0.05]))
            sim.run(3)
    assert STARTED.keys() == due_at.keys()
    # The round trips are those of a heartbeat, a sweep, unblocking and claiming.
    assert max(STARTED[name] - due_at[name] for name in due_at) <= MAX_EXTRA_WAIT_S + 12 * round_trip_s


@random_examples(6)
def test_last_free_worker_takes_the_urgent_task_before_a_later_one(seed: int) -> None:
    with idle_fleet(6, seed) as fleet:
        fleet.client.enqueue_many("work.nap", [("busy", 60)] * 5)
        fleet.sim.run(0.5)
        fleet.add("urgent", 60, priority=1)
        for index in range(6):
            fleet.add(f"later{index}", 60)
        fleet.sim.run(MAX_EXTRA_WAIT_S)
    assert STARTED.keys() == {"busy", "urgent"}


@pytest.mark.parametrize(("workers", "busy"), [(4, 3), (10, 0)])
def test_task_starts_at_once_if_workers_are_few_or_all_idle(workers: int, busy: int) -> None:
    with idle_fleet(workers) as fleet:
        for _ in range(busy):
            fleet.add("busy", 60)
        for name in "abcdefgh":
            fleet.sim.run(0.3)
            task, enqueued_at = fleet.add(name), fleet.sim.now
            task.result()
            assert STARTED[name] - enqueued_at < 0.04


@contextmanager
def threaded_fleet(workers: int, seed: int) -> Iterator[tuple[Fleet, list[bool]]]:
    """Yield workers with several slots, and whether each of their tasks has started beside another."""

    class Threads(palm.RegisteredServer):
        running = 0

        @palm.function(concurrency=4)
        def nap(self, task: tuple[str, float]) -> None:
            STARTED[task[0]] = sim.now
            has_joined.append(self.running > 0)
            self.running += 1
            time.sleep(task[1])
            self.running -= 1

    STARTED.clear()
    has_joined: list[bool] = []
    with Simulation(seed=seed) as sim:
        yield Fleet(sim, workers, 0, is_django=False, server=Threads), has_joined


@random_examples(8)
def test_task_joins_no_other_while_a_worker_is_idle(seed: int) -> None:
    rng = Random(seed)
    workers = rng.choice([5, 6, 12])
    with threaded_fleet(workers, seed) as (fleet, has_joined):
        sim, ends_at = fleet.sim, []
        for index in range(30):
            sim.run(rng.uniform(0.06, 0.3))
            # These workers all sweep at even seconds, and a sweep takes any task that it finds.
            while sum(end + 0.1 > sim.now for end in ends_at) >= workers or not 0.2 < sim.now % 2 < 1.9:
                sim.run(0.1)
            seconds = rng.choice([0, 0.3, 2, 6])
            fleet.add(str(index), seconds)
            ends_at.append(sim.now + seconds)
        sim.run(1)
    assert has_joined == [False] * 30


@pytest.mark.parametrize("seed", range(3))
def test_worker_that_is_added_to_busy_ones_gets_the_next_tasks(seed: int) -> None:
    with threaded_fleet(7, seed) as (fleet, has_joined):
        fleet.sim.crash("work[6]")
        fleet.sim.run(20)
        for _ in range(6):
            fleet.add("busy", 60)
            fleet.sim.run(0.1)
        fleet.sim.restart("work[6]")
        fleet.sim.run(6.7)
        for index in range(8):
            fleet.add(str(index), 0)
            fleet.sim.run(0.5)
    assert has_joined == [False] * 14


@pytest.mark.parametrize("busy", [0, 5, 9, 10])
def test_partly_busy_workers_need_no_more_time_or_transactions(busy: int) -> None:
    def add(index: int) -> None:
        fleet.add(str(index))
        enqueued_at[str(index)] = fleet.sim.now

    enqueued_at: dict[str, float] = {}
    with threaded_fleet(10, seed=1) as (fleet, _):
        for _ in range(busy):
            fleet.add("busy", 60)
            fleet.sim.run(0.1)
        assert fleet.transactions_for_each(add) <= 5
    assert max(STARTED[name] - at for name, at in enqueued_at.items()) < 0.04


@random_examples(30)
def test_no_worker_acts_more_than_one_wave_later_because_some_are_busy(seed: int) -> None:
    rng = Random(seed)
    for dispatcher in CROWD:
        unaware, inbox = Inbox(dispatcher), Inbox(dispatcher)
        for each in unaware, inbox:
            each.on_heartbeat(CROWD, 0)
            each.add(f"ready {seed} lane", 0)
        inbox.set_busy(is_busy := rng.random() < 0.5)
        for other in rng.choices([*CROWD], k=8):
            inbox.add(f"handled {rng.choice(['busy', 'busy', 'idle'])} {other}", 0)
            assert inbox.due_at <= unaware.due_at + is_busy * MIN_WAVE_NS


def test_free_worker_gets_the_task_that_a_busy_one_has_claimed_and_returned() -> None:
    """A function with a rate has a slot of its own, but still waits for the main thread."""
    with idle_fleet(5) as fleet:
        fleet.client.enqueue_many("work.nap", [("busy", 60)] * 2)
        fleet.sim.run(1)
        for name in map(str, range(30)):
            fleet.client.enqueue("work.mail", name)
            fleet.sim.run(MAX_EXTRA_WAIT_S)
            assert name in STARTED


def test_waits_do_not_add_up_on_a_route_through_busy_servers() -> None:
    class Stage(palm.RegisteredServer):
        def nap(self, seconds: float) -> float:
            time.sleep(seconds)
            return seconds

    route = [f"{name}.nap" for name in "abcde"]
    with Simulation(seed=1) as sim:
        client = sim.client()
        for name in "abcde":
            sim.serve(Stage, name=name, instances=6)
            client.enqueue_many(f"{name}.nap", [60] * 5)
        sim.run(5)
        for _ in range(8):
            task, enqueued_at = client.enqueue(route, 0), sim.now
            task.result()
            assert sim.now - enqueued_at < MAX_EXTRA_WAIT_S


def test_busy_workers_take_one_round_trip_for_each_task() -> None:
    with idle_fleet(6, round_trip_s=0.01) as fleet:
        fleet.client.enqueue_many("work.nap", [(str(index), 0.1) for index in range(300)])
        fleet.sim.run(1)
        starts, round_trips, began_at = len(STARTED), fleet.sim.journal.round_trips, fleet.sim.now
        for _ in range(20):
            fleet.add("later")
            fleet.sim.run(0.05)
        fleet.sim.run(began_at + 2 - fleet.sim.now)
        enqueueing, housekeeping, in_flight = 20, 6 * 4, 6
        for_tasks = fleet.sim.journal.round_trips - round_trips - enqueueing - housekeeping
        assert for_tasks <= len(STARTED) - starts + in_flight


def test_channel_of_earlier_releases_gets_one_notice_for_a_task() -> None:
    """Those releases would search all their queues for any notice that they do not know."""
    texts: list[str] = []
    with idle_fleet(6) as fleet:
        with fleet.sim.journal.transaction() as tx:
            [(namespace,)] = tx.execute("SELECT namespace FROM palm_tasks")
        fleet.sim.journal.subscribe(work_channel(namespace, "work"), texts.append)
        fleet.add("plain")
        fleet.sim.run(1)
    assert len(texts) == 1


def test_others_know_the_next_due_time_if_the_worker_that_fired_is_killed() -> None:
    with idle_fleet(6) as fleet:
        sim = fleet.sim
        sim.run(2.1 - sim.now % 2)  # the next sweep would find the task too late
        fleet.add("first", delay=0.2)
        fleet.add("second", delay=0.8)
        due_at = sim.now + 0.8
        sim.run(0.6)
        for index in range(5):
            sim.crash(f"work[{index}]")
        sim.run(2)
    assert STARTED["second"] - due_at <= MAX_EXTRA_WAIT_S


def test_late_receipt_does_not_drop_the_notice_of_a_task_that_is_ready_again() -> None:
    sender, receiver = Inbox("a"), Inbox("b")
    sender.on_heartbeat({"a": Member("work", 0, None, {}, ()), **CROWD}, 0)  # it has no peers, so it acts at once
    receiver.on_heartbeat(CROWD, 0)
    for inbox in sender, receiver, receiver:
        inbox.add("ready 1 lane", 0)
    sender.take(0, is_idle=True)
    [id] = sender.take_unanswered(0)
    receiver.add(f"handled {id}", 0)
    assert receiver.take(10**9, is_idle=True) == ["ready 1 lane"]


def test_worker_listens_only_once_it_has_reached_the_journal() -> None:
    with idle_fleet(1) as fleet, patch.object(fleet.sim.journal, "subscribe") as subscribe:
        fleet.sim.journal_down(3)
        fleet.sim.scale("work", 2)
        fleet.sim.run(2)
        assert not subscribe.called
        fleet.sim.run(2)
        assert subscribe.call_count == 1


@random_examples(4)
def test_failing_worker_gets_at_most_twice_its_share_of_the_tasks(seed: int) -> None:
    """The healthy workers are busy and have free slots, so the failing one is the only one that is idle."""
    rng = Random(seed)
    workers = rng.choice([5, 8])
    instances = []

    class Threads(palm.RegisteredServer):
        def on_start(self) -> None:
            instances.append(self)

        @palm.function(concurrency=8)
        def nap(self, task: tuple[str, float]) -> None:
            if self is instances[0]:
                raise OSError("this worker's disk is full")
            time.sleep(task[1])

    with Simulation(seed=seed) as sim:
        fleet = Fleet(sim, workers, 0, is_django=False, server=Threads)
        for index in range(8 * workers):
            fleet.add(str(index), 60)
            sim.run(rng.uniform(0.2, 0.7))
        assert len(fleet.client.tasks(state="failed")) <= 16
