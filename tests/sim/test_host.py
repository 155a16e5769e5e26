"""The simulated process: clocks, timers, signals, user code, and the ways in which it can stop."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from palm.errors import BadRequest, HarnessError
from palm.sim.draws import ZERO, Distribution, Fixed, LogNormal
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.world import World
from palm.wire.etcd import LeaseLeasesRequest
from tests.sim import small_world
from tests.support.kernels import run_to_end

S = NANOSECONDS


def host_of(service: Distribution = ZERO, **options: Any) -> Host:
    return World(7).host("one", service=service, **options)


# -- time ------------------------------------------------------------------------------------------------------------


def test_timers_follow_a_drifting_clock() -> None:
    """A callback runs when the host's own clock reaches its time, whether that clock is fast, slow or changing."""
    for ppm, change in ((0, 0), (300, 300), (-300, -300), (100_000, -100_000), (-100_000, 100_000)):
        host = host_of(clock_offset=5 * S, drift_ppm=ppm)
        seen: list[int] = []
        host.call_at(host.now() + 10 * S, lambda host=host, seen=seen: seen.append(host.now()))
        host.kernel.call_at(5 * S, lambda host=host, change=change: host.clock.drift(change))
        host.kernel.run()
        assert 0 <= seen[0] - 15 * S <= (1000 if ppm == change else 2 * S), (ppm, change)


def test_fast_clock_runs_ahead() -> None:
    """At +10%, eleven of its seconds pass in ten of the world's."""
    host = host_of(drift_ppm=100_000)
    host.kernel.run(10 * S)
    assert host.now() == 11 * S


def test_wall_clock_jump_does_not_move_timers() -> None:
    """Timers use the monotonic clock."""
    host = host_of()
    wall, now = host.wall(), host.now()
    host.clock.wall_offset = 3600 * S
    assert host.wall() - wall == 3600 * S and host.now() == now


def test_random_streams_differ_by_name_ordinal_process_and_incarnation() -> None:
    """The same four give the same stream in every run."""
    world = World(7)
    one, two = world.host("one"), world.host("two")
    first = one.rng("x").random()
    assert first == World(7).host("one").rng("x").random()
    one.crash()
    again = world.host("one")
    others = [one.rng("y").random(), one.rng("x", 1).random(), two.rng("x").random(), again.rng("x").random()]
    assert len({first, *others}) == 5


# -- crashing and freezing -------------------------------------------------------------------------------------------


