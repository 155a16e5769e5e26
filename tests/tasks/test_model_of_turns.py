"""A model that knows the exact state of every task, given its `key`, `limit`, `after` and `unique`.

A function runs until the model ends it, and the worker always has a free slot. Only the journal's rules can therefore
hold a task back. `test_model.py` has the faults and the timing.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from random import Random

import pytest

import palm
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

POLL_S, SETTLE_S = 0.1, 0.3
MAX_TASKS = 24
KEYS = ["k", "k", "k", "j", None]
LIMITS = [None, 2, 3, 3]
OPERATIONS = ["cancel replay", "cancel replay", "cancel", "delete", "replay"]

GATES: dict[str, str] = {}
"""The tasks whose functions are running, each with "wait", or with how it is to end."""


class Gated(palm.RegisteredServer):
    @palm.function(concurrency=MAX_TASKS)
    def run(self, payload: int) -> None:
        id = self.message.id
        assert id not in GATES, "two runs of one task overlap"
        GATES[id] = "wait"
        while GATES[id] == "wait":
            time.sleep(POLL_S)
        if GATES.pop(id) == "raise":
            raise ValueError(id)


@dataclass(eq=False)
class Task:
    """`state` is a public state, or "deleted". `parents` are those that have not been done yet."""

    id: str
    key: str | None
    limit: int
    parents: list[Task]
    twin_of: tuple[str, int] | None
    state: str = "waiting"
    error: type | None = None
    has_started: bool = False
    is_executing: bool = False


class Turns:
    def __init__(self, sim: Simulation, rng: Random) -> None:
        self.sim, self.rng = sim, rng
        self.tasks: list[Task] = []
        GATES.clear()
        sim.serve(Gated, name="gated", instances=rng.randint(1, 2))
        self.client = sim.client()
        sim._let_servers_start()
        self.client.enqueue("gated.run", 0, id="first")
        sim.run(3)  # until the dispatchers have started
        self.tasks.append(Task("first", None, 1, [], None))
        self.settle()

    # -- the plain implementation -------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Fail and start every task that should be. One pass is enough, because a task waits only for older ones."""
        keys_in_demand = set[str | None]()
        started: list[Task] = []
        for task in self.in_state("waiting"):
            task.parents = [parent for parent in task.parents if parent.state != "done"]
            if any(parent.state in ("failed", "deleted") for parent in task.parents):
                task.state, task.error = "failed", palm.DependencyFailed
            elif task.parents or task.key in keys_in_demand or not self.has_slot(task):
                if any(other.key == task.key and other.limit > task.limit for other in started):
                    reach("a lower limit ends a row of starts")
                keys_in_demand |= {task.key} - {None}
            else:
                task.state, task.has_started, task.is_executing = "running", True, True
                started.append(task)
        for task in self.tasks:
            task.parents = [parent for parent in task.parents if parent.state != "done"]
        self.sim.run(SETTLE_S)
        self.check()

    def has_slot(self, task: Task) -> bool:
        occupants = [other for other in self.tasks if other.is_executing and task.key and other.key == task.key]
        return not task.is_executing and len(occupants) < min(one.limit for one in [task, *occupants])

    def revive(self, task: Task) -> None:
        task.state, task.error = "waiting", None
        for other in self.tasks:
            if task in other.parents and other.state == "failed" and other.error is palm.DependencyFailed:
                reach("a replay revives a dependent")
                self.revive(other)

    def in_state(self, *states: str) -> list[Task]:
        return [task for task in self.tasks if task.state in states]

    def pick(self) -> Task:
        """Choose a task, usually one that has not ended."""
        candidates = self.in_state("waiting", "running") if self.rng.random() < 0.7 else []
        return self.rng.choice(candidates or self.tasks)

    # -- steps --------------------------------------------------------------------------------------------------------

    def add(self, key: str | None, limit: int | None, parents: list[Task], twin_of: tuple[str, int] | None) -> None:
        if len(self.tasks) == MAX_TASKS:
            return
        id, (unique, payload) = f"task {len(self.tasks)}", twin_of or (None, 0)
        options = {"key": key, "limit": limit if key else None, "after": [parent.id for parent in parents]}
        returned = self.client.enqueue("gated.run", payload, id=id, unique=unique, **options)
        twin_of = None if parents else twin_of
        twins = [task for task in self.tasks if twin_of and task.twin_of == twin_of and not task.has_started]
        if absorbing := [task.id for task in twins if task.state == "waiting"]:
            reach("a waiting task absorbs an enqueue")
            assert returned.id in absorbing
            return
        if twins:
            reach("a twin has ended without starting")
        assert returned.id == id
        self.tasks.append(Task(id, key, options["limit"] or 1, parents, twin_of))
        self.settle()

    def enqueue(self) -> None:
        key = self.rng.choice(KEYS)
        mixed, more_than_fit = self.rng.choices(LIMITS, k=self.rng.randint(1, 3)), [None, 2, 2, 2]
        for limit in self.rng.choice([mixed, mixed, more_than_fit]):
            self.add(key, limit, [], None)

    def enqueue_dependent(self) -> None:
        """Enqueue a task after others, and then perhaps operate on it and on one of those."""
        parents = list(dict.fromkeys([self.pick(), self.pick()][: self.rng.randint(1, 2)]))
        existing = [parent for parent in parents if parent.state != "deleted"]
        self.add(self.rng.choice(KEYS), self.rng.choice(LIMITS), existing, None)
        self.operate(self.tasks[-1], self.rng.choice(["", "", "cancel"]))
        self.operate(parents[0], self.rng.choice(["", *OPERATIONS]))

    def enqueue_unique(self) -> None:
        for twin_of in self.rng.choices([("u", 0)] * 4 + [("u", 1), ("v", 0)], k=3):
            parents = self.in_state("running")[:1] if self.rng.random() < 0.3 else []
            self.add("k", None, parents, twin_of)
            self.operate(self.tasks[-1], self.rng.choice(["", "", "", "cancel", "delete", "cancel replay"]))

    def end_any_function(self) -> None:
        self.end_function(self.rng.choice(["return", "return", "raise"]))

    def end_function(self, ending: str) -> None:
        executing = [task for task in self.tasks if task.is_executing]
        if not executing:
            return
        task = self.rng.choice(executing)
        GATES[task.id], task.is_executing = ending, False
        if task.state == "running":
            task.state, task.error = ("done", None) if ending == "return" else ("failed", palm.HandlerFailed)
        elif task.state == "waiting":
            reach("a replay has waited for its earlier run")
        self.settle()

    def operate_on_any(self) -> None:
        self.operate(self.pick(), self.rng.choice(OPERATIONS))

    def operate(self, task: Task, operations: str) -> None:
        for operation in operations.split() if task.state != "deleted" else ():
            handle = self.client.task(task.id)
            if operation == "delete":
                handle.delete()
                task.state = "deleted"
            elif operation == "replay" and task.state == "failed":
                handle.replay(resume=False, safe=False)
                self.revive(task)
            elif operation == "replay":
                with pytest.raises(palm.errors.BadRequest):
                    handle.replay()
            else:
                is_unfinished = task.state in ("waiting", "running")
                assert handle.cancel() == is_unfinished
                if is_unfinished:
                    task.state, task.error = "failed", palm.JobCancelled
            self.settle()

    # -- checks -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        stored = {info.id: (info.state, info.error and type(info.error)) for info in self.client.tasks()}
        assert stored == {task.id: (task.state, task.error) for task in self.tasks if task.state != "deleted"}
        assert GATES.keys() == {task.id for task in self.tasks if task.is_executing}

    def finish(self) -> None:
        """Replay the tasks that have failed by themselves, and end all functions."""
        for task in self.in_state("failed"):
            if task.error in (palm.HandlerFailed, palm.JobCancelled):
                self.operate(task, "replay")
        while GATES:
            self.end_function("return")
        assert not self.in_state("waiting", "running")


@pytest.mark.reaches(
    "a lower limit ends a row of starts",
    "a replay revives a dependent",
    "a replay has waited for its earlier run",
    "a waiting task absorbs an enqueue",
    "a twin has ended without starting",
)
@random_examples(7)
def test_tasks_take_turns_as_in_a_plain_list(seed: int) -> None:
    with Simulation(seed=seed) as sim:
        turns = Turns(sim, rng := Random(seed))
        optional = rng.sample([turns.enqueue_dependent, turns.enqueue_unique, turns.operate_on_any], 2)
        for step in rng.choices([turns.enqueue, turns.end_any_function, *optional], k=14):
            step()
        turns.finish()
