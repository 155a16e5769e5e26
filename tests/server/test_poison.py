"""A poison message at any stage is dead-lettered, and all other messages are delivered."""

from __future__ import annotations

import asyncio
import os
import random
from functools import partial
from pathlib import Path

import pytest

from palm import ButterflyServer, RegisteredServer, ScatterGatherServer, SinkServer
from palm.errors import DeadLettered
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import load
from palm.testing import Simulation, simulate

FOLDER = Path(__file__).parents[2] / "scenarios" / "poison"
NAMES = sorted(path.stem for path in FOLDER.glob("*.yaml"))


def run_of(name: str) -> Result:
    scenario = load(FOLDER / f"{name}.yaml")
    return run(scenario, scenario.runs.seeds.pinned[0])


@pytest.mark.parametrize("name", NAMES)
def test_scenario_holds_and_only_the_poison_message_is_lost(name: str) -> None:
    """It is dead-lettered after exactly three executions, each of which killed an instance."""
    scenario = load(FOLDER / f"{name}.yaml")
    server = scenario.load[0].route[-1].server
    result = run_of(name)
    assert [check for check in result.checks if check.verdict is not Verdict.HOLDS] == []
    assert (result.ledger.delivered, result.ledger.dead_lettered) == (scenario.load[0].messages.count - 1, 1)
    entries = result.history.entries
    [lost] = [entry.sequence for entry in entries if entry.kind.value == "dead-lettered"]
    assert len([e for e in entries if e.kind.value == "handling" and (e.sequence, e.server) == (lost, server)]) == 3


class Head(RegisteredServer):
    def line(self, message):
        return message


class Frail(RegisteredServer):
    def measure(self, message):
        if message.startswith(b"kill"):
            os._exit(70)
        return message


def supervised(sim: Simulation, name: str, instances: int) -> None:
    """Restart dead instances after a second, as a supervisor would."""

    def restart_dead() -> None:
        for index in range(instances):
            if not sim.instance(f"{name}[{index}]").is_up:
                sim.restart(f"{name}[{index}]")
        sim.at(sim.now + 1.0, restart_dead)

    sim.at(1.0, restart_dead)


@pytest.mark.parametrize("seed", [0, 1, 2])
@pytest.mark.long
def test_only_the_three_poison_messages_among_a_thousand_are_lost(seed: int) -> None:
    """They crash the second stage with a full window, so many harmless messages are in flight at each crash."""
    with simulate(Head, name="head", instances=2, seed=seed) as sim:
        sim.serve(Frail, name="frail", instances=3, service_s=0.002)
        supervised(sim, "frail", 3)
        payloads = [b"kill %d" % n if n in (300, 310, 1700) else b"%d" % n for n in range(3000)]
        job = sim.client().job(payloads, ["head.line", "frail.measure"], errors="yield")
        ends = list(sim.client().submit(job))
    dead = [end for end in ends if isinstance(end, DeadLettered)]
    assert sorted(end.sequence or 0 for end in dead) == [300, 310, 1700]
    assert job.ledger.delivered == 2997
    assert all("3 instances of frail died while they had this message" in str(end) for end in dead)
    letters = {letter.sequence: letter for letter in job.dead_letters}
    assert letters[310].payload == b"kill 310" and letters[310].route == ["head.line", "frail.measure"]
    assert "3 instances of frail died" in letters[310].evidence


@pytest.mark.parametrize("route", [["frail.measure"], ["head.line", "frail.measure"]], ids=["first", "later"])
def test_isolated_message_is_not_blamed_for_another_poison_message(route: list[str]) -> None:
    """New poison messages keep arriving while harmless messages with two deaths are on their last attempt."""
    poison = [30, 35, 90, 150, 210]
    with simulate(Head, name="head", instances=2, seed=0) as sim:
        sim.serve(Frail, name="frail", instances=3, service_s=0.01)
        supervised(sim, "frail", 3)
        ends = list(sim.client().map([b"kill" if n in poison else b"x" for n in range(260)], route, errors="yield"))
    assert sorted(end.sequence or 0 for end in ends if isinstance(end, DeadLettered)) == poison


class Crowd(ButterflyServer):
    measure = Frail.measure


