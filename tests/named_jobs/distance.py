"""Puts the simulated journal of a model's example on another machine."""

from random import Random

from palm.testing import Simulation
from tests.support.rare_states import reach

DISTANT = "the journal is at least 50 ms away"


def choose_round_trip(sim: Simulation, seed: int) -> None:
    """Set a round trip of 0 to 200 ms. Short ones are likelier, because they give more commits for faults to meet."""
    rng = Random(f"round trip {seed}")
    round_trip_ms = rng.choice([0, 0, 2, 20, rng.randint(50, 200), 200])
    sim.journal.round_trip_ns = round_trip_ms * 1_000_000
    if round_trip_ms >= 50:
        reach(DISTANT)


def round_trips_s(sim: Simulation, count: int) -> float:
    """Return the time that so many round trips take."""
    return count * sim.journal.round_trip_ns / 1e9
