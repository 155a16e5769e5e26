"""Unit tests of the scenario runner of a real run: collecting reports from processes, and registry faults."""

from __future__ import annotations

import asyncio
import threading
import time
from dataclasses import dataclass, field

import pytest

from palm.core.message import JobId, Peer
from palm.scenario.targets import RegistryMembers, SameAs
from palm.sim.history import Entry, EntryKind
from palm.sim.recorder import Recorder
from palm.testbed.clock import RealClock
from palm.testbed.collector import Collector
from palm.testbed.etcd import RealEtcd
from palm.testbed.etcd_faults import EtcdFaults
from tests.support.aio import in_loop

ONE, TWO = Peer("one"), Peer("two")


def test_process_reports_merge_into_one_ledger_and_fault_count() -> None:
    """Each process reports cumulative fault counts. A job gets its scenario name once its client has reported it."""
    recorder = Recorder(RealClock(7))
    collector = Collector(recorder)
    collector.on_report(ONE, "hits", {"cut": 2, "busy": 1})
    collector.on_report(TWO, "hits", {"cut": 1})
    collector.on_report(ONE, "hits", {"cut": 5, "busy": 1})
    assert collector.hits("cut") == 6 and collector.hits("busy") == 1
    collector.on_report(TWO, "jobs", {JobId(Peer("edge"), 1, 1): "main"})
    collector.on_report(ONE, "entries", [Entry(9, EntryKind.HANDLING, "edge/1/1", 0, "s", "s[0]")])
    assert [(entry.at, entry.job) for entry in recorder.entries] == [(9, "main")]


@dataclass
class FakeMember:
    """A `palm.testbed.etcd.EtcdMember` that records the operations on it."""

    endpoint: str = "127.0.0.1:1"
    is_up: bool = True
    done: list[str] = field(default_factory=list)

    def start(self) -> None:
        self.is_up = True
        self.done.append("start")

    def kill(self) -> None:
        self.is_up = False
        self.done.append("kill")

    def freeze(self) -> None:
        self.done.append("freeze")

    def thaw(self) -> None:
        self.done.append("thaw")

    def last_output(self) -> str:
        return ""


@in_loop
async def test_fault_is_undone_on_the_member_that_it_affected() -> None:
    """`step:die` refers to the member that died, and losing the quorum affects two of three members."""
    members = [FakeMember(), FakeMember(), FakeMember()]
    failed: list[str] = []
    etcd_faults = EtcdFaults(RealEtcd(members), failures=lambda: 0, fail=failed.append)
    crash = etcd_faults.crash("die", RegistryMembers(member=1))
    await asyncio.sleep(0)
    restart = etcd_faults.restart("back", SameAs("die"))
    await asyncio.sleep(0)
    assert crash.count_affected() == restart.count_affected() == 1
    for undo in etcd_faults.lose_quorum().undo:
        undo()
    assert [member.done for member in members] == [["freeze", "thaw"], ["kill", "start", "freeze", "thaw"], ["thaw"]]
    await etcd_faults.aclose()
    assert not failed


class SlowMember(FakeMember):
    """A member that another process kills, which takes some time."""

    def kill(self) -> None:
        time.sleep(0.05)
        super().kill()


@in_loop
async def test_slow_registry_faults_run_in_order_in_the_background() -> None:
    """An outage still happens even if it is undone before it has begun."""
    member = SlowMember()
    etcd_faults = EtcdFaults(RealEtcd([member], is_immediate=False), failures=lambda: 0, fail=lambda reason: None)
    etcd_faults.stop().undo[0]()
    assert member.done == []
    async with asyncio.timeout(60):
        while len(member.done) < 2:
            await asyncio.sleep(0.001)
    assert member.done == ["kill", "start"]
    await etcd_faults.aclose()


@in_loop
async def test_outage_that_begins_late_keeps_its_length() -> None:
    engine_is_free, times = threading.Event(), []

    class Member(FakeMember):
        def freeze(self) -> None:
            assert engine_is_free.wait(60)
            times.append(time.monotonic())

        def thaw(self) -> None:
            times.append(time.monotonic())

    etcd_faults = EtcdFaults(RealEtcd([Member()], is_immediate=False), failures=lambda: 0, fail=pytest.fail)
    outage = etcd_faults.lose_quorum()
    await asyncio.sleep(0.1)  # the length of the outage
    outage.undo[0]()
    assert etcd_faults.is_busy
    engine_is_free.set()
    async with asyncio.timeout(60):
        while etcd_faults.is_busy:
            await asyncio.sleep(0.001)
    frozen_at, thawed_at = times
    assert thawed_at - frozen_at >= 0.1
    await etcd_faults.aclose()
