"""A named job keeps its guarantees to its source, sinks and operator, at whichever step its client is killed.

`test_model.py` compares the final contents of the sinks, after faults at random times. Here the jobs are small, the
kills come at the job's own steps, and every call of the source and the sinks is checked.
"""

from __future__ import annotations

import time
from collections import Counter
from random import Random

import pytest

import palm
from palm.errors import ResultRejected
from palm.sim.user_code.effects import Effect, LoseReply, effect
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

DEADLINE_S = 3
LEDGER_COLUMNS = {
    "quick": "delivered",
    "slow": "delivered",
    "raises": "failed",
    "rejected": "failed",
    "late": "expired",
}
"""How each kind of record is counted until the operator repairs it."""

RUNNING: list[Example] = []


class Work(palm.RegisteredServer):
    @palm.function(concurrency=32)
    def run(self, index: int) -> int:
        example = RUNNING[0]
        example.message_ids.setdefault(index, set()).add(self.message.id)
        time.sleep({"slow": 1, "late": 2 * DEADLINE_S}.get(example.kind_of(index), 0))
        if example.kind_of(index) == "raises":
            raise ValueError(index)
        return index


class Source:
    """Its position is the number of records read."""

    def __init__(self, example: Example, batch: int) -> None:
        self._example, self._batch = example, batch

    def read(self, position: int | None) -> palm.Batch | None:
        time.sleep(0.1 * self._batch)
        indexes = range(len(self._example.kinds))[position or 0 :][: self._batch]
        return palm.Batch(indexes, indexes.stop) if indexes else None

    def ack(self, position: int) -> None:
        with effect("http", "ack"):
            self._example.on_ack(position)


class Sink(palm.Connector):
    """Stores each output under its id, as a folder of files does."""

    def __init__(self, example: Example, is_picky: bool) -> None:
        self._example, self._is_picky = example, is_picky
        self.linger_s = 0.0 if is_picky else 0.3  # so that a restart can have more results for its first output
        self.outputs: dict[str, list[tuple[str, bytes]]] = {}

    def write(self, output: palm.Output) -> None:
        if self._is_picky and any(self._example.kind_of(int(payload)) == "rejected" for payload in output.payloads):
            raise ResultRejected("no")
        with effect("http", "write"):
            if output.id in self.outputs:
                is_midway = self.linger_s and self._example.acked < len(self._example.kinds) // 2
                reach("an output is written again while more results arrive" if is_midway else "an output is repeated")
            assert self.outputs.setdefault(output.id, list(output)) == list(output), "an id stands for two outputs"

    def indexes(self) -> list[int]:
        return sorted(int(payload) for output in self.outputs.values() for _, payload in output)


class Example:
    def __init__(self, sim: Simulation, kinds: list[str], batch: int, faults: list[tuple]) -> None:
        self.sim, self.kinds, self.faults = sim, kinds, faults
        self.source, self.picky, self.other = Source(self, batch), Sink(self, True), Sink(self, False)
        self.is_repaired = False
        self.message_ids: dict[int, set[str]] = {}
        self.acked = self.steps = 0
        RUNNING[:] = [self]
        sim.serve(Work, name="work")
        self.client = sim.client()
        sim.cluster.world.observers.append(self.on_effect)

    def kind_of(self, index: int) -> str:
        return "quick" if self.is_repaired else self.kinds[index]

    def on_effect(self, one: Effect, phase: str) -> LoseReply | None:
        """Inject the next fault once its step has come."""
        if not self.faults or self.faults[0][:2] != (one.description.split()[0], phase):
            return None
        self.steps += 1
        if self.steps < self.faults[0][2]:
            return None
        (_, _, _, fault), *self.faults = self.faults
        self.steps = 0
        if fault == "lose reply":
            return LoseReply()
        self.sim.crash(self.client)
        return None

    def on_ack(self, position: int) -> None:
        jobs = palm.NamedJobs(self.sim.journal)
        ended = {outcome.sequence for outcome in jobs.outcomes("job")}
        assert self.is_repaired or ended >= set(range(position)), "acknowledged before its outcome was committed"
        self.acked = position

    def run(self) -> None:
        self.client.run("job", self.source, "work.run", into=[self.picky, self.other], deadline=DEADLINE_S)
        kinds = list(map(self.kind_of, range(len(self.kinds))))
        self.check_ledger(Counter(map(LEDGER_COLUMNS.get, kinds)))
        assert self.acked == len(kinds)
        for sink, written in (self.picky, ("quick", "slow")), (self.other, ("quick", "slow", "rejected")):
            assert sink.indexes() == [index for index, kind in enumerate(kinds) if kind in written]
        assert all(len(ids) == 1 for ids in self.message_ids.values()), "a message has changed its id"

    def repair(self) -> None:
        counts = Counter(map(LEDGER_COLUMNS.get, self.kinds))
        if counts["expired"] and counts["failed"]:
            reach("errors of two kinds are retried")
        self.is_repaired = True
        assert self.client.named_jobs.retry("job") == counts.total() - counts["delivered"]
        self.check_ledger(Counter(delivered=counts["delivered"], in_flight=counts.total() - counts["delivered"]))

    def check_ledger(self, counts: Counter[str]) -> None:
        ledger = self.client.named_jobs.info("job").ledger
        assert Counter(ledger._asdict()) == counts + Counter(sent=len(self.kinds))


def generate_fault(rng: Random) -> tuple[str, str, int, str]:
    """Return a kind of step, whether the fault comes before or after it, at which such step it comes, and the fault."""
    phase = rng.choice(["before", "after"])
    return rng.choice(
        [
            ("COMMIT", phase, rng.randint(1, 8), "kill"),
            ("COMMIT", "before", rng.randint(1, 8), "lose reply"),
            ("write", phase, rng.randint(1, 3), "kill"),
            ("write", "after", rng.randint(1, 3), "kill"),
        ]
    )


@pytest.mark.reaches(
    "an output is repeated", "an output is written again while more results arrive", "errors of two kinds are retried"
)
@random_examples(16)
def test_kills_change_nothing_for_source_sinks_and_ledger(seed: int) -> None:
    rng = Random(seed)
    kinds = rng.choices(["slow", "quick", *LEDGER_COLUMNS], k=rng.randint(6, 12))
    faults = [generate_fault(rng) for _ in range(rng.randint(1, 4))]
    with Simulation(seed=seed) as sim:
        example = Example(sim, kinds, rng.randint(1, 4), faults)
        example.run()
        example.repair()
        example.run()
