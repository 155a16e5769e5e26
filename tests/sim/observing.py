"""Lets a test observe some kinds of effect only."""

from __future__ import annotations

from palm.sim.user_code.effects import Observer
from palm.testing import Simulation


def observe(sim: Simulation, observer: Observer, *kinds: str) -> None:
    sim.cluster.world.observers.append(lambda effect, phase: observer(effect, phase) if effect.kind in kinds else None)
