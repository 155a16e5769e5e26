"""Streams of sampled results, when a fault starts a second run while the first may still be alive."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, islice
from math import inf

import pytest

import palm
from palm.runtime.user_code.results.early_results import EarlyResults
from palm.testing import Simulation
from tests.support.examples import ALL, first_seed, thinned
from tests.support.rare_states import reach

GAP_S, WORDS, LEASE_S = 0.25, 60, 10
ENOUGH = 200
"""The reader of a feed that never ends leaves after this many results."""

HANG_S = 140
FAULT_S = 1.1
"""When the first fault begins, counted from the start of the first run. The client resends after 5 s."""


@dataclass
class Case:
    route: str = "plain"
    instances: int = 2
    same: int = 0
    """The number of results that every run yields alike."""
    first_words: int | None = WORDS
    other_words: int | None = None
    """The length of every later run, or None if it never ends."""
    fault: str = "pause"
    fault_s: float = 6
    then: str = "nothing"
    """The event that follows a second after another run has differed."""
    seed: int = 1
    lease_s: int = LEASE_S
    starts_at: float = 1


@dataclass
class Story:
    runs: list[list[bytes]] = field(default_factory=list)
    holders: list[str] = field(default_factory=list)
    closed: set[int] = field(default_factory=set)
    received: list[bytes] = field(default_factory=list)
    error: palm.MessageFailed | None = None
    differed_at: float | None = None
    then_at: float | None = None
    ended_at: float = inf
    must_raise: bool = False


def latest_holder(sim: Simulation) -> str:
    entries = reversed(sim.cluster.recorder.entries)
    return next(entry.instance for entry in entries if entry.kind.value == "handling" and entry.server == "chat")


def play(case: Case) -> Story:
    story = Story()

    def inject_first_fault() -> None:
        first = story.holders[0]
        match case.fault:
            case "pause":
                sim.freeze(first, case.fault_s)
            case "cut":
                sim.cut(f"{first} <-> client", case.fault_s)
            case "kill":
                sim.crash(first)
            case "raise":
                story.must_raise = True

    def inject_second_fault() -> None:
        first, second = story.holders[:2]
        story.then_at = sim.now
        match case.then:
            case "kill first":
                sim.crash(first)
            case "kill second":
                sim.crash(second)
            case "suspend first":
                sim.suspend(first)
            case "cut first":
                sim.cut(f"{first} <-> client")
            case "raise":
                story.must_raise = True

    class Answers:
        @palm.function(retries=1, backoff=0.01)
        def answer(self, question: bytes) -> Iterator[bytes]:
            run, words = len(story.runs), []
            story.runs.append(words)
            story.holders.append(latest_holder(sim))
            if run == 0:
                sim.at(sim.now + FAULT_S, inject_first_fault)
            try:
                for number in islice(count(), case.other_words if run else case.first_words):
                    time.sleep(GAP_S)
                    if run == 0 and story.must_raise:
                        raise ConnectionError
                    if run and number == case.same < len(story.received) and story.differed_at is None:
                        story.differed_at = sim.now
                        sim.at(sim.now + 1, inject_second_fault)
                    words.append(b"%d" % number if number < case.same else b"%d of run %d" % (number, run))
                    yield words[-1]
            finally:
                story.closed.add(run)

    class Chat(Answers, palm.ButterflyServer if case.route == "parallel" else palm.RegisteredServer):
        pass

    class Front(palm.RegisteredServer):
        def accept(self, question: bytes) -> bytes:
            return question

    async def read() -> None:
        route = ["front.accept", "chat.answer"] if case.route == "pipeline" else "chat.answer"
        try:
            async for word in client.stream(route, b""):
                story.received.append(word)
                if case.first_words in (None, WORDS) and len(story.received) == ENOUGH:
                    break
        except palm.MessageFailed as error:
            story.error = error
        story.ended_at = sim.now

    async def read_or_give_up() -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(read(), HANG_S)

    with Simulation(seed=case.seed, registry={"lease": {"ttl": case.lease_s}}) as sim:
        sim.serve(Chat, instances=case.instances, service_s=0)
        if case.route == "pipeline":
            sim.serve(Front, service_s=0)
        client = sim.async_client()
        sim.run(case.starts_at)
        sim.complete(read_or_give_up())
        sim.run(1)
        story.closed = set(story.closed)  # leaving the simulation closes the rest
    return story


def generate_case(rng: random.Random) -> Case:
    return Case(
        route=rng.choice(["plain", "plain", "pipeline", "parallel"]),
        instances=rng.choice([2, 3, 3, 4]),
        same=rng.choice([0, 0, 0, 2, 2, 6, ENOUGH]),
        first_words=rng.choice([WORDS, WORDS, WORDS, None]),
        other_words=rng.choice([None, None, None, WORDS, 2]),
        fault=rng.choice(["pause", "pause", "pause", "cut", "kill", "raise"]),
        fault_s=rng.choice([2, 4, 4, 6, 8, 2 * LEASE_S]),
        then=rng.choice(["nothing"] * 5 + ["kill first", "kill second", "suspend first", "cut first", "raise"]),
        seed=rng.randrange(1000),
    )


def is_sure_to_finish(case: Case) -> bool:
    """Whether the reader follows the first run to its end, and no other run replies before it."""
    keeps_lease = case.fault == "cut" or (case.fault == "pause" and case.fault_s < case.lease_s)
    is_followed = case.same < FAULT_S // GAP_S
    is_first_to_end = case.first_words is not None and case.other_words is None
    return keeps_lease and is_followed and is_first_to_end and case.then in ("nothing", "kill second")


def check(case: Case) -> Story:
    story = play(case)
    assert any(run[: len(story.received)] == story.received for run in story.runs), "results of two runs are mixed"
    assert story.ended_at < inf, "it hangs"
    if story.error is None:
        assert len(story.received) == ENOUGH or story.received in story.runs, "the stream has ended early"
    if is_sure_to_finish(case):
        assert story.error is None and story.received == story.runs[0] and len(story.received) == case.first_words
    if case.fault == "kill" and story.differed_at is not None:
        assert story.ended_at - story.differed_at < 0.1
    return story


@pytest.mark.reaches("first run finishes", "reader changes runs", "first run is lost later", "first run is lost before")
def test_model_of_differing_runs() -> None:
    """The reader gets results of one run only, gets all of them if that run finishes first, and never hangs."""
    for seed in thinned(range(first_seed, first_seed + (300 if ALL else 30))):
        case = generate_case(random.Random(seed))
        try:
            story = check(case)
        except BaseException as error:
            error.add_note(str(case))
            raise
        if story.differed_at is not None and story.error is None:
            reach("first run finishes")
        elif story.differed_at is not None:
            reach("first run is lost later" if story.ended_at > story.differed_at + 1 else "first run is lost before")
        elif story.received != story.runs[0][: len(story.received)]:
            reach("reader changes runs")


@pytest.mark.parametrize(
    "case", [Case(fault_s=4), Case(fault="cut"), Case(instances=20), Case("pipeline"), Case(first_words=400)]
)
def test_first_run_completes_the_stream_and_the_second_is_closed(case: Case) -> None:
    story = check(case)

    assert story.differed_at is not None and story.error is None
    assert story.closed == set(range(len(story.runs)))


@pytest.mark.parametrize("starts_at", [1, 1.3, 1.6, 1.9, 2.2])
def test_pause_of_4_s_is_survived_even_if_it_costs_the_default_lease(starts_at: float) -> None:
    story = check(Case(fault_s=4, lease_s=5, starts_at=starts_at))

    assert story.differed_at is not None and story.error is None


@pytest.mark.parametrize(
    ("case", "min_s", "max_s"),
    [
        (Case(fault="kill"), 0, 0.1),
        (Case(fault_s=60, lease_s=5), 2, 4),
        (Case(fault="raise"), 0, 0.1),
        (Case(fault="raise", route="pipeline"), 0, 2),
        (Case(fault_s=4, then="kill first"), 1, 1.1),
        (Case(fault_s=4, then="raise"), 1, 1.1 + GAP_S),
        (Case(fault_s=4, then="raise", route="pipeline"), 1, 3.5),
        (Case(fault_s=4, then="suspend first"), LEASE_S / 2, LEASE_S + 5),
        (Case(fault_s=4, then="cut first"), 29, 32),
        (Case(other_words=2), 0, 2 * GAP_S),
    ],
)
def test_stream_fails_once_the_followed_run_cannot_complete_it(case: Case, min_s: float, max_s: float) -> None:
    story = check(case)

    assert "its results differ" in str(story.error) and not story.error.definite
    assert min_s <= story.ended_at - story.differed_at <= max_s


def test_endless_run_is_followed_after_its_pause() -> None:
    story = check(Case(first_words=None))

    assert story.differed_at is not None and story.received == story.runs[0][:ENOUGH]


def test_endless_run_is_given_up_if_its_server_repeats_no_previews(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server of 0.16.0 does not."""
    monkeypatch.setattr(EarlyResults, "repeat", lambda self, received: None)
    story = check(Case(first_words=None))

    assert "its results differ" in str(story.error) and 120 <= story.ended_at - story.differed_at <= 125
