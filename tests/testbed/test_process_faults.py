"""The parts of a real process that a script controls: clocks, slowdowns, marks and fault tokens."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from palm.core.message import Header, JobId, Peer, Stage
from palm.scenario.actions.processes import MarkFault
from palm.scenario.primitives import PointReached
from palm.sim.draws import ZERO, DrawKey, Fixed
from palm.sim.history import Entry, EntryKind
from palm.sim.recorder import ServerInstrument
from palm.testbed.channel import Channel
from palm.testbed.clock import HostClock, HostTimer, RealClock
from palm.testbed.etcd import Ports, local_etcd
from palm.testbed.host import CallPadding, PaddedExecutor, Slowdowns
from palm.testbed.mark_faults import MarkFaults
from palm.testbed.outbox import Outbox, format_job_id
from palm.testbed.tokens import Tokens, take_token
from tests.support.aio import in_loop

MS = 1_000_000


def test_host_clock_drifts_continuously_and_its_wall_clock_jumps() -> None:
    """Changing the drift causes no step, and a time on this clock converts to the machine's clock."""
    clock = HostClock()
    machine, begin = time.monotonic_ns(), clock.now()  # so that `real` spans all of `passed`
    clock.drift(500_000)
    assert begin <= clock.now()
    time.sleep(0.05)
    passed, real = clock.now() - begin, time.monotonic_ns() - machine
    assert 1.3 * 50 * MS < passed <= 1.5 * real
    ahead = clock.now() + 30_000 * MS
    assert 0 < clock.to_monotonic(ahead) - time.monotonic_ns() <= 20_000 * MS
    clock.drift(0)
    assert clock.now() >= begin + passed
    clock.wall_offset -= 3_600_000 * MS
    before, wall, after = time.time_ns(), clock.wall(), time.time_ns()
    assert before - 3_601 * 10**9 < wall < after - 3_599 * 10**9


@in_loop
async def test_server_reports_name_the_job_by_id() -> None:
    """Only the scenario runner knows the job's name in the scenario."""
    own_end, child_end = socket.socketpair()
    with child_end:
        channel = await Channel.from_socket(own_end)
        outbox, job = Outbox(RealClock(7), channel), JobId(Peer("client"), 1, 2)
        ServerInstrument(outbox, "count", "count[0]", "life").begins(Header(job, (Stage("count", "words"),), 0), 5, 1)
        assert [(entry.kind, entry.job, entry.sequence) for entry in outbox.entries] == [
            (EntryKind.HANDLING, format_job_id(job), 5)
        ]
        channel.close()


@in_loop
async def test_timer_follows_a_clock_that_slows_down() -> None:
    """At half speed the timer fires twice as late, and a cancelled timer never fires."""
    clock, loop, fired = HostClock(), asyncio.get_running_loop(), asyncio.Event()
    when = clock.now() + 100 * MS
    HostTimer(clock, loop, when, fired.set)
    never = HostTimer(clock, loop, when, lambda: pytest.fail("it was cancelled"))
    begin = time.monotonic()
    clock.drift(-500_000)
    never.cancel()
    await asyncio.wait_for(fired.wait(), 60)
    assert clock.now() >= when and time.monotonic() - begin >= 0.19


@in_loop
async def test_slowdown_delays_each_item_until_it_is_undone() -> None:
    """The delay is sampled per item, and affected items are counted per step."""
    slowdowns = Slowdowns()
    executor = PaddedExecutor(asyncio.get_running_loop(), "x", CallPadding(Fixed(0), ZERO, DrawKey(7, "x"), slowdowns))
    load = slowdowns.slow(Fixed(300 * MS))
    assert await time_execution(executor, 3) >= 0.9
    for undo in load.undo:
        undo()
    assert await time_execution(executor, 3) < 0.9 and load.count_affected() == 3
    await executor.aclose(1.0)


@in_loop
async def test_function_time_counts_toward_the_service_time() -> None:
    """As in the simulator, a one-second sleep with a one-second service time takes one second."""
    executor = PaddedExecutor(asyncio.get_running_loop(), "x", CallPadding(Fixed(1000 * MS), ZERO, DrawKey(7, "x")))
    assert 1.0 <= await time_execution(executor, 1, lambda item: time.sleep(1)) < 2.0
    await executor.aclose(1.0)


async def time_execution(executor: PaddedExecutor, items: int, function: Callable[[int], object] = abs) -> float:
    begin, outcomes = time.monotonic(), list[object]()
    executor.execute("f", function, range(items), outcomes.extend)
    async with asyncio.timeout(60):
        while len(outcomes) < items:
            await asyncio.sleep(0.001)
    return time.monotonic() - begin


def test_reserved_port_can_be_used_only_by_its_assignee() -> None:
    """The listener can come and go, and dialers are refused in between. Other sockets cannot bind the port."""
    ports = Ports(2)
    address = ("127.0.0.1", ports.numbers[0])
    try:
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(address)
            with socket.create_server(address), socket.create_connection(address):
                pass
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(address)
    finally:
        ports.close()


def test_end_of_an_outage_does_not_revive_a_crashed_registry(tmp_path: Path) -> None:
    """Only a restart does."""
    etcd = local_etcd(tmp_path, 1)
    seen = []
    try:
        for action in (etcd.start_all, etcd.crash_all, etcd.start_all, etcd.restart_all, etcd.kill_all, etcd.start_all):
            action()
            seen.append(any(member.is_up for member in etcd._members))
    finally:
        etcd.close()
    assert seen == [True, False, False, True, False, True]


def test_each_token_is_taken_once_under_concurrency() -> None:
    """Unused tokens can be taken back, and are not counted."""
    tokens, got = Tokens(), list[bool]()
    try:
        assert not take_token(tokens.fd)
        tokens.release(5)
        threads = [threading.Thread(target=lambda: got.append(take_token(tokens.fd))) for _ in range(12)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sum(got) == 5 == tokens.taken
        tokens.release(2)
        assert take_token(tokens.fd)
        tokens.revoke_unused()
        assert tokens.taken == 6 and not take_token(tokens.fd)
    finally:
        tokens.close()


def test_mark_fails_waits_or_kills_once_per_token() -> None:
    """The name and server must match. A kill runs on the event loop's thread, and the marked code does not continue."""
    count = [Tokens() for _ in range(3)]
    points = [
        (count[0].fd, MarkFault(name="f", effect="fail", server="a")),
        (count[1].fd, MarkFault(name="w", effect="wait", by_ns=30 * MS)),
        (count[2].fd, MarkFault(name="c", effect="crash")),
    ]
    died = threading.Event()
    armed = MarkFaults(points, submit=lambda callback: callback(), die=died.set)

    def mark(name: str, server: str = "a") -> None:
        armed.on_entry(Entry(0, EntryKind.MARK, "", -1, server, f"{server}[0]", 1, name))

    mark("f")
    for tokens in count:
        tokens.release(1)
    mark("f", server="b")
    with pytest.raises(PointReached, match="injected a failure into a at f"):
        mark("f")
    mark("f")
    begin = time.monotonic()
    mark("w")
    assert time.monotonic() - begin >= 0.03
    threading.Thread(target=mark, args=("c",), daemon=True).start()
    assert died.wait(60) and [tokens.taken for tokens in count] == [1, 1, 1]
    for tokens in count:
        os.close(tokens.fd)
