"""How an instance schedules calls that share a child process. Python functions stand in for Java's `threads`."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

import palm
from palm import DeadLettered, FateUnknown, HandlerFailed, RegisteredServer
from palm.runtime.children.server import FUNCTION_MARK
from palm.runtime.user_code.declarations.options import Options, options_of, set_options
from palm.runtime.user_code.process_context import context_of
from palm.testing import simulate


def threads(count: int, **options: Any) -> Callable[[Any], Any]:
    def decorate(method: Any) -> Any:
        palm.function(process=True, concurrency=count, **options)(method)
        set_options(method, replace(options_of(method), shares_process=True))
        return method

    return decorate


class Shared(RegisteredServer):
    def on_start(self) -> None:
        self.started_at = time.time()
        self.running = 0

    @threads(8, timeout=30)
    def work(self, seconds: float) -> tuple[float, int]:
        """Return the process's start time, which identifies it, and the number of calls that were running in it."""
        self.running += 1
        time.sleep(abs(seconds))
        if seconds < 0:
            os._exit(7)
        self.running -= 1
        return self.started_at, self.running + 1

    @threads(8, at_most_once=True)
    def once(self, seconds: float) -> tuple[float, int]:
        return self.work(seconds)

    @palm.function(process=True)
    def alone(self, seconds: float) -> tuple[float, int]:
        return self.work(seconds)


@pytest.mark.parametrize("seconds", [0.02, 20])
def test_two_clients_fill_the_threads_of_one_process(seconds: float) -> None:
    with simulate(Shared, name="shared", seed=1) as sim:
        jobs = [sim.client(timeout=600).map([seconds] * 20, Shared.work) for _ in range(2)]
        processes, running = zip(*jobs[0], *jobs[1], strict=True)
        assert len(set(processes)) == 1 and max(running) == 8


def test_ordinary_function_never_shares_a_process() -> None:
    with simulate(Shared, name="shared", seed=1) as sim:
        client = sim.client(timeout=600)
        shared, alone = client.map([0.3] * 80, Shared.work), client.map([0.2] * 10, Shared.alone)
        assert {running for _, running in alone} == {1}
        assert len(list(shared)) == 80


def test_only_the_message_that_crashes_the_process_is_dead_lettered() -> None:
    with simulate(Shared, name="shared", seed=1) as sim:
        job = [*[2.0] * 5, -1.0, *[2.0] * 20]
        results = list(sim.client(timeout=600).map(job, Shared.work, ordered=True, errors="yield"))
        assert [type(result) for result in results] == [*[tuple] * 5, DeadLettered, *[tuple] * 20]
        assert len({result[0] for result in results if isinstance(result, tuple)}) <= 5


def test_crash_leaves_the_fate_of_every_running_at_most_once_message_unknown() -> None:
    with simulate(Shared, name="shared", seed=1) as sim:
        results = list(sim.client(timeout=600).map([0.5, -1.0, 2.0], Shared.once, ordered=True, errors="yield"))
        assert [type(result) for result in results] == [tuple, FateUnknown, FateUnknown]


def test_process_with_a_hung_call_is_replaced_after_its_other_calls_have_finished() -> None:
    """The first call times out after 30 s and counts as hung at 40 s, while the second is running."""
    with simulate(Shared, name="shared", seed=1) as sim:
        client = sim.client(timeout=600)
        with pytest.raises(HandlerFailed, match="longer than its timeout"):
            client.call(Shared.work, 3600.0)
        overlapping = client.map([25.0], Shared.once)
        sim.run(15)
        new_process, running = client.call(Shared.work, 0.0)
        [(old_process, _)] = overlapping
        assert running == 1 and new_process != old_process
        sim.run(1)
        assert {process for process, _ in client.map([1.0] * 16, Shared.work)} == {new_process}
        assert max(running for _, running in client.map([1.0] * 16, Shared.work)) == 8


def name_of(payload: bytes) -> str:
    return payload.split()[0].decode()


class Catalog:
    """The task "timed" has a timeout and one retry. Any other runs in the shared process."""

    start_ns = 0

    def load(self, name: str) -> tuple[Options, None]:
        if name == "timed":
            return Options(process=True, timeout_ns=2 * 10**9, retries=1, retry_on=(TimeoutError,), label=name), None
        return Options(process=True, shares_process=True, runs_to_completion=True, label=name), None

    def options_for(self, payload: bytes) -> Options:
        return self.load(name_of(payload))[0]


class Mixed(RegisteredServer):
    _palm_catalog = Catalog()

    def on_start(self) -> None:
        self.started_at = time.time()
        self.finished = 0

    def run(self, payload: bytes) -> tuple[float, int]:
        context_of(self).mark(FUNCTION_MARK)
        time.sleep(float(payload.split()[1]))
        self.finished += 1
        return self.started_at, self.finished

    set_options(run, Options(process=True, concurrency=3, name_of=name_of))


def test_timeout_of_one_message_never_ends_the_process_that_the_others_share() -> None:
    with simulate(Mixed, name="mixed", seed=1) as sim:
        client = sim.client(timeout=600)
        process, _ = client.call(Mixed.run, b"shared 0")
        job = [b"timed 60", b"shared 9", b"timed 1", b"shared 0"]
        late, slow, timed, quick = client.map(job, Mixed.run, ordered=True, errors="yield")
        assert "timed ran longer than its timeout of 2 s (2 tries)" in str(late)
        assert slow[0] == quick[0] == process != timed[0]


def test_call_that_runs_to_completion_outlives_its_caller() -> None:
    with simulate(Mixed, name="mixed", seed=1) as sim:
        client = sim.client(timeout=600)
        process, _ = client.call(Mixed.run, b"shared 0")
        with pytest.raises(palm.PalmError):
            client.call(Mixed.run, b"shared 60", timeout=1)
        sim.run(70)
        assert client.call(Mixed.run, b"shared 0") == (process, 3)
