"""With no option, no command repeats a stage that has succeeded, runs a compensated step, or drops work silently.

Each example stages an incident in the simulator and repairs its cause. An operator then follows all of PALM's advice,
or uses the commands, methods, routes and buttons of `operators` at random.
"""

from __future__ import annotations

import random
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from copy import copy

import pytest

import palm
from palm.cli.why import _waiting_tasks
from palm.gateway.alerts import _journal as journal_alerts
from palm.gateway.journal_watch import JournalWatch
from palm.tasks.table import TaskTable
from palm.testing import Simulation, simulate
from tests.support.examples import seeds
from tests.support.rare_states import reach
from tests.tasks.operators import BULK_CANCELS, REPLAYS_BY_ID, Operator, commands_in, palm_tasks
from tests.tasks.steps import on_table

EFFECTS: list[str] = []
"""Each run of a step that has succeeded, as "order step"."""

FAULTS: dict[str, str] = {}
"""The fault that each step has until the repair, by "order step"."""


def act(order: str, step: str) -> str:
    fault = FAULTS.get(f"{order} {step}")
    if fault == "error":
        raise ConnectionError("down")
    if fault == "answer":
        raise palm.ApplicationError("declined", status=402)
    EFFECTS.append(f"{order} {step}")
    if fault == "hang":
        time.sleep(8)
    return order


class Steps(palm.RegisteredServer):
    def charge(self, order: str) -> str:
        return act(order, "charge")

    def ship(self, order: str) -> str:
        return act(order, "ship")

    def refund(self, order: str) -> str:
        return act(order, "refund")

    def report(self, order: str) -> str:
        return act(order, "report")

    def split(self, order: str) -> Iterator[str]:
        act(order, "split")
        yield from (f"{order}a", f"{order}b")

    @palm.function(retries=1, backoff=3600, max_backoff=3600)
    def sync(self, order: str) -> str:
        return act(order, "sync")

    @palm.function(at_most_once=True, timeout=1, concurrency=20)
    def pay(self, order: str) -> str:
        return act(order, "pay")

    @palm.function(at_most_once=True, concurrency=20)
    def wire(self, order: str) -> str:
        return act(order, "wire")

    def place(self, order: str) -> None:
        """The manual's saga."""
        id = self.message.id
        charge = self.enqueue("shop.charge", order, id=f"{id}/charge")
        ship = self.enqueue("mail.ship", order, id=f"{id}/ship", after=[charge])
        refund = self.enqueue("shop.refund", order, id=f"{id}/refund", after=[charge, ship], when="failed")
        if refund.state in ("waiting", "running"):
            raise palm.Snooze(5)
        refund.result()


