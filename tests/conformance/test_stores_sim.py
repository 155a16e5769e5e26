"""Runs the store checks in the simulator."""

from __future__ import annotations

import pytest

from palm.testing.simulate import simulate
from tests.conformance.stores import CHECKS, PAGE_KEYS, Check
from tests.support import store_servers


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_stores_in_the_simulator(check: Check, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.core.store.key_value.PAGE_KEYS", PAGE_KEYS)
    with simulate(store_servers.Plain, name="plain", instances=3, seed=5) as sim:
        sim.serve(store_servers.Parallel, name="parallel", instances=3)
        check(sim.client(timeout=60))
