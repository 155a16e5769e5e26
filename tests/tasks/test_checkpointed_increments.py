"""Each increment of a task counts once, wherever its tries fail and whether or not they continue from a checkpoint."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import palm
from palm.runtime.user_code import increment_counts
from palm.runtime.user_code.increment_counts import IncrementCounts
from palm.testing import simulate
from palm.wire.metadata import decode_progress


@dataclass
class Try:
    resumes: bool
    checkpoints: list[int]
    """The rows after which it stores a checkpoint. The others stand for checkpoints that were lost."""
    fails_at: int


@dataclass
class Plan:
    first_keys: list[str]
    """The keys to increment before the checkpoint is read."""
    rows: list[str]
    tries: list[Try]


class Tally(palm.RegisteredServer):
    @palm.function(retries=5)
    def thread(self, plan: Plan) -> None:
        this_try = plan.tries[self.message.tries - 1]
        for key in plan.first_keys:
            self.store.increment(key)
        for row in range((self.message.progress or 0) if this_try.resumes else 0, len(plan.rows)):
            self.store.increment(plan.rows[row])
            if row == this_try.fails_at:
                raise palm.Retry(delay=0)
            if row in this_try.checkpoints:
                self.message.set_progress(row + 1)
                assert self.message.progress == row + 1

    @palm.function(retries=5, process=True)
    def child(self, plan: Plan) -> None:
        self.thread(plan)

    def slow(self, rows: int) -> None:
        for row in range(self.message.progress or 0, rows):
            self.store.increment("total")
            time.sleep(0.1)
            self.message.set_progress(row + 1)


KEYS = st.sampled_from("abc")
ROWS = st.integers(0, 7)
FAILING_TRIES = st.lists(st.builds(Try, st.booleans(), st.lists(ROWS, min_size=2), ROWS), min_size=1, max_size=3)


def totals(client: palm.Client) -> dict[str, int]:
    store = client.store("tally")
    return {key: int(store.get(key)) for key in store.list()}


@settings(max_examples=40)
@given(st.sampled_from(["thread", "child"]), st.lists(KEYS, max_size=2), st.text("abc", min_size=8), FAILING_TRIES)
def test_each_increment_counts_once(function: str, first_keys: list[str], rows: str, tries: list[Try]) -> None:
    with simulate(Tally, name="tally", seed=1) as sim:
        client = sim.client()
        client.enqueue(f"tally.{function}", Plan(first_keys, list(rows), [*tries, Try(True, [], -1)])).result()
        assert totals(client) == Counter([*first_keys, *rows])


def test_counts_survive_a_crash_that_loses_the_last_checkpoint() -> None:
    with simulate(Tally, name="tally", seed=1, durable=True) as sim:
        client = sim.client()
        task = client.enqueue("tally.slow", 40)
        sim.run(2.35)
        assert 0 < task.info().progress < totals(client)["total"]
        sim.restart("tally[0]")
        task.result(timeout=120)
        assert totals(client) == {"total": 40}


def test_counts_are_not_limited_by_the_size_of_progress() -> None:
    rows = [f"key {row % 450}" for row in range(500)]
    with simulate(Tally, name="tally", seed=1) as sim:
        client = sim.client()
        task = client.enqueue("tally.thread", Plan([], rows, [Try(True, [460], 470), Try(True, [], -1)]))
        task.result(timeout=60)
        assert task.info().progress == 461
        assert totals(client) == Counter(rows)


@given(st.text("abcdefgh"), st.text("abcdefgh"))
def test_restored_counts_continue_alike_and_stay_bounded(before: str, after: str) -> None:
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(increment_counts, "MAX_INCREMENTS", 3)
        counts, restored = IncrementCounts(), IncrementCounts()
        numbered = [(key, counts.add(key)) for key in before]
        checkpoint = counts.append_to(b'"a "')
        restored.restore(checkpoint)
        later = [(key, counts.add(key)) for key in after]
        assert later == [(key, restored.add(key)) for key in after]
    assert decode_progress(checkpoint) == "a " and len(checkpoint) < 6 * 40
    numbered += later
    remembered = [numbered[start : start + 4] for start in range(len(numbered))]
    assert all(len(set(increments)) == len(increments) for increments in remembered)
