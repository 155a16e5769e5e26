"""A command that PALM suggests repeats no stage that has succeeded, and runs no step that has been compensated.

Each example stages an incident in the simulator, repairs its cause, and follows all advice until nothing changes.
"""

from __future__ import annotations

import random
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from copy import copy
from io import StringIO

import pytest

import palm
from palm.cli import tasks as tasks_command
from palm.cli.parser import CommandParser
from palm.cli.why import _waiting_tasks
from palm.gateway.alerts import _journal as journal_alerts
from palm.gateway.journal_watch import JournalWatch
from palm.tasks.table import TaskTable
from palm.testing import Simulation, simulate
from tests.support.examples import seeds
from tests.support.rare_states import reach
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

    def add(self, route: str | list[str], order: str, id: str = "", **options: object) -> palm.Task:
        return self.client.enqueue(route, order, id=id or order, **options)

    def expect(self, order: str, *steps: str) -> None:
        self.expected += [f"{order} {step}" for step in steps]

    def break_one(self, order: str, *steps: str) -> str:
        step = self.rng.choice(steps)
        FAULTS[f"{order} {step}"] = "error"
        return step

    def pipeline(self, order: str) -> None:
        steps = self.rng.sample(["charge", "ship", "sync", "pay", "report"], self.rng.randint(1, 4))
        self.break_one(order, *steps)
        route = [f"{self.rng.choice(['shop', 'mail'])}.{step}" for step in steps]
        self.add(route, order, key=self.rng.choice([None, "tenant"]))
        self.expect(order, *steps)

    def several_results(self, order: str) -> None:
        rest = self.rng.choice([["ship"], ["charge", "ship"], ["pay", "ship"]])
        broken = self.break_one(f"{order}b", *rest)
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
    Incident.several_results,
    Incident.saga,
    Incident.refund_of_last_step,
    Incident.undecided_refund,
    Incident.chord,
    Incident.declined,
    Incident.unknown_fate,
]


def palm_tasks(table: TaskTable, words: list[str]) -> str:
    """Run `palm tasks` on a simulated journal, and return its output and notices."""
    parser = CommandParser(prog="palm tasks")
    tasks_command.add_arguments(parser)
    args = parser.parse_args(words)
    with redirect_stderr(StringIO()) as output, redirect_stdout(output):
        args.action(table, args)
    return output.getvalue()


def commands_in(text: str) -> list[str]:
    """Return the arguments of each `palm tasks` that the text suggests."""
    commands = re.findall("`palm tasks ([^`]*)`", text)
    assert len(commands) == text.count("palm tasks "), f"a suggestion lacks its backticks: {text}"
    return commands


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
    assert set(commands_in(output)) <= {command for _, command in commands}, "a repair has advice of its own to follow"
    return set(re.findall("^palm tasks: task '(.*?)': ", output, re.MULTILINE))


@pytest.mark.reaches("dashboard: replay", "dashboard: run-now", "why: resume", "tasks: resume")
@pytest.mark.parametrize("seed", seeds(30, in_ci=3))
def test_following_all_advice_finishes_the_work_and_repeats_nothing(seed: int, monkeypatch, caplog) -> None:
    caplog.set_level("CRITICAL", "palm")
    rng = random.Random(seed)
    monkeypatch.setattr("palm.tasks.table.MAX_SWEEP_TASKS", rng.choice([2, 2_000]))
    EFFECTS.clear()
    FAULTS.clear()
    with simulate(Steps, name="shop", seed=seed) as sim:
        sim.serve(Steps, name="mail")
        sim.serve(Steps, name="bank")
        client = sim.client()
        incident = Incident(client, rng)
        client.enqueue(["bank.report", "shop.report", "mail.report"], "first").result()
        EFFECTS.clear()
        for number in range(10):  # enough retries for an alert
            FAULTS[f"r{number} sync"] = "error"
            incident.add(["shop.charge", "mail.sync"], f"r{number}")
            incident.expect(f"r{number}", "charge", "sync")
        for number, shape in enumerate(rng.sample(SHAPES * 2, 14)):
            shape(incident, f"o{number}")
        sim.run(3)
        sim.crash("bank[0]")
        sim.restart("bank[0]")
        sim.run(20)
        paused, route = rng.choice([("shop", "shop.ship"), ("mail.ship", "mail.ship")])
        on_table(client, TaskTable.pause, paused)
        incident.add(route, "held")  # `palm why` names a pause only if its server has unfinished tasks
        incident.expect("held", "ship")
        repaired = [step for step, fault in FAULTS.items() if fault != "answer"]
        for step in repaired:
            del FAULTS[step]
        for _ in range(4):
            undecided = follow_advice(sim, client, rng)
            sim.run(15)
        on_table(client, palm_tasks, ["run-now", "--all"])  # a few retries get no alert
        sim.run(10)
        assert Counter(EFFECTS) == Counter(incident.expected)
        assert incident.undecided <= undecided <= incident.undecided | incident.dependents
