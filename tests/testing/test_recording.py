"""The record of a test gives its scenario the same headers, and warns only about tests that inject faults."""

from __future__ import annotations

import pytest

import palm
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.testing import simulate
from palm.testing.recorder import write_scenario
from palm.testing.reports import weak_test_reasons


class Door(palm.RegisteredServer):
    def enter(self, name: str) -> None:
        assert self.message.headers.get("user", "") == name


@pytest.mark.parametrize("has_middleware", [False, True])
def test_written_scenario_sends_the_headers_of_each_call_and_job(tmp_path, has_middleware):
    headers = {}
    middleware = [lambda call: call.headers.update(headers)] if has_middleware else []
    options = {} if has_middleware else {"headers": headers}
    with simulate(Door) as sim:
        client = sim.client(middleware=middleware)
        headers["user"] = "ann"
        client.call("door.enter", "ann", **options)
        headers["user"] = "007"
        list(client.map(["007"], "door.enter", **options))
        headers["user"] = "a: b"
        sim.complete(sim.async_client(middleware=middleware).call("door.enter", "a: b", **options))
    file = write_scenario(sim.recording, "door", "Three users enter.", tmp_path / "found")
    assert run(load(file), 1).ledger.delivered == 3


@pytest.mark.parametrize("has_fault", [False, True])
def test_idle_instance_matters_only_to_a_test_with_faults(has_fault):
    with simulate(Door) as sim:
        sim.serve(Door, name="idle")
        sim.client().call("door.enter", "")
        if has_fault:
            sim.crash("idle[0]")
    assert weak_test_reasons(sim.recording) == ["idle[0] got no work", "no fault touched a message"] * has_fault
