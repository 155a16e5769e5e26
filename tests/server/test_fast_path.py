"""The fast path changes nothing but speed: under faults, a run has the same trace with it and without it."""

from __future__ import annotations

import asyncio
import gc
import random
import time
from collections import Counter
from pathlib import Path

import pytest

import palm
from palm import PalmError, RegisteredServer
from palm.core.client.fast_path import ClientFastPath
from palm.core.server.fast_path import ServerFastPath
from palm.core.server.forwarder import Forwarder
from palm.runtime.fast_path import IdleFastPath
from palm.runtime.user_code.queues.plain_queue import PlainCall
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.testing import simulate
from tests.support.examples import seeds
from tests.tasks.mail import Mail

SCENARIOS = Path(__file__).parents[2] / "scenarios"
FILES = [file for file in sorted(SCENARIOS.glob("*/*.yaml")) if file.parent.name != "found"]
"""Failed tests write their scenarios to `found`."""
ENTRY_POINTS = [
    (ClientFastPath, "handle"),
    (ClientFastPath, "start_call"),
    (ClientFastPath, "end_call"),
    (ServerFastPath, "handle"),
    (IdleFastPath, "try_handle"),
    (Forwarder, "_send_single"),
]
FUNCTIONS = ["nap"] * 8 + ["fail", "several", "inner", "patient", "limited", "wait"]
ROUTES = [["work.nap", "other.limited"], *[["other.relay", "work.nap"], ["work.relay", "work.relay", "other.nap"]] * 2]


class Work(RegisteredServer):
    def nap(self, message):
        time.sleep(float(message.split()[0]))
        return self.message.headers.get("user", "").encode() + self.message.trace

    def relay(self, message):
        time.sleep(float(message) / 4)
        return message

    def fail(self, message):
        raise ValueError("no")

    def several(self, message):
        yield from (b"one", b"two")

    def inner(self, message):
        return self.call("other.nap", message)

    def patient(self, message):
        until = time.monotonic() + 5
        while time.monotonic() < until and not self.message.cancelled:
            time.sleep(0.5)
        return b"done"

    @palm.function(rate="5/s")
    def limited(self, message):
        return message

    async def wait(self, message):
        await asyncio.sleep(0.02)
        return message


def calls_under_faults(seed: int) -> tuple[object, ...]:
    """Make calls from three clients while instances fail. Returns the trace hash, the outcomes and the statistics."""
    choices = random.Random(seed)
    outcomes: list[object] = []
    with simulate(Work, name="work", instances=choices.choice([1, 2, 5]), seed=seed) as sim:
        sim.serve(Work, name="other")
        sim._let_servers_start()
        victim = "work[0]"
        faults = [
            lambda: sim.crash(victim),
            lambda: sim.drain(victim),
            lambda: sim.freeze(victim, 3),
            lambda: sim.cut("* -> *", 1),
            lambda: sim.inject("twice", link="* <-> *", chance="30%", seconds=3),
        ]
        sim.at(sim.now + choices.uniform(0.3, 2), faults[seed % len(faults)])
        sim.at(sim.now + 3, lambda: sim.scale("work", 3))

        async def caller(client: palm.AsyncClient, own: random.Random) -> None:
            for _ in range(20):
                await asyncio.sleep(own.expovariate(15))
                route = own.choice([f"work.{own.choice(FUNCTIONS)}"] * 6 + ROUTES)
                payload = own.choice([b"0", b"0.001", b"0.02", b"0.02", b"0.3"])
                options = own.choice([{}, {"headers": {"user": "u"}, "trace": own.randbytes(16)}, {"deadline": 0.01}])
                try:
                    outcomes.append(hash(await client.call(route, payload, timeout=0.8, **options)))
                except PalmError as error:
                    outcomes.append(type(error))

        async def main() -> list[object]:
            async with sim.async_client() as one, sim.async_client() as two:
                await asyncio.gather(*(caller(client, random.Random(choices.random())) for client in (one, one, two)))
                return [await one.call("other._stats", b"", timeout=30)]

        return sim.complete(main()), outcomes, sim.trace_hash


def compare(monkeypatch: pytest.MonkeyPatch, play) -> Counter[str]:
    """Check that `play` returns the same with and without the fast path, and count how often each part was used."""
    used: Counter[str] = Counter()

    def counted(owner, name):
        method = getattr(owner, name)

        def wrapper(*arguments):
            result = method(*arguments)
            used[f"{owner.__name__}.{name}"] += result is not None and result is not False
            return result

        return wrapper

    for owner, name in [*ENTRY_POINTS, (ServerFastPath, "record_running"), (ServerFastPath, "_finish_unrecorded")]:
        monkeypatch.setattr(owner, name, counted(owner, name))
    with_it = play()
    for owner, name in ENTRY_POINTS:
        monkeypatch.setattr(owner, name, lambda *arguments: None)
    assert play() == with_it
    return used


@pytest.mark.parametrize("seed", seeds(100, in_ci=2))
def test_calls_behave_the_same_with_and_without_the_fast_path(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert compare(monkeypatch, lambda: calls_under_faults(seed)).total()


def test_calls_under_faults_use_the_fast_path_on_both_sides(monkeypatch: pytest.MonkeyPatch) -> None:
    """The seed is fixed, because with some seeds a fault leaves too few calls to use every part."""
    used = compare(monkeypatch, lambda: calls_under_faults(0))
    assert used["ClientFastPath.start_call"] and used["ClientFastPath.end_call"] and used["ServerFastPath.handle"]
    assert used["Forwarder._send_single"] and used["ServerFastPath._finish_unrecorded"]


def test_scenario_has_the_same_trace_and_uses_every_part_of_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most calls run before they are recorded, and some are recorded while running, because another event comes
    first."""
    scenario = load(SCENARIOS / "calls/one-at-a-time.yaml")
    used = compare(monkeypatch, lambda: run(scenario, 3).trace_hash)
    assert (
        used["ClientFastPath.start_call"] > 100
        and used["ClientFastPath.end_call"] > 100
        and used["IdleFastPath.try_handle"] > 100
        and used["ServerFastPath.record_running"] > 10
    )


@pytest.mark.parametrize("route", ["work.relay", ["work.relay", "other.relay"]])
def test_finished_calls_are_freed_without_the_garbage_collector(route) -> None:
    with simulate(Work, name="work") as sim:
        sim.serve(Work, name="other")
        client = sim.client()
        gc.collect()
        gc.disable()
        try:
            for _ in range(20):
                client.call(route, b"0")
            held = [call for call in gc.get_objects() if type(call) is PlainCall and call.effect.batch.payloads]
        finally:
            gc.enable()
    assert len(held) <= 2  # a server may still refer to its last call


def test_tasks_and_calls_share_a_thread_alike_with_and_without_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """A dispatcher must learn that the thread is taken by a call that has bypassed the scheduler."""

    def play() -> str:
        with simulate(Mail, name="mail", seed=1) as sim:
            client = sim.client()
            for _ in range(3):
                task = client.enqueue("mail.nap", 0.1, delay=0.5)
                for _ in range(4):
                    client.call("mail.nap", 0.2)
                task.result()
            return sim.trace_hash

    assert compare(monkeypatch, play)["ServerFastPath.record_running"]


@pytest.mark.long
@pytest.mark.parametrize("file", FILES, ids=lambda file: f"{file.parent.name}/{file.stem}")
def test_every_scenario_has_the_same_trace(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = load(file)
    compare(monkeypatch, lambda: run(scenario, scenario.runs.seeds.pinned[0]).trace_hash)