class Incident:
    """Adds orders of every shape with their faults, and knows which effects each must have in the end."""

    def __init__(self, client: palm.Client, rng: random.Random) -> None:
        self.client, self.rng = client, rng
        self.expected: list[str] = []
        self.undecided: set[str] = set()
        """The tasks that the advice must leave to the operator."""
        self.dependents: set[str] = set()
        """The tasks that have failed because of those. They are listed only if their server has other failures."""
        self.conditional: set[str] = set()
        """The tasks with `when`, and their dependents."""
        self.failing_stages: dict[str, str] = {}
        """The stage at which each pipeline fails."""

    def add(self, route: str | list[str], order: str, id: str = "", **options: object) -> palm.Task:
        if options.get("when", "done") != "done":
            self.conditional.add(id or order)
        return self.client.enqueue(route, order, id=id or order, **options)

    def expect(self, order: str, *steps: str) -> None:
        self.expected += [f"{order} {step}" for step in steps]

    def break_one(self, order: str, *steps: str) -> str:
        step = self.rng.choice(steps)
        FAULTS[f"{order} {step}"] = "error"
        return step

    def pipeline(self, order: str) -> None:
        steps = self.rng.sample(["charge", "ship", "sync", "pay", "report"], self.rng.randint(1, 4))
        route = [f"{self.rng.choice(['shop', 'mail'])}.{step}" for step in steps]
        self.failing_stages[order] = route[steps.index(self.break_one(order, *steps))]
        self.add(route, order, key=self.rng.choice([None, "tenant"]))
        self.expect(order, *steps)

    def pipeline_with_handler(self, order: str) -> None:
        """The handler may still wait for a delay or a retry, and has a dependent."""
        FAULTS[f"{order} ship"] = "error"
        self.break_one(order, "sync", "nothing")
        pipeline, delay = self.add(["shop.charge", "mail.ship"], order), self.rng.choice([0, 60])
        handler = self.add("shop.sync", order, f"{order}/handler", after=pipeline, when="failed", delay=delay)
        self.conditional.add(self.add("mail.report", order, f"{order}/report", after=handler).id)
        self.expect(order, "charge", "sync", "report")
        self.failing_stages[order] = "mail.ship"
        self.undecided.add(order)

    def several_results(self, order: str) -> None:
        rest = self.rng.choice([["ship"], ["charge", "ship"], ["pay", "ship"]])
        self.second_result_fails(order, rest, self.rng.choice(rest))

    def second_result_fails(self, order: str, rest: list[str], broken: str) -> None:
        FAULTS[f"{order}b {broken}"] = "error"
        self.add(["shop.split", *(f"mail.{step}" for step in rest)], order)
        self.expect(order, "split")
        self.expect(f"{order}a", *rest)
        self.expect(f"{order}b", *rest[: rest.index(broken)])
        self.undecided.add(order)

    def saga(self, order: str) -> None:
        broken = self.break_one(order, "charge", "ship")
        self.break_one(order, "refund", "nothing")
        self.add("shop.place", order)
        self.expect(order, "refund", *["charge"] * (broken == "ship"))
        self.undecided.add(f"{order}/{broken}")
        self.dependents.add(f"{order}/ship")
        self.conditional.add(f"{order}/refund")

    def refund_of_last_step(self, order: str) -> None:
        """The refund names only the shipment, and may still wait for a delay when the advice is followed."""
        FAULTS[f"{order} charge"] = "error"
        ship = self.add("mail.ship", order, f"{order}/ship", after=self.add("shop.charge", order))
        self.add("shop.refund", order, f"{order}/refund", after=ship, when="failed", delay=self.rng.choice([0, 60]))
        self.expect(order, "refund")
        self.undecided.add(order)
        self.dependents.add(ship.id)

    def undecided_refund(self, order: str) -> None:
        FAULTS[f"{order} charge"] = "error"
        steps = [self.add("shop.charge", order), self.add("mail.ship", order, f"{order}/ship", delay=60)]
        self.add("shop.refund", order, f"{order}/refund", after=steps, when="failed")
        self.expect(order, "ship", "refund")
        self.undecided.add(order)

    def chord(self, order: str) -> None:
        parts, when = [f"{order}{letter}" for letter in "abc"], self.rng.choice(["done", "ended"])
        for part in parts:
            self.break_one(part, "charge", "ship", "nothing")
            self.add(["shop.charge", "mail.ship"], part)
            self.expect(part, "charge", "ship")
        self.add(self.rng.choice(["shop.report", "mail.report"]), order, after=parts, when=when)
        self.expect(order, "report")

    def declined(self, order: str) -> None:
        FAULTS[f"{order} charge"] = "answer"
        self.add("mail.ship", order, f"{order}/ship", after=self.add("shop.charge", order))

    def unknown_fate(self, order: str) -> None:
        """The payment succeeds, and then times out, or is cut off by the crash."""
        step = self.rng.choice(["pay", "wire"])
        FAULTS[f"{order} {step}"] = "hang"
        self.add([f"bank.{step}", "mail.ship"], order)
        self.expect(order, step)
        self.undecided.add(order)


