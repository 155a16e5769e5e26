"""Sweeps: coverage estimates, and results that do not depend on the number of processes."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from palm.lab.sweep import SweepTask, derived_seeds, sweep
from palm.scenario.checks.coverage import Coverage, combinations_of
from palm.sim.history import Entry, EntryKind, History, Interval
from tests.support import forked
from tests.support.cluster import wait_gone

ROOT = Path(__file__).parents[2]
FAIR = str(ROOT / "scenarios" / "butterfly" / "poison.yaml")
SHORT = str(ROOT / "scenarios" / "network" / "lost-once.yaml")


def test_coverage_pairs_each_event_with_each_active_fault():
    """A fault is active up to and including its end. An event without faults also gets a pair."""
    entries = [Entry(at, EntryKind.HANDLING, server="count") for at in (1, 5, 9)]
    history = History(entries=entries, end_ns=10, active={"one": (Interval(2, 5),), "two": (Interval(4, 6),)})
    assert combinations_of(history, {"one": "cut", "two": "freeze"}) == {
        ("count", "handling", "-"),
        ("count", "handling", "cut"),
        ("count", "handling", "freeze"),
    }


def test_unseen_estimate_is_zero_without_singletons():
    coverage = Coverage()
    for _ in range(3):
        coverage.add("a", [("s", "sent", "-"), ("s", "answered", "cut")])
    assert (coverage.seen, coverage.unseen, coverage.probability_of_new) == (2, 0.0, 0.0)


def test_singletons_raise_the_unseen_estimate():
    """For three runs with four pairs seen once and one seen twice, Chao's estimate is 2/3 * 4 * 3 / (2 * 2). Four of
    the six sightings were new.
    """
    coverage = Coverage()
    for run in (("a", "b", "e"), ("c", "e"), ("d",)):
        coverage.add("one", [(name, "sent", "-") for name in run])
    assert coverage.unseen == pytest.approx(2 / 3 * 4 * 3 / 4)
    assert coverage.probability_of_new == pytest.approx(4 / 6)


def test_coverage_is_counted_per_scenario():
    """A pair in one scenario says nothing about another."""
    coverage = Coverage()
    coverage.add("one", [("s", "sent", "-")])
    coverage.add("two", [("s", "sent", "-")])
    assert coverage.seen == 2 and coverage.unseen == 0.0
    assert str(coverage).startswith("2 pairs (server, event, fault); run more seeds to estimate how many remain")


@pytest.mark.long
def test_parallel_sweep_gives_the_same_traces_in_the_same_order():
    """A run depends only on its seed."""
    tasks = [SweepTask(SHORT, seed) for seed in (3, 4, 5)]
    serial, parallel = list(sweep(tasks, 1)), list(sweep(tasks, 2))
    hashes = [[one.result.trace_hash for one in run if one.result is not None] for run in (serial, parallel)]
    assert hashes[0] == hashes[1] and len(set(hashes[0])) == 3
    assert [one.task for one in parallel] == tasks
    assert [one.combinations for one in serial] == [one.combinations for one in parallel]


def test_harness_error_is_an_outcome_with_a_reason(tmp_path: Path):
    """A missing file fails only its own run."""
    missing = SweepTask(str(tmp_path / "none.yaml"), 1)
    [outcome] = sweep([missing], 1)
    assert outcome.exit_code == 3 and "none.yaml" in outcome.error


def test_derived_seeds_depend_on_commit_and_scenario():
    seeds = derived_seeds("c0c8a6e", "partition", range(50))
    assert seeds == derived_seeds("c0c8a6e", "partition", range(50))
    others = derived_seeds("f4d6be6", "partition", range(50)) + derived_seeds("c0c8a6e", "zip", range(50))
    assert len({*seeds, *others}) == 150 and all(0 <= seed < 2**63 for seed in seeds)


@pytest.mark.long
def test_no_process_outlives_a_killed_sweep() -> None:
    """SIGKILL allows no cleanup, so the workers must notice by themselves."""
    command = [sys.executable, "-m", "palm", "simulate", FAIR, "--seeds", "1..500", "--jobs", "2"]
    with forked.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as process:
        deadline = time.monotonic() + 30
        workers: list[psutil.Process] = []
        while len(workers) < 2 and time.monotonic() < deadline:
            children = psutil.Process(process.pid).children()
            workers = [child for child in children if "spawn_main" in " ".join(child.cmdline())]
            time.sleep(0.25)
        process.kill()
    assert len(workers) == 2
    wait_gone(workers)
