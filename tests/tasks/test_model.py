"""A state machine that mixes every option, operation and fault of tasks in the simulator.

`PALM_ALL_EXAMPLES=yes` makes it a long run.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import palm
from palm.errors import BadRequest, JournalError, NoSuchTask
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.tasks.invariants import Fault, History, Order, Sample
from tests.tasks.steps import on_table
from tests.tasks.workload import FUNCTIONS, Worker

WORKERS = ("front[0]", "front[1]", "back[0]")
DRAIN_S = 35

STAGES = st.builds("{}.{}".format, st.sampled_from(["front", "front", "back"]), st.sampled_from(FUNCTIONS))
SECONDS = st.sampled_from([0, 0.02, 1, 4, 9, 40])
PICK = st.integers(0, 3)
WORKER = st.sampled_from(WORKERS)
OUTAGE = st.sampled_from([0.002, 1, 8, 40])


class Observed(Worker):
    machine: Tasks

    def _log(self, **fields: object) -> None:
        Observed.machine.on_log(time.time(), current_process(), fields)


class Tasks(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.exits = ExitStack()
        self.history = History()
        self.paused: list[str] = []

    @initialize(seed=st.integers(0, 1_000), has_faults=st.booleans())
    def start(self, seed: int, has_faults: bool) -> None:
        Observed.machine, self.has_faults = self, has_faults
        self.sim = self.exits.enter_context(Simulation(seed=seed))
        self.sim.serve(Observed, name="front", instances=2)
        self.sim.serve(Observed, name="back")
        self.client, self.impatient = self.sim.client(), self.sim.client(timeout=3)
        self.client.enqueue("front.plain", {"seconds": [0]}, id="first").result()

    @property
    def now(self) -> float:
        return EPOCH_NS / 1e9 + self.sim.now

    def on_log(self, at: float, process, fields: dict) -> None:
        if fields["event"] == "enter":
            process.at_end(lambda: self.history.end_process(process.label, self.now))
            sql = "SELECT state, attempts, started_at FROM palm_tasks WHERE id = ?"
            [row] = self.query(sql, fields["task"]) or [("deleted",)]
            fields |= {"row": row, "process": process.label, "worker": process.name.partition("/")[0]}
        self.history.add(at=at, **fields)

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
            optional={"priority": st.just(5), "delay": st.just(2), "expires": st.just(20), "keep": st.just(3)},
        ),
    )
    def enqueue(self, stages, count: int, raises, key, after: list[int], options: dict) -> None:
        route, seconds = map(list, zip(*stages, strict=True))
        parents = tuple({self.recent(pick): None for pick in after if self.history.orders})
        for _ in range(count):
            name = f"task {len(self.history.orders)}"
            order = {"name": name, "seconds": seconds, "raises": raises, "parents": parents, "owner": name}
            self.history.orders[name] = Order(route, key, parents)
            with suppress(JournalError, NoSuchTask):
                self.client.enqueue(route, order, id=name, key=key, after=parents, headers={"owner": name}, **options)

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
            self.sim.run(1)
            holders = on_table(self.client, TaskTable.holders)
            after = self.sample()
            self.history.check_progress(before, after)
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
        instance = self.sim.instance(worker)
        self.sim.cluster.drain(instance, lambda: instance.is_up or self.sim.cluster.start(instance))

    @faulty
    @rule(worker=WORKER, seconds=st.sampled_from([1, 8, 45]))
    def freeze(self, worker: str, seconds: float) -> None:
        self.note("freeze", worker, seconds)
        self.sim.freeze(worker, seconds)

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
        rollbacks = [fault.end for fault in self.history.faults if fault.kind == "rollback"]
        if is_acknowledged and max(rollbacks, default=0) < ends_at - seconds:
            assert self.query("SELECT 1 FROM palm_tasks WHERE id = ?", name), f"{name} was acknowledged, but is lost"

    # -- checks -------------------------------------------------------------------------------------------------------

    @invariant()
    def history_is_allowed(self) -> None:
        self.history.check()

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
        self.history.check()


TestTasks = Tasks.TestCase
TestTasks.settings = settings(
    max_examples=400 if os.environ.get("PALM_ALL_EXAMPLES") else 12,
    stateful_step_count=25,
    suppress_health_check=list(HealthCheck),
)
