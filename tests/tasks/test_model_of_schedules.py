"""Schedules fire as a dict of them does on a plain clock, while they are changed and their worker comes and goes."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import count
from random import Random
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest

import palm
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

STEP_S = 10
"""Schedules fire only at multiples of this, and the test acts in between."""

CRONS = {
    "*/10 * * * * *": lambda at: True,
    "*/30 * * * * *": lambda at: at.second % 30 == 0,
    "*/2 * * * *": lambda at: at.second == 0 and at.minute % 2 == 0,
    "@hourly": lambda at: at.second == at.minute == 0,
}
CHOICES = {
    "cron": list(CRONS),
    "timezone": ["UTC", "Asia/Kathmandu"],  # its offset is an odd number of minutes
    "function": ["one", "other"],
    "payload": [0, 1],
    "priority": [0, 5],
    "owner": ["ann", "bob"],
    "overlap": [True, False],
}


class Settings(NamedTuple):
    cron: str
    timezone: str
    function: str
    payload: int
    priority: int
    owner: str
    overlap: bool

    def next_firing(self, after: float) -> int:
        times = count((int(after) // STEP_S + 1) * STEP_S, STEP_S)
        return next(at for at in times if CRONS[self.cron](datetime.fromtimestamp(at, ZoneInfo(self.timezone))))


class Clock(palm.RegisteredServer):
    def one(self, payload: int) -> list:
        return ["one", payload, self.message.headers["owner"]]

    def other(self, payload: int) -> list:
        return ["other", payload, self.message.headers["owner"]]


class Example:
    def __init__(self, sim: Simulation) -> None:
        self.sim, self.client = sim, sim.client()
        self.settings: dict[str, Settings] = {}
        self.next_at: dict[str, int] = {}
        self.fired: dict[str, Settings] = {}
        self.is_up = True
        sim.serve(Clock, name="clock")
        sim._let_servers_start()
        self.wait(1)

    @property
    def now(self) -> float:
        return EPOCH_NS / 1e9 + self.sim.now

    def put(self, name: str, new: Settings) -> None:
        old, route = self.settings.get(name), f"clock.{new.function}"
        options = {"timezone": new.timezone, "priority": new.priority, "overlap": new.overlap}
        schedule = self.client.every(new.cron, route, new.payload, name=name, headers={"owner": new.owner}, **options)
        if old is None or (old.cron, old.timezone) != (new.cron, new.timezone):
            if old and old.cron == new.cron and new.next_firing(self.now) != self.next_at[name]:
                reach("a new time zone moves the next firing")
            self.next_at[name] = new.next_firing(self.now)
        elif self.next_at[name] < self.now:
            reach("an update keeps a missed firing")
        self.settings[name] = new
        assert schedule.next_at == self.next_at[name]

    def change(self, name: str, fields: list[str]) -> None:
        """Give these settings their next values, one update for each."""
        for field in fields if name in self.settings else ():
            old, values = self.settings[name], CHOICES[field]
            self.put(name, old._replace(**{field: values[values.index(getattr(old, field)) - 1]}))

    def remove(self, name: str) -> None:
        assert self.client.unschedule(name) == (self.settings.pop(name, None) is not None)

    def stop_or_start(self) -> None:
        (self.sim.crash if self.is_up else self.sim.restart)("clock[0]")
        self.is_up = not self.is_up
        self.fire()
        self.wait(1 if self.is_up else 3)

    def wait(self, steps: int) -> None:
        for _ in range(steps):
            self.sim.run(1.5 * STEP_S - self.now % STEP_S)
            self.fire()

    def fire(self) -> None:
        for name, schedule in self.settings.items():
            if self.is_up and self.next_at[name] <= self.now:
                # Limit in docs/reference/client.md: "If the schedule misses one or more runs because no dispatcher is
                # running, a single task is enqueued later to catch up."
                if schedule.next_firing(self.next_at[name]) <= self.now:
                    reach("one task stands for several missed firings")
                self.fired[f"{name}@{datetime.fromtimestamp(self.next_at[name], UTC):%Y-%m-%dT%H:%M:%SZ}"] = schedule
                self.next_at[name] = schedule.next_firing(self.now)

    def check(self) -> None:
        assert [(one.name, one.cron, one.timezone, one.overlap, one.next_at) for one in self.client.schedules()] == [
            (name, one.cron, one.timezone, one.overlap, self.next_at[name])
            for name, one in sorted(self.settings.items())
        ]
        priorities = {info.id: info.priority for info in self.client.tasks()}
        assert priorities == {id: one.priority for id, one in self.fired.items()}


def generate_steps(rng: Random) -> list[tuple]:
    """Return methods of `Example` with their arguments."""

    def put(name: str) -> tuple:
        return "put", name, Settings(*map(rng.choice, CHOICES.values()))

    steps = [put("a")]
    for _ in range(14):
        change, wait = ("change", rng.choice("aab"), rng.sample(list(CHOICES), 2)), ("wait", rng.randint(1, 4))
        steps.append(rng.choice([put("b"), ("remove", "b"), ("stop_or_start",), change, change, wait]))
    return steps


@pytest.mark.reaches(
    "a new time zone moves the next firing",
    "an update keeps a missed firing",
    "one task stands for several missed firings",
)
@random_examples(8)
def test_schedules_fire_as_on_a_plain_clock(seed: int) -> None:
    with Simulation(seed=seed) as sim:
        example = Example(sim)
        for method, *arguments in generate_steps(Random(seed)):
            getattr(example, method)(*arguments)
            example.check()
        if not example.is_up:
            example.stop_or_start()
            example.check()
        for id, one in example.fired.items():
            assert example.client.task(id).result(returns=list) == [one.function, one.payload, one.owner]
