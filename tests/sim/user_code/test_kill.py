"""A killed process runs none of its code any more, and can be killed or paused around any effect."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
import time
import weakref
from contextlib import contextmanager, nullcontext
from functools import partial

import pytest

from palm import RegisteredServer, function
from palm.errors import PalmError
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code import effects
from palm.sim.user_code.effects import Delay, Kill, Pause
from palm.testing import Simulation, simulate

ran: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    ran.clear()


class Guard:
    def __enter__(self):
        return self

    def __exit__(self, *raised):
        ran.append("__exit__")

    def __del__(self):
        ran.append("__del__")


@contextmanager
def guarded():
    try:
        yield
    finally:
        ran.append("generator")


class Cleans(RegisteredServer):
    def plain(self, payload):
        self.guard = Guard()
        try:
            with Guard(), guarded():
                try:
                    time.sleep(5)
                except BaseException:
                    ran.append("except")
                finally:
                    ran.append("inner")
        finally:
            ran.append("outer")

    @function(concurrency=2)
    def threaded(self, payload):
        self.plain(payload)

    async def in_thread(self, payload):
        await asyncio.to_thread(self.plain, payload)

    async def coroutine(self, payload):
        try:
            with Guard(), guarded():
                await asyncio.sleep(5)
        finally:
            ran.append("outer")

    def stream(self, payload):
        with Guard():
            yield payload
            time.sleep(5)


def test_no_clean_up_code_runs_after_a_kill() -> None:
    """It does not run during the simulation, when the simulation closes, or in the garbage collector."""
    tracer = sys.gettrace()
    with Simulation() as sim:
        client = sim.client()
        for name in ("plain", "threaded", "in_thread", "coroutine", "stream"):
            sim.serve(Cleans, name=name)
            job = client.job([b"x"], f"{name}.{name}", errors="skip")
            client.submit(job)
            sim.run(2)
            sim.crash(f"{name}[0]")
            job.cancel()
            assert ran == [], name
        gc.collect()
    kernel = weakref.ref(sim.cluster.world.kernel)
    assert ran == [] and sys.gettrace() is tracer
    with simulate(Cleans, name="cleans") as sim:
        del client, job
    gc.collect()
    assert kernel() is None, "the dead process keeps its world in memory"
    assert ran == []


@pytest.mark.parametrize("raises", [False, True])
def test_signal_handler_runs_whole_if_the_signal_arrives_while_the_simulation_closes(raises: bool) -> None:
    def handler(number, frame):
        ran.append("handler")
        if raises:
            raise TimeoutError

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(TimeoutError) if raises else nullcontext(), simulate(Cleans, name="cleans") as sim:
            sim.cluster.world.stacks.at_close(partial(signal.raise_signal, signal.SIGUSR1))
    finally:
        assert signal.signal(signal.SIGUSR1, before) is handler
    assert ran == ["handler"]


class Steps(RegisteredServer):
    def plain(self, payload):
        try:
            for step in ("one", "two"):
                with effects.effect("test", step):
                    ran.append(step)
            return b"%f" % time.monotonic()
        finally:
            ran.append("finally")

    async def blocking(self, payload):
        return self.plain(payload)


@pytest.mark.parametrize("name", ["plain", "blocking"])
@pytest.mark.parametrize(("phase", "expected"), [("before", []), ("after", ["one"])])
def test_an_observer_kills_before_or_after_an_effect(name: str, phase: str, expected: list[str]) -> None:
    """It sees the message and the source line."""
    seen = []

    def observer(effect, now):
        if effect.kind != "test":
            return None
        seen.append((effect.process.name, effect.message.payload, effect.source.text))
        return Kill() if now == phase else None

    with simulate(Steps, name="steps") as sim:
        sim.cluster.world.observers.append(observer)
        with pytest.raises(PalmError, match="no live instance"):
            sim.client().call(f"steps.{name}", b"x", timeout=5)
    assert ran == expected
    assert seen[0] == ("steps[0]", b"x", 'with effects.effect("test", step):')


@pytest.mark.parametrize("name", ["plain", "blocking"])
@pytest.mark.parametrize("fault", [Pause, Delay])
def test_an_observer_holds_user_code_at_an_effect(name: str, fault: type) -> None:
    """Four points of half a second each add up to two seconds."""
    with simulate(Steps, name="steps") as sim:
        sim.run(1)
        sim.cluster.world.observers.append(lambda effect, _: fault(NANOSECONDS // 2) if effect.kind == "test" else None)
        assert 3 <= float(sim.client().call(f"steps.{name}", b"x")) < 3.5
    assert ran == ["one", "two", "finally"]
