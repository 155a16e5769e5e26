"""The state machine of tasks, with functions that crash the process in which others run.

`PALM_ALL_EXAMPLES=yes` makes it a long run.
"""

from __future__ import annotations

import os
import time

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

import palm
from palm.testing import Simulation
from tests.support.rare_states import reach
from tests.tasks.fates import RATE, Fates, Wish, run_model
from tests.tasks.test_model import PICK, ROUND_TRIP_MS, SECONDS, Observed

FUNCTION = st.sampled_from(["pooled", "pooled", "waits", "child", "timed_pool", "limited"])


class Crashing(Observed):
    @palm.function(concurrency=2)
    def pooled(self, order: dict) -> dict:
        return self._run_or_crash("pooled", order)

    @palm.function(process=True)
    def child(self, order: dict) -> dict:
        return self._run_or_crash("child", order)

    @palm.function(concurrency=2, rate=RATE)
    def limited(self, order: dict) -> dict:
        return self._run_or_crash("limited", order)

    def _run_or_crash(self, function: str, order: dict) -> dict:
        with self._run(function, order) as seconds:
            time.sleep(seconds)
            if order["crashes"]:
                Observed.machine.on_crash(function)
                os._exit(1)
        return order


class CrashingTasks(Fates):
    coordinates_rates = False

    @initialize(
        seed=st.integers(0, 1_000),
        has_faults=st.booleans(),
        instances=st.sampled_from([1, 1, 2]),
        round_trip_ms=ROUND_TRIP_MS,
    )
    def start(self, seed: int, has_faults: bool, instances: int, round_trip_ms: int) -> None:
        Observed.machine, self.has_faults = self, has_faults
        self.sim = self.exits.enter_context(Simulation(seed=seed))
        self.sim.serve(Crashing, name="front", instances=instances)
        self.workers = [f"front[{index}]" for index in range(instances)]
        self.client = self.sim.client()
        self.enqueue_task("pooled", 0)
        self.client.task("task 0").result()
        self.move_journal(round_trip_ms)

    def heal_and_check(self) -> None:
        if not any(wish.crashes for wish in self.wishes.values()):  # CI has too few examples to spend one without
            self.enqueue_beside_crashes("waits", 4, "pooled", 1)
        super().heal_and_check()

    def on_crash(self, function: str) -> None:
        if function != "child":
            self.note("kill", None, 1)
            self.crashes.append(self.history.faults[-1])
            self.sim.at(self.sim.now + 1, self.restart_stopped_workers)
            if sum(run.end > self.now for run in self.history.runs.values()) > 1:
                reach("a crash interrupts another task")

    def send(self, name: str, wish: Wish, order: dict, **options: object) -> None:
        self.client.enqueue(wish.target, order, id=name, **options)

    def enqueue_task(self, function: str, seconds: float, crashes=False, key=None, after=(), **options) -> None:
        wish = Wish(function, f"front.{function}", seconds, crashes, False, options, self.now)
        self.add(wish, wish.target, key, tuple({self.recent(pick): None for pick in after}))

    @rule(function=FUNCTION, seconds=SECONDS, key=st.sampled_from([None, "k"]), after=st.lists(PICK, max_size=1))
    def enqueue_healthy(self, function: str, seconds: float, key, after) -> None:
        self.enqueue_task(function, seconds, key=key, after=after)

    @rule(
        function=st.sampled_from(["pooled", "waits"]),
        seconds=st.sampled_from([4, 9, 40]),
        crashing=st.sampled_from(["pooled", "pooled", "child"]),
        count=st.sampled_from([1, 4]),
    )
    def enqueue_beside_crashes(self, function: str, seconds: float, crashing: str, count: int) -> None:
        self.enqueue_task(function, seconds)
        for _ in range(count):
            self.enqueue_task(crashing, 0.3, crashes=True)

    def enqueue_quick(self, **options: object) -> None:
        self.enqueue_task("pooled", 0, **options)

    @rule(function=st.sampled_from(["pooled", "waits"]))
    def pause_function(self, function: str) -> None:
        self.toggle_pause(f"front.{function}")


@pytest.mark.reaches("a crash interrupts another task", "a task is dead-lettered")
def test_crashes_decide_no_other_fate() -> None:
    run_model(CrashingTasks, examples_in_ci=6)


def test_slow_task_survives_a_queue_of_tasks_that_crash_its_process() -> None:
    machine = CrashingTasks()
    with machine.exits:
        machine.start(seed=1, has_faults=False, instances=1, round_trip_ms=0)
        machine.enqueue_task("pooled", 40)
        for _ in range(8):
            machine.enqueue_task("pooled", 12, crashes=True)
        assert machine.client.task("task 1").result(timeout=3600)
        with pytest.raises(palm.DeadLettered, match="5 processes"):
            machine.client.task("task 2").result(timeout=3600)
