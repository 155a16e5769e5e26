"""The rules by which dispatchers share a journal: who counts as dead, whose schedules fire, and who may use a rate.

Each model calls the SQL directly, on a clock of its own, while dispatchers come and go.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from itertools import count, pairwise
from math import inf
from random import Random

import pytest

from palm.journal.pool import PooledJournal
from palm.ports.journal import Journal
from palm.tasks.declared_schedules import Declarations, DeclaredSchedule
from palm.tasks.django_rates import CATCH_UP_S, Rates
from palm.tasks.requests import NewTask, request_for
from palm.tasks.roster import Roster
from palm.tasks.schedules import Schedules, next_schedule_at
from palm.tasks.transaction import TaskTransaction, task_transaction
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach
from tests.tasks.table_dispatcher import Clock, MemoryDatabase, own_clock, start_afresh

__all__ = ["own_clock"]  # a fixture
pytestmark = pytest.mark.usefixtures("own_clock")


@pytest.fixture(scope="module")
def journal() -> Iterator[Journal]:
    with closing(PooledJournal(MemoryDatabase())) as opened:
        yield opened


def transaction(journal: Journal) -> AbstractContextManager[TaskTransaction]:
    return task_transaction(journal, "palm")


# -- who counts as dead -----------------------------------------------------------------------------------------------


@dataclass
class Other:
    roster: Roster
    server: str
    is_beating: bool = True
    seen_at: float = 0
    silent_s: float | None = None
    """For how long the observer has watched it stay silent, or None if the observer has yet to see its heartbeat."""
    exits_at: float = inf


@pytest.mark.reaches("unregistered", "silent", "exited", "a heartbeat arrives just before the removal")
@random_examples(25)
def test_dispatcher_is_removed_exactly_when_it_counts_as_dead(journal: Journal, seed: int) -> None:
    start_afresh(journal)
    rng, observer, ids = Random(seed), Roster("mail", "observer", ""), map(str, count())
    others, registered, silence_rate = dict[str, Other](), set[str](), rng.choice([0.02, 0.2])
    dead: dict[str, float] = {}

    def beat(other: Other) -> None:
        other.seen_at, other.silent_s = Clock.now, None
        with transaction(journal) as tx:
            tx.run(other.roster.beat(tx, [], {}, [], {}))

    for _ in range(40):
        gap_s = rng.choice([1, 2, 2, 2, 2, 4, 40])
        Clock.now += gap_s
        if len(others) < 2:
            id, server = next(ids), rng.choice(["mail", "mail", "post"])
            beat(others.setdefault(id, Other(Roster(server, id, ""), server)))
            registered |= {id} if rng.random() < 0.5 else set()
        if rng.random() < 0.03:  # an error, after which no silence counts
            observer.forget_silences()
            for other in others.values():
                other.silent_s = None
        known = {id: other for id, other in others.items() if other.silent_s is not None}
        registry = rng.choice([registered, registered, None])
        causes = {id: cause for id, other in known.items() if (cause := cause_of_death(id, other, registry))}
        for id in dead:  # one that has escaped its removal is judged again after the observer's next heartbeat
            causes.pop(id, None)
        dead = observer.find_dead(lambda registry=registry: registry)
        assert {id for id in dead if id in known} == causes.keys()

        for id, other in others.items():
            if other.is_beating or (id in dead and other.exits_at == inf and rng.random() < 0.2):
                reach("a heartbeat arrives just before the removal" if id in dead else "a heartbeat")
                beat(other)
                other.is_beating = rng.random() > 0.2
            if other.is_beating and rng.random() < silence_rate:
                other.is_beating, other.exits_at, other.silent_s = False, Clock.now + 3, None
                with transaction(journal) as tx:
                    other.roster.leave(tx, holds_claims=True)
        with transaction(journal) as tx:
            tx.run(observer.beat(tx, [], {}, [], {}))
            observer.remove(tx, dead)
            listed = {id for (id,) in tx.execute("SELECT id FROM palm_dispatchers WHERE id <> 'observer'")}
        for id, other in list(others.items()):
            if id in causes and other.silent_s is not None:
                reach(causes[id])
                del others[id]
            else:  # a long gap is a stall of the journal, and counts as one interval
                other.silent_s = 0 if other.silent_s is None else other.silent_s + (gap_s if gap_s <= 4 else 2)
        assert listed == others.keys()


def cause_of_death(id: str, other: Other, registry: set[str] | None) -> str:
    if Clock.now >= other.exits_at:
        return "exited"
    if other.silent_s >= 30:
        return "silent"
    is_late = other.silent_s > 3 and (Clock.now - other.seen_at >= 5 or other.exits_at < inf)
    is_unregistered = other.server == "mail" and registry is not None and id not in registry
    return "unregistered" if is_late and is_unregistered else ""


# -- whose schedules fire ---------------------------------------------------------------------------------------------


@dataclass
class Worker:
    id: str
    owner: str
    crons: dict[str, str]
    declarations: Declarations
    seen_at: float = 0


@pytest.mark.reaches("a schedule outlives its last worker", "an older definition returns")
@random_examples(25)
def test_declared_schedules_are_those_of_the_live_workers(journal: Journal, seed: int) -> None:
    start_afresh(journal)
    rng, workers, silent = Random(seed), list[Worker](), list[Worker]()
    stored: dict[str, tuple[str, str]] = {}
    """The owner and the cron expression of each schedule."""

    def is_declared(name: str) -> bool:
        live = [worker for worker in workers + silent if worker.seen_at > Clock.now - 60]
        return any((worker.owner, worker.crons.get(name)) == stored[name] for worker in live)

    for number in range(25):
        Clock.now += rng.choice([2, 2, 30])
        is_new = len(workers) < rng.randint(1, 3)
        if is_new:
            owner = rng.choice(["default", "default", "other"])
            crons = {f"{owner} {name}": rng.choice(["@daily", "@weekly"]) for name in rng.sample("abc", 2)}
            workers.append(Worker(str(number), owner, crons, declare(owner, crons)))
        worker = workers[-1] if is_new else rng.choice(workers)
        worker.seen_at = Clock.now
        with transaction(journal) as tx:
            tx.run(Roster("django", worker.id, "").beat(tx, [], {}, [], {}))
            tx.run(worker.declarations.read(tx))
            worker.declarations.reconcile(tx, worker.id)
            fires = tx.run(next_schedule_at(tx, "django", worker.declarations.text)) < inf
        worker.declarations.on_committed()

        for name, cron in worker.crons.items():
            if name in stored and not is_new and not is_declared(name):
                reach("an older definition returns")
            if is_new or name not in stored or not is_declared(name):
                stored[name] = worker.owner, cron
        for name in [name for name in stored if stored[name][0] == worker.owner and not is_declared(name)]:
            reach("a schedule outlives its last worker")
            del stored[name]
        assert {one.name: one.cron for one in Schedules(journal, "palm").all()} == {
            n: c for n, (_, c) in stored.items()
        }
        assert fires == any(stored[name][1] == cron for name, cron in worker.crons.items())
        if rng.random() < 0.3:
            silent.append(workers.pop(rng.randrange(len(workers))))


def declare(owner: str, crons: dict[str, str]) -> Declarations:
    declarations = Declarations(owner, crons)
    for name, cron in crons.items():
        declarations.add(DeclaredSchedule(name, cron, "UTC", request_for("django.run"), NewTask("", "", b"{}"), True))
    return declarations


# -- who may use a rate -----------------------------------------------------------------------------------------------


@random_examples(8)
def test_workers_with_a_backlog_start_tasks_at_their_rate(journal: Journal, seed: int) -> None:
    start_afresh(journal)
    rng, poll_s = Random(seed), 1 / 16
    workers = {str(number): Rates("django") for number in range(rng.randint(1, 3))}
    rates, starts = {"a": rng.choice([1, 2, 4]), "b": 0.5}, {"a": [], "b": []}
    with transaction(journal) as tx:
        for id in workers:
            tx.run(Roster("django", id, "").beat(tx, [], {}, [], {}))
        tx.run(Roster("other", "other", "").beat(tx, [], {}, [], {}))
    idle_step = rng.randrange(50)
    for step in range(round(7 / poll_s)):
        Clock.now += 2 if step == idle_step else poll_s  # unused time is not saved up for a burst
        if rng.random() < 0.03:  # a restart
            workers[rng.choice(list(workers))] = Rates("django")
        with transaction(journal) as tx:
            for worker in workers.values():  # all read before any writes, as concurrent transactions can
                tx.run(worker.load(tx))
            for worker in workers.values():
                allowed = {name for name, rate in rates.items() if worker.next_start(tx, name, rate) <= tx.now}
                for name in allowed:
                    worker.spend(tx, name, rates[name])
                for name in allowed - tx.run(worker.store(tx)):
                    starts[name].append(tx.now)
    for name, rate in rates.items():
        *gaps, _ = sorted(later - earlier for earlier, later in pairwise(starts[name]))
        assert 1 / rate - CATCH_UP_S <= gaps[0] and gaps[-1] == 1 / rate