@pytest.mark.parametrize("route", [["frail.measure"], ["head.line", "frail.measure"]], ids=["first", "later"])
@pytest.mark.parametrize(("kind", "instances"), [(Frail, 1), (Crowd, 3)])
def test_harmless_message_is_not_blamed_for_another_clients_poison(kind: type, instances: int, route: list[str]):
    """The two clients resend their suspected messages to the same instances, and know nothing of each other."""
    poison = [5, 9, 30]
    with simulate(Head, name="head", instances=2, seed=1) as sim:
        sim.serve(kind, name="frail", instances=instances, service_s=0.01)
        supervised(sim, "frail", instances)
        sim.run(0.5)
        first, second = sim.client(timeout=120), sim.client(timeout=120)
        harmless = first.map([b"x"] * 80, route, errors="yield")
        mixed = second.map([b"kill" if n in poison else b"x" for n in range(40)], route, errors="yield")
        assert list(harmless) == [b"x"] * 80
        assert sorted(end.sequence or 0 for end in mixed if isinstance(end, DeadLettered)) == poison


@pytest.mark.parametrize(
    ("first", "last", "poison"),
    [
        ([], RegisteredServer, 2),
        (["head.line"], RegisteredServer, 2),
        ([], SinkServer, 2),
        pytest.param([], RegisteredServer, 6, marks=pytest.mark.long),
    ],
)
def test_message_at_a_later_stage_is_not_blamed_for_crashes_behind_it(first: list[str], last: type, poison: int):
    class Archive(last):
        async def upload(self, message):
            while not finished:
                await asyncio.sleep(0.5)
            return message

    route, finished = [*first, "frail.measure", "archive.upload"], []
    with simulate(Frail, name="frail", instances=1, seed=1) as sim:
        sim.serve(Archive, name="archive")
        if first:
            sim.serve(Head, name="head")
        supervised(sim, "frail", 1)
        good, other = sim.client(timeout=300).map([b"good"], route, errors="yield"), sim.client(timeout=300)
        sim.run(1)
        for _ in range(poison):
            with pytest.raises(DeadLettered):
                other.call(route, b"kill")
        finished.append(True)
        assert list(good) == [b"good"]


@pytest.mark.parametrize("rest", [[], ["sink.line"]])
def test_poison_at_its_second_visit_to_a_server_crashes_only_three_instances(rest: list[str]) -> None:
    crashes = []

    class Twice(Head):
        def measure(self, message):
            crashes.append(message)
            os._exit(70)

    class Sink(SinkServer):
        join, line = "order", Head.line

    with simulate(Twice, name="twice", instances=1, seed=1) as sim:
        sim.serve(Sink, name="sink")
        supervised(sim, "twice", 1)
        with pytest.raises(DeadLettered):
            sim.client().call(["twice.line", "twice.measure", *rest], b"kill")
    assert len(crashes) == 3


class Pieces(ScatterGatherServer):
    measure = Frail.measure

    def scatter(self, message):
        yield message
        yield b"another"

    def gather(self, results):
        return b"+".join(results)


@pytest.mark.parametrize("route", [["fragile.measure"], ["head.line", "fragile.measure"]], ids=["first", "later"])
@pytest.mark.parametrize("kind", [Frail, Crowd, Pieces])
@pytest.mark.parametrize("seed", [5, *(pytest.param(seed, marks=pytest.mark.long) for seed in (0, 23))])
def test_poison_message_kills_only_three_instances_that_start_one_by_one(
    kind: type, route: list[str], seed: int
) -> None:
    """A leader that is briefly alone runs the message itself, and its crash loses its count of earlier crashes."""
    moments = random.Random(seed)
    within = moments.choice([0.5, 2, 4, 8])
    with simulate(kind, name="fragile", instances=5, seed=seed, service_s=0.005) as sim:
        sim.serve(Head, name="head", instances=2)
        for late in [f"fragile[{index}]" for index in range(1, 5)]:
            sim.crash(late)
            sim.at(moments.uniform(0, within), partial(sim.restart, late))
        sim.run(1.5)
        ends = list(sim.client(timeout=120).map([b"x"] * 20 + [b"kill"] + [b"x"] * 20, route, errors="yield"))
        sim.run(within)  # let the remaining instances start
        alive = [index for index in range(5) if sim.instance(f"fragile[{index}]").is_up]
    assert [end.sequence for end in ends if isinstance(end, DeadLettered)] == [20]
    assert len([end for end in ends if isinstance(end, bytes)]) == 40 and len(alive) == 2
