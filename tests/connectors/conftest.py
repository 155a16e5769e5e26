"""A simulated and a real cluster for the tests of sources and sinks."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm import Client
from palm.testing import Simulation
from tests.support.cluster import Cluster, cluster
from tests.support.letters import Letters


@pytest.fixture
def sim() -> Iterator[Simulation]:
    with Simulation(seed=1) as simulation:
        yield simulation


@pytest.fixture
def simulated(sim: Simulation) -> Client:
    sim.serve(Letters, name="letters")
    return sim.client(timeout=60)


@pytest.fixture(scope="module")
def letters() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve()
        yield real_cluster
