"""A state machine that mixes every option, operation and fault of tasks in the simulator.

`PALM_ALL_EXAMPLES=yes` makes it a long run.
"""

from __future__ import annotations

import os
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import partial

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import palm
from palm.errors import BadRequest, JournalError, NoSuchTask
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks import blocking, explanations
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.tasks.invariants import LEASE_S, Fault, History, Order, Sample
from tests.tasks.steps import on_table
from tests.tasks.workload import FUNCTIONS, Worker

WORKERS = ("front[0]", "front[1]", "back[0]")
DRAIN_S = 35
MAX_LAG_ROUND_TRIPS = 30
"""How many round trips a dispatcher may need to finish its other work, and then to act on a change."""
CI_EXAMPLES = 30
"""Each costs about a second of CPU time."""

STAGES = st.builds("{}.{}".format, st.sampled_from(["front", "front", "back"]), st.sampled_from(FUNCTIONS))
ROOMY_STAGES = st.sampled_from(["front.waits", "front.waits", "back.pooled", "front.timed_pool", "back.plain"])
SECONDS = st.sampled_from([0, 0.02, 1, 4, 9, 40])
LIMIT = st.sampled_from([None, 1, 2, 2, 3])
PICK = st.integers(0, 3)
WORKER = st.sampled_from(WORKERS)
OUTAGE = st.sampled_from([0.002, 1, 8, 40])
ROUND_TRIP_MS = st.sampled_from([0, 0, 200]) | st.integers(0, 200)


class Observed(Worker):
    machine: Tasks

    def _log(self, **fields: object) -> None:
        Observed.machine.on_log(time.time(), current_process(), fields)