def test_suspended_host_resumes_with_its_memory_but_new_links() -> None:
    """Frames sent to it meanwhile are lost, and its timers fire late. Frames arrive again once the links reconnect."""
    world = World(7)
    one, two = world.host("one"), world.host("two")
    received: list[bytes] = []
    timers: list[int] = []
    one.transport.start(lambda arrivals: None)
    two.transport.start(lambda arrivals: received.extend(frame[0] for arrival in arrivals for frame in arrival.frames))
    one.transport.connect(two.transport.peer, two.transport.bind())
    kernel = world.kernel
    kernel.call_at(S, lambda: one.transport.send(two.transport.peer, (b"before",)))
    kernel.call_at(2 * S, two.suspend)
    kernel.call_at(2 * S + S // 10, lambda: one.transport.send(two.transport.peer, (b"while it slept",)))
    two.call_at(3 * S, lambda: timers.append(kernel.now))
    kernel.call_at(12 * S, two.resume)
    kernel.call_at(14 * S, lambda: one.transport.send(two.transport.peer, (b"after",)))
    kernel.run(16 * S)
    assert received == [b"before", b"after"] and timers == [12 * S]
    assert one.transport.link_state(two.transport.peer) == "up" and two.alive and not two.frozen


def test_suspension_outlasts_a_thaw_but_not_a_crash() -> None:
    host = host_of()
    host.freeze()
    host.suspend()
    host.thaw()
    assert host.frozen and host.suspended
    host.crash()
    host.resume()
    assert not host.alive


def test_crashed_process_has_no_further_effects() -> None:
    """Its timers, tasks and user code stop. `finally` blocks run, but their effects reach nobody."""
    world = World(7)
    one, two = world.host("one"), world.host("two")
    seen: list[str] = []
    two.transport.start(lambda arrivals: seen.append("a frame from the dead"))
    one.transport.connect(two.transport.peer, two.transport.bind())

    async def polite() -> None:
        lease = await one.registry.grant(5)
        try:
            await one.sleep(100 * S)
        finally:
            seen.append("finally")
            one.transport.send(two.transport.peer, (b"goodbye",))
            one.call_soon(lambda: seen.append("a callback of the dead"))
            await one.registry.revoke(lease.id)
            seen.append("revoked")

    one.spawn(polite(), "polite")
    one.call_at(50 * S, lambda: seen.append("a timer of the dead"))
    world.kernel.call_at(2 * S, one.crash)
    world.kernel.run(4 * S)
    assert world.registry.etcd.call(LeaseLeasesRequest(), world.kernel.now).leases, "a crash must not revoke the lease"
    world.kernel.run(200 * S)
    assert seen == ["finally"]


def test_frozen_process_runs_its_callbacks_late_and_in_order() -> None:
    """Its timers and tasks stop, but its clock does not."""
    host = host_of()
    seen: list[tuple[str, int]] = []

    async def tick() -> None:
        for number in range(3):
            await host.sleep(S)
            seen.append((f"tick {number}", host.now() // S))

    host.spawn(tick(), "tick")
    host.call_at(2 * S + 1, lambda: seen.append(("timer", host.now() // S)))
    cancelled = host.call_at(3 * S, lambda: seen.append(("cancelled", 0)))
    host.kernel.call_at(S + 1, host.freeze)
    host.kernel.call_at(10 * S, host.thaw)
    host.call_at(2 * S + 2, cancelled.cancel)
    host.kernel.run()
    assert seen == [("tick 0", 1), ("timer", 10), ("tick 1", 10), ("tick 2", 11)]


def test_host_name_can_be_reused_only_after_a_crash() -> None:
    world = World(7)
    first = world.host("one")
    with pytest.raises(BadRequest, match="'one' is already running"):
        world.host("one")
    first.crash()
    assert world.host("one").incarnation == 1


def test_exception_in_a_process_ends_the_run() -> None:
    """A bug in a spawned coroutine must not be swallowed."""
    host = host_of()

    async def fail() -> None:
        await host.sleep(1)
        raise KeyError("bug")

    host.spawn(fail(), "fail")
    with pytest.raises(HarnessError, match="KeyError"):
        host.kernel.run()


# -- gates -----------------------------------------------------------------------------------------------------------


def test_waiting_at_a_gate_from_outside_runs_the_world() -> None:
    """The wait returns True once the gate is set, which resets it, and False after the simulated timeout."""
    host = host_of()
    gate = host.create_signal()
    host.call_at(3 * S, gate.set)
    assert gate.wait(10.0) and host.now() == 3 * S
    assert not gate.wait(2.0) and host.now() == 5 * S
    gate.set()
    assert gate.wait(None) and host.now() == 5 * S


def test_wait_that_can_never_end_is_an_error() -> None:
    """Nothing can set the gate if the world has no events or the process is dead."""
    host = host_of()
    with pytest.raises(HarnessError, match="no more events"):
        host.create_signal().wait(None)
    host.kernel.call_at(S, host.crash)
    with pytest.raises(HarnessError, match="its process is dead"):
        host.create_signal().wait(None)


def test_waiting_at_a_gate_in_a_callback_is_refused() -> None:
    """It would block the world that has to set the gate."""
    host = host_of()
    host.call_soon(lambda: host.create_signal().wait(1.0))
    with pytest.raises(HarnessError, match="await the asynchronous form"):
        host.kernel.run()


# -- user code -------------------------------------------------------------------------------------------------------


def run_batch(host: Host, run: Callable[[Any], Any], items: list[Any]) -> list[tuple[int, list[Any]]]:
    """Give one batch to a new executor and run the world. Return the time and outcomes of each delivery."""
    pieces: list[tuple[int, list[Any]]] = []
    host.executor("e").execute("f", run, items, lambda outcomes: pieces.append((host.now(), outcomes)))
    host.kernel.run()
    return pieces


def test_instant_items_are_delivered_together() -> None:
    assert run_batch(host_of(), lambda item: item * 2, [1, 2, 3]) == [(0, [2, 4, 6])]


def test_each_item_takes_its_own_service_time() -> None:
    """Each item starts when the previous one ends, and is delivered as soon as it is ready."""
    host = host_of(Fixed(S))
    called: list[int] = []

    def run(item: int) -> int:
        called.append(host.now())
        return item

    assert run_batch(host, run, [1, 2, 3]) == [(S, [1]), (2 * S, [2]), (3 * S, [3])]
    assert called == [0, S, 2 * S]


def test_batches_of_one_executor_run_sequentially() -> None:
    """Batches of another executor run concurrently."""
    host = host_of(Fixed(S))
    pieces: list[tuple[str, int]] = []
    one, two = host.executor("one"), host.executor("two")
    for executor, name in ((one, "a"), (one, "b"), (two, "c")):
        executor.execute("f", lambda item: item, [0], lambda _, name=name: pieces.append((name, host.now() // S)))
    host.kernel.run()
    assert pieces == [("a", 1), ("c", 1), ("b", 2)]


def test_handlers_can_block_on_each_other() -> None:
    """One handler waits at a gate, and a later one sets it."""
    host = host_of()
    gate = host.create_signal()
    seen: list[tuple[str, bool, int]] = []

    def waits(_: int) -> None:
        seen.append(("waited", gate.wait(None), host.now()))

    def opens(_: int) -> None:
        import time

        time.sleep(5)
        gate.set()
        seen.append(("opened", True, host.now()))

    host.executor("one").execute("f", waits, [0], lambda _: None)
    host.executor("two").execute("f", opens, [0], lambda _: None)
    host.kernel.run()
    assert seen == [("opened", True, 5 * S), ("waited", True, 5 * S)]


def test_blocking_wait_in_a_handler_times_out_in_simulated_time() -> None:
    host = host_of()
    assert run_batch(host, lambda _: (host.create_signal().wait(2.5), host.now()), [0]) == [
        (5 * S // 2, [(False, 5 * S // 2)])
    ]


def test_crash_during_a_batch_loses_the_rest() -> None:
    """Delivered results stay delivered. The running handler stops at its wait, and no more items start."""
    host = host_of(Fixed(S))
    called: list[int] = []
    ended: list[str] = []
    pieces: list[list[int]] = []

    def run(item: int) -> int:
        called.append(item)
        try:
            host.create_signal().wait(0.5)
        finally:
            ended.append(f"{item} at {host.kernel.now / S}")
        return item

    host.executor("e").execute("f", run, [1, 2, 3], pieces.append)
    host.kernel.call_at(5 * S // 4, host.crash)
    host.kernel.run()
    assert pieces == [[1]] and called == [1, 2] and ended == ["1 at 0.5"]


def test_waiting_in_user_code_counts_toward_the_service_time() -> None:
    """Measured service times include waiting, so it must not count twice. A longer wait extends the call."""
    host = host_of(Fixed(S))
    done: list[tuple[float, int]] = []
    for wait_s in (0.0, 0.25, 3.0):
        host.executor(f"{wait_s}").execute(
            "f", host.create_signal().wait, [wait_s], lambda outcomes, wait_s=wait_s: done.append((wait_s, host.now()))
        )
    host.kernel.run()
    assert done == [(0.0, S), (0.25, S), (3.0, 3 * S)]


def test_os_exit_in_a_handler_crashes_only_its_simulated_process() -> None:
    world = World(7)
    host, deaths = world.host("one"), list[str]()
    host.on_crash(lambda host: deaths.append(host.name))
    pieces = run_batch(host, lambda item: os._exit(1) if item == 2 else item, [1, 2, 3])  # type: ignore[func-returns-value]
    assert not host.alive and deaths == ["one"] and not pieces


def test_closing_an_executor_waits_for_running_work() -> None:
    """It returns whether all work finished in time."""
    host = host_of(Fixed(3 * S))
    executor = host.executor("e")
    executor.execute("f", lambda item: item, [1], lambda _: None)
    assert run_to_end(host.kernel, executor.aclose(1.0)) is False and host.now() == S
    assert run_to_end(host.kernel, executor.aclose(5.0)) is True and host.now() < 3 * S + 2_000_000


def test_coroutines_run_concurrently() -> None:
    """Ten coroutines finish after one service time, which includes their sleep. Outcomes are identified by index."""
    import asyncio

    host = host_of(Fixed(3 * S // 2))
    done: list[tuple[int, Any, int]] = []

    async def run(item: int) -> int:
        await asyncio.sleep(1)
        return item * 2

    host.executor("e").execute_async(run, range(10), lambda index, outcome: done.append((index, outcome, host.now())))
    host.kernel.run()
    assert done == [(index, index * 2, 3 * S // 2) for index in range(10)]


# -- whole runs ------------------------------------------------------------------------------------------------------


def test_trace_does_not_depend_on_the_hash_seed() -> None:
    """A different simulation seed does change it."""
    environment = {**os.environ, "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    command = [sys.executable, small_world.__file__, "7"]
    trace = subprocess.check_output(command, env=environment, text=True, timeout=60).strip()
    assert trace == small_world.run(7) != small_world.run(8) and len(trace) > 32


def test_idle_process_uses_under_eight_kilobytes() -> None:
    """This includes its transport, registry client, clock, a task and a timer."""
    import tracemalloc

    world = World(7)
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    for number in range(1000):
        host = world.host(f"n{number}", service=LogNormal(1, 2))
        host.transport.start(lambda arrivals: None)
        host.transport.bind()
        host.call_at(S, lambda: None)
        host.spawn(host.sleep(S), "idle")
    world.kernel.run(S // 2)
    each = (tracemalloc.get_traced_memory()[0] - before) / 1000
    tracemalloc.stop()
    world.kernel.run()
    assert each < 8192, f"{each} bytes each"