SHAPES = [
    *[Incident.pipeline] * 3,
    Incident.pipeline_with_handler,
    Incident.several_results,
    Incident.saga,
    Incident.refund_of_last_step,
    Incident.undecided_refund,
    Incident.chord,
    Incident.declined,
    Incident.unknown_fate,
]


def suggestions(table: TaskTable) -> list[tuple[str, str]]:
    """Return the commands that the dashboard, `palm why` and `palm tasks` suggest, each after its source."""
    watch = JournalWatch(copy(table))
    watch._refresh()
    not_done = [info.id for info in table.latest(limit=1_000) if info.state != "done"]
    reports = [[], ["errors"], ["ls"], *(["show", id] for id in not_done)]
    texts = {
        "dashboard": [f"{alert.title} {alert.cause} {alert.advice}" for alert in journal_alerts(watch._view)],
        "why": [entry["explanation"] for entry in _waiting_tasks(table.journal, table.namespace)],
        "tasks": [palm_tasks(table, words) for words in reports],
    }
    return [(source, command) for source in texts for command in dict.fromkeys(commands_in(" ".join(texts[source])))]


def follow_advice(sim: Simulation, client: palm.Client, rng: random.Random) -> set[str]:
    """Paste every suggestion in any order, and return the ids that they leave for a decision."""
    commands, output = on_table(client, suggestions), ""
    rng.shuffle(commands)
    for source, command in commands:
        reach(f"{source}: {command.split()[0]}")
        output += on_table(client, palm_tasks, shlex.split(command))
        sim.run(rng.choice([0, 0, 1]))
    return set(forcing_commands(output))


def forcing_commands(text: str) -> dict[str, list[str]]:
    """Return the command that forces each replay that the text refuses."""
    commands = map(shlex.split, commands_in(text))
    return {words[-1]: words for words in commands if {"--no-resume", "--no-safe"}.intersection(words)}


@pytest.fixture
def sim(seed: int, monkeypatch, caplog) -> Iterator[Simulation]:
    caplog.set_level("CRITICAL", "palm")
    monkeypatch.setattr("palm.tasks.table.MAX_SWEEP_TASKS", [2, 2_000][seed % 2])
    FAULTS.clear()
    with simulate(Steps, name="shop", seed=seed) as sim:
        sim.serve(Steps, name="mail")
        sim.serve(Steps, name="bank")
        yield sim


def stage_incident(sim: Simulation, rng: random.Random, retries: int = 0) -> Incident:
    incident = Incident(sim.client(), rng)
    incident.client.enqueue(["bank.report", "shop.report", "mail.report"], "first").result()
    EFFECTS.clear()
    for number in range(retries):
        FAULTS[f"r{number} sync"] = "error"
        incident.add(["shop.charge", "mail.sync"], f"r{number}")
        incident.expect(f"r{number}", "charge", "sync")
    for number, shape in enumerate(rng.sample(SHAPES * 2, 14)):
        shape(incident, f"o{number}")
    sim.run(3)
    sim.crash("bank[0]")
    sim.restart("bank[0]")
    sim.run(20)
    return incident


def repair_faults() -> None:
    for step in [step for step, fault in FAULTS.items() if fault != "answer"]:
        del FAULTS[step]


@pytest.mark.reaches("dashboard: replay", "dashboard: run-now", "why: resume", "tasks: resume")
@pytest.mark.parametrize("seed", seeds(30, in_ci=3))
def test_following_all_advice_finishes_the_work_and_repeats_nothing(sim: Simulation, seed: int) -> None:
    rng = random.Random(seed)
    incident = stage_incident(sim, rng, retries=10)  # enough for an alert
    client = incident.client
    paused, route = rng.choice([("shop", "shop.ship"), ("mail.ship", "mail.ship")])
    on_table(client, TaskTable.pause, paused)
    incident.add(route, "held")  # `palm why` names a pause only if its server has unfinished tasks
    incident.expect("held", "ship")
    repair_faults()
    for _ in range(4):
        undecided = follow_advice(sim, client, rng)
        sim.run(15)
    on_table(client, palm_tasks, ["run-now", "--all"])  # a few retries get no alert
    sim.run(10)
    assert Counter(EFFECTS) == Counter(incident.expected)
    assert incident.undecided <= undecided <= incident.undecided | incident.dependents


