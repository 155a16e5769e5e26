"""Threading locks, conditions and queues between handlers, in simulated time."""

from __future__ import annotations

import queue
import sys
import threading
import time
from typing import Any, Callable

import pytest

from palm import RegisteredServer, function
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code import sandbox
from palm.sim.world import World
from palm.testing import simulate
from tests.sim.user_code.test_sandbox import raised, run_simulated

S = NANOSECONDS
LOCK, REENTRANT_LOCK = threading.Lock(), threading.RLock()


class Register(RegisteredServer):
    """A counter that four concurrent handlers increment under a lock."""

    def __init__(self) -> None:
        self.lock, self.again = threading.Lock(), threading.RLock()
        self.counts = [0, 0, 0, 0]

    @function(concurrency=4)
    def add(self, payload: bytes) -> bytes:
        which = int(payload)
        with (self.lock, self.again, LOCK, REENTRANT_LOCK)[which], self.again if which == 1 else threading.Lock():
            count = self.counts[which]
            time.sleep(0.1)
            self.counts[which] = count + 1
        return b"%d" % self.counts[which]


@pytest.mark.parametrize("which", [b"0", b"1", b"2", b"3"])
def test_concurrent_handlers_take_turns_at_a_lock(which: bytes) -> None:
    """This covers instance, module-level and reentrant locks. A waiting handler does not block the world."""
    with simulate(Register, name="register", seed=7) as sim:
        assert sorted(map(int, sim.client().map([which] * 8, "register.add"))) == [1, 2, 3, 4, 5, 6, 7, 8]
        assert sim.now > 0.8


def run_concurrently(*bodies: Callable[[], Any]) -> list[Any]:
    """Run the bodies concurrently from t = 3 s. Return each result with its time, in order of completion."""
    world = World(7)
    host = world.host("one")
    ends: list[Any] = []
    with sandbox.installed():
        world.kernel.run(3 * S)
        executor = host.executor("e")
        for body in bodies:
            executor.execute_in_threads(lambda body: body(), [body], lambda _, got: ends.append((got, host.now() / S)))
        world.kernel.run(1000 * S)
    return ends


def test_notified_waiter_continues_at_once() -> None:
    """It does not wait for its timeout."""
    made: list[threading.Event] = []

    def wait() -> bool:
        made.append(threading.Event())
        return made[0].wait(60)

    def notify() -> None:
        time.sleep(2)
        made[0].set()

    assert run_concurrently(wait, notify) == [(None, 5.0), (True, 5.0)]


def test_lock_acquire_times_out_in_simulated_time() -> None:
    """A non-blocking acquire takes no time."""
    made: list[threading.Lock] = []

    def hold() -> None:
        made.append(threading.Lock())
        with made[0]:
            time.sleep(9)

    ends = run_concurrently(hold, lambda: made[0].acquire(timeout=4), lambda: made[0].acquire(blocking=False))
    assert ends == [(False, 3.0), (False, 7.0), (None, 12.0)]


def test_queue_get_times_out_in_simulated_time() -> None:
    """Standard library modules that imported the clock by name also see simulated time."""

    def waits() -> float:
        for channel in (queue.Queue[int](), queue.SimpleQueue[int]()):
            with pytest.raises(queue.Empty):
                channel.get(timeout=0.2)
        condition = threading.Condition()
        with condition:
            condition.wait_for(lambda: False, timeout=0.3)
        threading.Semaphore(0).acquire(timeout=0.3)
        return time.monotonic()

    assert run_simulated(waits) == pytest.approx(4.0)


def test_wait_that_nothing_can_end_is_refused_with_advice() -> None:
    assert "give the wait a timeout" in str(raised(lambda: queue.SimpleQueue[int]().get()))


@pytest.mark.skipif(sys.version_info < (3, 13), reason="`threading.Lock` is no class there")
def test_threading_lock_is_usable_as_a_class() -> None:
    """Users put it in evaluated annotations and `isinstance` checks."""
    assert run_simulated(lambda: isinstance(threading.Lock(), threading.Lock | None))
    assert run_simulated(lambda: isinstance(LOCK, threading.Lock))
