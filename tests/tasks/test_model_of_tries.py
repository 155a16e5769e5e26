"""The tries of a task are exactly those of a plain loop, through retries, crashes, stages, deadlines and replays.

`test_model.py` allows whatever a fault can explain, so it does not notice a counter that is off. Here nothing fails
but the functions, which follow a script.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from itertools import chain, repeat
from random import Random
from typing import NamedTuple

import pytest

import palm
from palm.tasks.table import TaskTable
from palm.testing import simulate
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach
from tests.tasks.steps import on_table

RETRIES = {"patient": 2, "brittle": 0}
BACKOFF_S, MAX_CRASHES = 4, 5
EXPIRES_S = 3
"""Long enough for a task to start, but it ends during its first run."""


class Plan(NamedTuple):
    """A task. `script` says how each run ends, and later runs return."""

    functions: list[str]
    script: list[str]
    options: dict


class Run(NamedTuple):
    stage: int
    failed_tries: int


RUNS: dict[str, list[Run]] = defaultdict(list)


class Scripted(palm.RegisteredServer):
    @palm.function(process=True, concurrency=4, retries=RETRIES["patient"], backoff=BACKOFF_S, retry_on=ConnectionError)
    def patient(self, order: dict) -> dict:
        return self._follow(order)

    @palm.function(process=True, concurrency=4)
    def brittle(self, order: dict) -> dict:
        return self._follow(order)

    def _follow(self, order: dict) -> dict:
        runs = RUNS[self.message.id]
        [ending] = order["script"][len(runs) : len(runs) + 1] or ["return"]
        runs.append(Run(order["stage"], self.message.tries - 1))
        time.sleep(EXPIRES_S if len(runs) == 1 else 0)
        if ending == "crash":
            os._exit(1)
        if ending != "return":
            raise {"raise": ConnectionError, "reject": ValueError}[ending]
        return order | {"stage": order["stage"] + 1}


def expected_course(plan: Plan) -> tuple[list[Run], list[type]]:
    """Return the runs and the errors of a task that is replayed until it is done."""
    endings = chain(plan.script, repeat("return"))
    runs, errors = list[Run](), list[type]()
    if "delay" in plan.options:
        errors.append(palm.DeadlineExpired)
    stage = tries = crashes = 0
    while stage < len(plan.functions):
        runs.append(Run(stage, tries))
        ending = next(endings)
        if ending == "return":
            if tries and stage + 1 < len(plan.functions):
                reach("a stage follows one that was retried")
            stage, tries, crashes = stage + 1, 0, 0
        elif ending == "raise" and tries < RETRIES[plan.functions[stage]]:
            if len(runs) == 1 and not errors and "expires" in plan.options:
                reach("a retry is due after the time to start")
            tries, crashes = tries + 1, 0
        elif ending == "crash" and crashes + 1 < MAX_CRASHES:
            if palm.DeadLettered in errors:
                reach("a dead letter is replayed, and crashes again")
            crashes += 1
        else:
            errors.append(palm.DeadLettered if ending == "crash" else palm.HandlerFailed)
            stage = tries = crashes = 0
    return runs, errors


def generate_plan(rng: Random) -> Plan:
    functions = rng.choices(["patient", "patient", "brittle"], k=rng.choice([1, 2, 2, 3]))
    script = []
    for _ in range(rng.randint(1, 3)):  # each group ends at a limit, or just before or after one
        ending, count = rng.choice([("raise", RETRIES["patient"])] * 3 + [("crash", MAX_CRASHES)] * 2 + [("reject", 1)])
        script += [ending] * (count + rng.randint(-1, 1)) + rng.choice([[], ["return"], ["return"]])
    expires = {"expires": EXPIRES_S}
    return Plan(functions, script, rng.choice([{}, expires, expires, expires | {"delay": 2 * EXPIRES_S}, {"key": "k"}]))


def enqueue(client: palm.Client, plan: Plan) -> palm.Task:
    route = [f"scripted.{name}" for name in plan.functions]
    return client.enqueue(route, {"script": plan.script, "stage": 0}, **plan.options)


@pytest.mark.reaches(
    "a retry and a new task are due at once",
    "a stage follows one that was retried",
    "a retry is due after the time to start",
    "a dead letter is replayed, and crashes again",
)
@random_examples(6)
def test_tries_are_those_of_a_plain_loop(seed: int) -> None:
    rng = Random(seed)
    plans = [generate_plan(rng) for _ in range(4)]
    RUNS.clear()
    with simulate(Scripted, name="scripted", seed=seed) as sim:
        client = sim.client()
        client.enqueue("scripted.patient", {"script": [], "stage": 0}).result()  # the servers have started
        tasks = [enqueue(client, plan) for plan in plans]
        # After a pause, tasks at different tries are due at once, and are claimed together.
        sim.run(1)
        on_table(client, TaskTable.pause, "")
        sim.run(4 * BACKOFF_S)
        plans.append(generate_plan(rng)._replace(options={}))
        tasks.append(enqueue(client, plans[-1]))
        first_runs = {(plan.functions[0], *plan.script[:1]) for plan in plans[:-1] if "delay" not in plan.options}
        if plans[-1].functions[0] == "patient" and ("patient", "raise") in first_runs:
            reach("a retry and a new task are due at once")
        on_table(client, TaskTable.resume, "")
        for task, plan in zip(tasks, plans, strict=True):
            runs, errors = expected_course(plan)
            for error in errors:
                with pytest.raises(error):
                    task.result(timeout=600)
                task.replay(resume=False, safe=False)
            assert task.result(timeout=600, returns=dict)["stage"] == len(plan.functions)
            assert RUNS[task.id] == runs