@pytest.mark.reaches(*REPLAYS_BY_ID, "a forced replay resumes", "a forced replay starts again")
@pytest.mark.parametrize("seed", seeds(30, in_ci=3))
def test_every_replay_finishes_the_safe_work_and_says_how_to_force_the_rest(sim: Simulation, seed: int) -> None:
    rng = random.Random(seed)
    incident, operator = stage_incident(sim, rng), Operator(sim)
    for first in "charge", "pay":  # these cannot resume, and a random incident seldom has them
        incident.second_result_fails(f"after-{first}", [first, "ship"], "ship")
    sim.run(20)
    repair_faults()
    for _ in range(3):
        for info in rng.sample(failed := operator.client.tasks("failed"), len(failed)):
            reach(way := rng.choice([*REPLAYS_BY_ID]))
            told = REPLAYS_BY_ID[way](operator, info.id)
            assert info.id in forcing_commands(told) or info.id not in incident.undecided, f"{way}: {told}"
            if rng.random() < 0.1:
                operator.shell("replay", "--all", *rng.choice([[], ["--server", "mail"], ["--function", info.stage]]))
            sim.run(rng.choice([0, 0, 1]))
        operator.shell("run-now", "--all")
        sim.run(20)
    commands = forcing_commands(operator.shell("replay", "--all"))
    sim.run(10)
    assert Counter(EFFECTS) == Counter(incident.expected)
    assert incident.undecided <= commands.keys() <= incident.undecided | incident.dependents

    for id in sorted(incident.undecided):
        info, before = operator.client.task(id).info(), len(EFFECTS)
        assert not forcing_commands(operator.shell(*commands[id]))
        operator.client.task(id).results()
        steps = [stage.partition(".")[2] for stage in info.route.split(" -> ")]
        resumes = "--no-resume" not in commands[id]
        reach("a forced replay resumes" if resumes else "a forced replay starts again")
        start = "pay" if "pay" in steps else steps[0]  # a replay goes back no further than an at-most-once stage
        assert EFFECTS[before].split()[1] == (info.stage.partition(".")[2] if resumes else start)
        sim.run(1)


@pytest.mark.parametrize("seed", seeds(30, in_ci=len(BULK_CANCELS)))
def test_bulk_cancel_and_deletion_drop_only_the_work_that_they_name(sim: Simulation, seed: int) -> None:
    rng, way = random.Random(seed), [*BULK_CANCELS][seed % len(BULK_CANCELS)]
    incident, operator = stage_incident(sim, rng), Operator(sim)
    incident.undecided_refund("last")
    sim.run(1)
    tasks = {info.id: info for info in operator.client.tasks(limit=1_000)}
    failed = {id: stage for id, stage in incident.failing_stages.items() if tasks[id].state == "failed"}
    assert {id: tasks[id].stage for id in failed} == failed
    for function in "shop.charge", "mail.ship", "report":
        operator.shell("delete", "--failed", "--function", function)
        deleted = tasks.keys() - {info.id for info in operator.client.tasks(limit=1_000)}
        assert all(tasks.pop(id).stage.endswith(function) for id in deleted)

    left = [id for id in incident.conditional if id in tasks and operator.client.task(id).state == "waiting"]
    assert re.search(f'{len(left)} left|"left": {len(left)}', BULK_CANCELS[way](operator))
    repair_faults()
    operator.shell("run-now", *left)
    sim.run(70)
    assert {operator.client.task(id).state for id in left} == {"done"}
