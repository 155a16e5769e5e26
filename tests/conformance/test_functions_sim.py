"""Runs the function checks in the simulator."""

from __future__ import annotations

import asyncio
import inspect

import pytest

from palm import DeadlineExpired
from palm.testing.simulate import Simulation, simulate
from tests.conformance.functions import CHECKS, Check
from tests.support import functions


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_functions_in_the_simulator(check: Check) -> None:
    """Each check passes and leaks nothing. Servers that it does not use are not started."""
    source = inspect.getsource(check)
    with Simulation(seed=5) as sim:
        if "front" in source or "back" in source:
            sim.serve(functions.Front, name="front", service_s=0.001)
            sim.serve(functions.Back, name="back", instances=2, service_s=0.001)
        for name in ("options", "hooked"):
            if name in source:
                sim.serve(getattr(functions, name.title()), name=name)
        check(sim.client(timeout=60))


@pytest.mark.conformance
def test_deadline_in_a_nested_call_is_reported_as_the_callers() -> None:
    """Without scheduling delays, the caller always sees its own deadline expire, and not the inner one."""
    with simulate(functions.Front, name="front", seed=5, service_s=0.001) as sim:
        sim.serve(functions.Back, name="back", instances=2, service_s=0.001)
        client = sim.client(timeout=60)
        job = client.job([b"x"], "front.ask_slow", deadline=1, errors="yield")
        [error] = list(client.submit(job))
        assert isinstance(error, DeadlineExpired) and "front.ask_slow" in str(error)
        with pytest.raises(DeadlineExpired):
            client.call("front.ask_slow", b"x", deadline=1)


@pytest.mark.conformance
def test_on_stop_runs_after_the_drain_in_the_simulator() -> None:
    """The hook runs once, after the running message has ended."""
    made: list[functions.Hooked] = []

    def make() -> functions.Hooked:
        made.append(functions.Hooked())
        return made[-1]

    with simulate(make, name="hooked", seed=1) as sim:
        client = sim.client()
        results = client.submit(client.job([b"1"] * 2, "hooked.naps"))
        assert next(results) == b"1"
        sim.run(0.5)
        sim.drain("hooked[0]")
        assert made[-1].steps == ["started"] and list(results) == [b"1"]
        sim.run(10)
        assert made[-1].steps == ["started", "stopped"] and not sim.instance("hooked[0]").is_up
        assert client.instances() == []


@pytest.mark.conformance
def test_exception_in_on_start_ends_the_instance_before_it_registers() -> None:
    """The error is reported, and no client sees the instance."""
    with simulate(functions.Broken, name="broken", seed=1) as sim:
        sim.run(10)
        broken = sim.instance("broken[0]")
        error_text = str(broken.refused)
        assert error_text.startswith("broken does not start: on_start raised FileNotFoundError: no model here (")
        assert "functions.py, line " in error_text
        assert not broken.is_up and sim.client().instances() == []


@pytest.mark.conformance
def test_hanging_on_stop_is_abandoned_after_ten_seconds() -> None:

    class Hangs(functions.Back):
        async def on_stop(self) -> None:
            await asyncio.sleep(3600)

    with simulate(Hangs, name="hangs", seed=1) as sim:
        sim.run(5)
        sim.drain("hangs[0]")
        sim.run(9.5)
        assert sim.instance("hangs[0]").is_up
        sim.run(1)
        assert not sim.instance("hangs[0]").is_up