class Tasks(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.exits = ExitStack()
        self.history = History()
        self.overtaken: list[str] = []
        self.twins: dict[tuple[str, ...], list[str]] = defaultdict(list)
        """For each route, the unique tasks that may absorb others."""
        self.paused: list[str] = []
        self.acknowledged: dict[str, float] = {}
        """When `enqueue` has returned each task that is kept for good."""

    @initialize(seed=st.integers(0, 1_000), has_faults=st.booleans(), round_trip_ms=ROUND_TRIP_MS)
    def start(self, seed: int, has_faults: bool, round_trip_ms: int) -> None:
        Observed.machine, self.has_faults = self, has_faults
        self.sim = self.exits.enter_context(Simulation(seed=seed))
        self.sim.serve(Observed, name="front", instances=2)
        self.sim.serve(Observed, name="back")
        self.client, self.impatient = self.sim.client(), self.sim.client(timeout=3)
        self.client.enqueue("front.plain", {"seconds": [0]}, id="first").result()
        self.move_journal(round_trip_ms)

    def move_journal(self, round_trip_ms: int) -> None:
        """Put the journal at a distance from the workers. The model stays near, so its own times are exact."""
        journal, travel = self.sim.journal, self.sim.journal._travel

        def travel_if_worker(process, round_trips: float) -> None:
            if process is not None and process.name.startswith(("front[", "back[", "django[")):
                travel(process, round_trips)

        journal.round_trip_ns, journal._travel = round_trip_ms * 1_000_000, travel_if_worker
        self.history.lag_s = MAX_LAG_ROUND_TRIPS * round_trip_ms / 1000

    @property
    def now(self) -> float:
        return EPOCH_NS / 1e9 + self.sim.now

    def on_log(self, at: float, process, fields: dict) -> None:
        if fields["event"] == "enter":
            process.at_end(lambda: self.history.end_process(process.label, self.now))
            sql = "SELECT state, attempts, started_at FROM palm_tasks WHERE id = ?"
            [row] = self.query(sql, fields["task"]) or [("deleted",)]
            fields |= {"row": row, "process": process.label, "worker": process.name.partition("/")[0]}
            self.overtaken += self.unclaimed_before(fields["task"], at)
        self.history.add(at=at, **fields)

    def unclaimed_before(self, name: str, at: float) -> list[str]:
        """List the older tasks with this one's key that have never been claimed, unless it has started before."""
        is_first = not any(run.task == name for run in self.history.runs.values())
        # Limit in docs/tasks.md: "A replayed task can run after later tasks of its key."
        # Limit in docs/guarantees.md: "A task's stage runs again if its claim or its outcome was lost, even
        # if it is `at_most_once` or has a key."
        if not is_first or self.was_any_replayed(name) or self.history._had("rollback", None, at - LEASE_S, at):
            return []
        sql = (
            "SELECT old.id FROM palm_tasks AS old, palm_tasks AS new WHERE new.id = ? AND old.key = new.key "
            "AND old.number < new.number AND old.dispatcher IS NULL AND old.finished_at IS NULL"
        )
        return [f"{name} started before {older} was claimed" for (older,) in self.query(sql, name)]

    def was_any_replayed(self, name: str) -> bool:
        """Whether a task with this one's key was replayed, which puts it back in line behind later ones."""
        key = self.history._order(name).key
        same_key = [other for other, order in self.history.orders.items() if order.key == key]
        return any(self.history._replayed(other, 0, self.now) for other in same_key)

    def query(self, sql: str, *values: object) -> list[tuple]:
        """Read the journal at once, whatever its faults."""
        return self.sim.journal._connection._raw.execute(sql, values).fetchall()

    def recent(self, pick: int) -> str:
        return [*self.history.orders][::-1][pick % len(self.history.orders)]

    # -- operations ---------------------------------------------------------------------------------------------------

    @rule(
        stages=st.lists(st.tuples(STAGES, SECONDS), min_size=1, max_size=3),
        count=st.sampled_from([1, 1, 2, 3]),
        raises=st.none() | st.integers(0, 2),
        key=st.sampled_from([None, "k", "k", "j"]),
        after=st.lists(PICK, max_size=2),
        options=st.fixed_dictionaries(
            {},
            optional={
                "priority": st.just(5),
                "delay": st.just(2),
                "expires": st.just(20),
                "keep": st.just(3),
                "limit": LIMIT,
            },
        ),
    )
    def enqueue(self, stages, count: int, raises, key, after: list[int], options: dict) -> None:
        route, seconds = map(list, zip(*stages, strict=True))
        parents = tuple({self.recent(pick): None for pick in after if self.history.orders})
        options = options if key else options | {"limit": None}
        for _ in range(count):
            name = f"task {len(self.history.orders)}"
            order = {"name": name, "seconds": seconds, "raises": raises, "parents": parents, "owner": name}
            order["reports"] = count < 4  # some must stay quick enough to be claimed ahead
            self.history.orders[name] = Order(route, key, parents, options.get("limit") or 1)
            with suppress(JournalError, NoSuchTask):
                self.client.enqueue(route, order, id=name, key=key, after=parents, headers={"owner": name}, **options)
                if "keep" not in options:
                    self.acknowledged[name] = self.now

    @rule(
        tasks=st.lists(st.tuples(ROOMY_STAGES, st.sampled_from([0, 1, 4]), LIMIT), min_size=2, max_size=4),
        count=st.sampled_from([1, 2, 4]),
    )
    def enqueue_with_limits(self, tasks, count: int) -> None:
        for stage, seconds, limit in tasks:
            self.enqueue([(stage, seconds)], count, None, "k", [], {"limit": limit})
        self.watch(0.1)

    @rule(operation=st.sampled_from(["delete", "delete", "cancel", "cancel replay"]), limit=st.sampled_from([2, 3]))
    def end_a_running_task_of_a_full_key(self, operation: str, limit: int) -> None:
        self.enqueue([("front.waits", 4)], limit + 2, None, f"key {len(self.history.orders)}", [], {"limit": limit})
        self.sim.run(0.5)
        self.operate(2, operation)
        self.watch(0.1)

    @rule(limits=st.permutations([2, 3, 3]))
    def fill_a_key_with_different_limits(self, limits: list[int]) -> None:
        key = f"key {len(self.history.orders)}"
        for limit in limits:
            self.enqueue([("front.waits", 4)], 1, None, key, [], {"limit": limit})
        self.watch(0.5)

    @rule(limit=st.sampled_from([None, None, 2]), stage=st.sampled_from(["front.waits", "back.pooled"]))
    def replay_while_the_owner_waits_for_a_retry(self, limit, stage: str) -> None:
        key, owners = f"key {len(self.history.orders)}", limit or 1
        self.enqueue([(stage, 0)], 1, 0, key, [], {"limit": limit})
        self.enqueue([("front.retried", 0)], owners, 0, key, [], {"limit": limit})
        self.sim.run(0.2 + self.history.lag_s / 2)
        is_waiting = "SELECT 1 FROM palm_tasks WHERE key = ? AND state = 'scheduled' AND failed_tries > 0"
        if len(self.query(is_waiting, key)) == owners:
            self.history.reach("a task is replayed while its key's owner waits for a retry")
        self.operate(owners, "replay")

    @rule(
        stages=st.lists(st.sampled_from(["front.retried", "front.plain", "back.waits"]), min_size=1, max_size=2),
        variants=st.lists(st.sampled_from([{}, {"delay": 2}, {"key": "k"}, {"after": None}]), min_size=1, max_size=2),
        pause_s=st.sampled_from([1.2, 1.2, 0.1, 3]),
    )
    def enqueue_unique(self, stages: list[str], variants: list[dict], pause_s: float) -> None:
        """Enqueue the same task beside one that will expire, and again while it runs or waits for its next step."""
        order = {"seconds": [1] * len(stages), "raises": 0 if stages[0] == "front.retried" else None}
        for options, wait_s in ({"delay": 2, "expires": 1}, 0), *((one, 0) for one in variants), ({}, 0), ({}, pause_s):
            self.sim.run(wait_s)
            parents = (self.recent(0),) if "after" in options else ()
            with suppress(JournalError, NoSuchTask):
                self.add_unique(stages, order, options | {"after": parents})

    @rule()
    def enqueue_unique_during_a_retry(self) -> None:
        for wait_s in 0, 1.2 + self.history.lag_s / 3:
            self.sim.run(wait_s)
            with suppress(JournalError):
                self.add_unique(["front.retried"], {"seconds": [1], "raises": 0}, {"after": ()})

    def add_unique(self, route: list[str], order: dict, options: dict) -> None:
        name, called_at, twins = f"task {len(self.history.orders)}", self.now, self.twins[tuple(route)]
        self.history.orders[name] = Order(route, options.get("key"), options["after"])
        if "expires" not in options and not options["after"]:
            twins.append(name)
        unclaimed = "SELECT 1 FROM palm_tasks WHERE id = ? AND dispatcher IS NULL AND finished_at IS NULL"
        waiting = [twin for twin in twins if self.query(unclaimed, twin)]
        id = self.client.enqueue(route, order, id=name, unique="product", **options).id
        if id != name:
            self.history.reach("a waiting task absorbs an enqueue")
            assert id in twins and not options["after"], f"{id} absorbed {name}"
            for run in self.history._runs_by_task()[id]:
                assert run.start >= called_at or self.history._may_have_lost_claim(run), f"{run} absorbed {name}"
            self.history.absorbed.append((id, called_at))
        elif not options["after"]:
            assert not any(self.query(unclaimed, twin) for twin in waiting), f"{name} was added beside {waiting}"
            if any(self.query("SELECT 1 FROM palm_tasks WHERE id = ? AND failed_tries > 0", twin) for twin in twins):
                self.history.reach("a unique task is enqueued while its twin is being retried")

    @rule(stage=STAGES, seconds=SECONDS, key=st.sampled_from([None, "k"]))
    def enqueue_one(self, stage: str, seconds: float, key) -> None:
        self.enqueue([(stage, seconds)], 1, None, key, [], {})

    @rule(first=SECONDS, second=SECONDS)
    def enqueue_chord(self, first: float, second: float) -> None:
        for seconds in first, second:
            self.enqueue([("front.waits", seconds)], 1, None, None, [], {"keep": 3})
        self.enqueue([("back.pooled", 0)], 1, None, None, [0, 1], {})

    @rule(stage=STAGES, seconds=SECONDS)
    def enqueue_slow_after_quick(self, stage: str, seconds: float) -> None:
        self.enqueue([(stage, 0)], 12, None, None, [], {"delay": 1})
        self.enqueue([(stage, seconds)], 3, None, None, [], {"delay": 0.95})

    @rule(stage=STAGES, seconds=st.sampled_from([0, 4, 9]))
    def schedule(self, stage: str, seconds: float) -> None:
        with suppress(JournalError):
            self.client.every("*/5 * * * * *", stage, {"seconds": [seconds]}, name="tick", overlap=False)

    @rule(stage=STAGES, seconds=st.sampled_from([0, 1, 4]))
    def call(self, stage: str, seconds: float) -> None:
        with suppress(palm.PalmError):
            self.client.call(stage, {"name": "call", "seconds": [seconds]}, timeout=0.5)

    @precondition(lambda self: self.history.orders)
    @rule(pick=PICK, operations=st.sampled_from(["cancel", "delete", "replay", "replay", "cancel replay"]))
    def operate(self, pick: int, operations: str) -> None:
        name = self.recent(pick)
        for operation in operations.split():
            if operation == "replay":
                self.history.operations[name].append((operation, self.now))
            with suppress(JournalError, NoSuchTask, BadRequest):
                if getattr(self.client.task(name), operation)() is not False:
                    self.history.operations[name].append((operation, self.now))

    @rule(target_name=st.sampled_from(["back", "front.plain"]))
    def pause_or_resume(self, target_name: str) -> None:
        with suppress(JournalError):
            if target_name in self.paused:
                on_table(self.client, TaskTable.resume, target_name)
                self.paused.remove(target_name)
            else:
                self.paused.append(target_name)
                on_table(self.client, TaskTable.pause, target_name)

    @rule(seconds=st.sampled_from([0.001, 0.1, 1, 3, 10, 30]))
    def advance(self, seconds: float) -> None:
        self.sim.run(seconds)

    @rule(seconds=st.sampled_from([0, 1, 5]))
    def watch(self, seconds: float) -> None:
        self.sim.run(seconds)
        with suppress(JournalError):
            before = self.sample()
            self.sim.run(1 + self.history.lag_s)
            holders = on_table(self.client, explanations.holders)
            after = self.sample()
            self.history.check_progress(before, after)
            self.history.check_reports(after)
            self.history.check_holders(before, after, {holder.key for holder in holders})

    def sample(self) -> Sample:
        tasks = {info.id: info for info in self.client.tasks(limit=1_000)}
        self.history.observe(tasks)
        return Sample(self.now, tasks, [*self.paused], {name: name.partition("[")[0] for name in WORKERS})

    # -- faults -------------------------------------------------------------------------------------------------------

    faulty = precondition(lambda self: self.has_faults)

    def note(self, kind: str, worker: str | None, seconds: float) -> None:
        self.history.faults.append(Fault(kind, worker, self.now, self.now + seconds))

    @faulty
    @rule(worker=WORKER)
    def kill(self, worker: str) -> None:
        self.note("kill", worker, 0)
        self.sim.restart(worker)

    @faulty
    @rule(worker=WORKER)
    def drain(self, worker: str) -> None:
        self.note("drain", worker, DRAIN_S + 45)  # it may be frozen
        instance, faults, index = self.sim.instance(worker), self.history.faults, len(self.history.faults) - 1

        def restart() -> None:
            faults[index] = faults[index]._replace(end=self.now)
            if not instance.is_up:
                self.sim.cluster.start(instance)

        self.sim.cluster.drain(instance, restart)

    @faulty
    @rule(worker=WORKER, seconds=st.sampled_from([1, 8, 45]))
    def freeze(self, worker: str, seconds: float) -> None:
        self.note("freeze", worker, seconds)
        self.sim.freeze(worker, seconds)

    @faulty
    @rule(function=st.sampled_from(["plain", "waits", "child"]), key=st.sampled_from([None, "j"]))
    def freeze_a_running_task(self, function: str, key) -> None:
        """Freeze the task's worker until another has finished the task, and then let it continue."""
        self.enqueue([(f"front.{function}", 4)], 1, None, key, [], {})
        self.sim.run(1)
        for worker in {run.worker for run in self.history.runs.values() if run.task == self.recent(0)}:
            self.freeze(worker, 20)
            self.watch(25)

    @faulty
    @rule(worker=WORKER, seconds=OUTAGE)
    def lose_registry(self, worker: str, seconds: float) -> None:
        self.note("registry", worker, seconds)
        self.sim.cut(f"{worker} <-> registry", seconds)

    @faulty
    @rule(seconds=OUTAGE, after_s=st.sampled_from([0, 0.001, 0.003, 1]))
    def lose_journal(self, seconds: float, after_s: float) -> None:
        self.note("journal", None, after_s + seconds)
        self.sim.at(self.sim.now + after_s, partial(self.sim.journal_down, seconds))

    @faulty
    @rule(seconds=st.sampled_from([0.01, 0.3, 3]))
    def lose_commits(self, seconds: float) -> None:
        if not any(fault.kind == "rollback" and fault.end >= self.now for fault in self.history.faults):
            self.note("rollback", None, seconds)
            self.sim.inject("journal.lose-commits", seconds=seconds)

    @faulty
    @rule(seconds=st.sampled_from([1, 8, 40]), then=st.sampled_from(["catch-up", "promote"]), stage=STAGES)
    def lose_standby(self, seconds: float, then: str, stage: str) -> None:
        """Retry an enqueue while the synchronous standby is cut off. A task that was acknowledged must survive."""
        self.note("journal", None, seconds)
        self.sim.inject("journal.standby-down", seconds=seconds, then=then)
        name, ends_at = f"task {len(self.history.orders)}", self.now + seconds
        self.history.orders[name] = Order([stage])
        order, is_acknowledged = {"name": name, "seconds": [0], "owner": name}, False
        for _ in range(3):
            with suppress(JournalError):
                self.impatient.enqueue(stage, order, id=name, headers={"owner": name})
                is_acknowledged = True
                break
        self.sim.run(max(0, ends_at - self.now) + 0.001)
        # Limit in docs/guarantees.md: "A lost enqueue, retry or cancellation stays lost."
        rollbacks = [fault.end for fault in self.history.faults if fault.kind == "rollback"]
        if is_acknowledged and max(rollbacks, default=0) < ends_at - seconds:
            assert self.query("SELECT 1 FROM palm_tasks WHERE id = ?", name), f"{name} was acknowledged, but is lost"

    # -- checks -------------------------------------------------------------------------------------------------------

    @invariant()
    def history_is_allowed(self) -> None:
        self.history.check()
        assert not self.overtaken

    def teardown(self) -> None:
        with self.exits:
            if hasattr(self, "client") and sys.exc_info()[0] is None:
                self.heal_and_check()

    def heal_and_check(self) -> None:
        """After the last fault, every task ends and no claim remains."""
        self.sim.run(max([0, *(fault.end + 1 - self.now for fault in self.history.faults if fault.kind != "drain")]))
        self.client.unschedule("tick")
        on_table(self.client, TaskTable.resume)
        self.paused.clear()
        held = "SELECT id FROM palm_tasks WHERE finished_at IS NULL OR holder IS NOT NULL OR key_holder IS NOT NULL"
        for _ in range(400):
            if not self.query(held) and all(run.end <= self.now for run in self.history.runs.values()):
                break
            self.watch(9)
        assert not self.query(held), "tasks have not ended, or are still held"
        for info in self.sample().tasks.values():
            with suppress(NoSuchTask):
                result = self.client.task(info.id).result(returns=dict) if info.state == "done" else None
                self.history.check_outcome(info, result)
        for name, at in self.acknowledged.items():
            is_stored = self.query("SELECT 1 FROM palm_tasks WHERE id = ?", name)
            assert is_stored or self.history.operations[name] or self.history.may_be_lost(at), f"{name} is lost"
        self.history.check_absorbed()
        self.history_is_allowed()


TestTasks = Tasks.TestCase
TestTasks.settings = settings(
    max_examples=1_000 if os.environ.get("PALM_ALL_EXAMPLES") else CI_EXAMPLES,
    stateful_step_count=25,
    suppress_health_check=list(HealthCheck),
)
TestTasks.pytestmark = [
    pytest.mark.reaches(
        "a task is replayed while its key's owner waits for a retry",
        "a key is at its limit",
        "tasks with different limits run together",
        "a function of an ended task holds one of several slots",
        "a waiting task absorbs an enqueue",
        "a unique task is enqueued while its twin is being retried",
        "a try starts with a checkpoint",
        "a worker that was taken over sets progress",
    )
]


@pytest.mark.long
def test_model_finds_a_replay_that_takes_the_key_of_a_task_between_two_tries(monkeypatch: pytest.MonkeyPatch) -> None:
    occupants = "AND finished_at IS NULL AND is_blocked = 0 "
    assert blocking.SPARE_SLOTS.count(occupants) == 1
    planted = blocking.SPARE_SLOTS.replace(occupants, f"{occupants}AND (task.attempts = 0 OR state <> 'scheduled') ")
    monkeypatch.setattr(blocking, "SPARE_SLOTS", planted)
    as_in_ci = settings(TestTasks.settings, max_examples=CI_EXAMPLES, phases=[Phase.generate])
    with pytest.raises(AssertionError, match="was taken by"):
        run_state_machine_as_test(Tasks, settings=as_in_ci)
