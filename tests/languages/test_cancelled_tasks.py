"""A worker in each language shows whether its function has seen the cancellation of a task."""

from __future__ import annotations

from uuid import uuid4

import pytest

from palm import Client
from palm.errors import BadRequest
from palm.process.in_simulator import simulated
from palm.testing import simulate
from tests.languages.table import Back
from tests.languages.test_behaviours import Deployment, command_of, deployment, server

__all__ = ["deployment", "server"]


def test_stage_that_has_seen_the_cancellation_is_half_done(deployment: Deployment, server: str) -> None:
    with Client(deployment.cluster.endpoint, timeout=60, journal=deployment.journal) as client:
        key = uuid4().hex
        task = client.enqueue(f"{server}.polls", key)
        client.call("back.awaits", f"{key} started")
        task.cancel()
        client.enqueue("back.notifies", key, after=[task], when="ended").result()  # the function has returned
        with pytest.raises(BadRequest, match="half done"):
            task.replay()


@pytest.mark.parametrize("language", ["java", "node"])
def test_stage_that_has_not_looked_has_succeeded(request: pytest.FixtureRequest, language: str) -> None:
    with simulate(simulated(command_of(request, language)), name="table") as sim:
        sim.serve(Back, name="back")
        client = sim.client(timeout=60)
        task = client.enqueue("table.protects", "key")
        client.call("back.awaits", "key started")
        task.cancel()
        sim.run(10)
        task.replay()
        assert task.state == "done"
