"""Instances with their own disks start in any order while the registry keeps losing its data. The store may continue
from an outdated disk, but no acknowledged write disappears from all disks, and replicas that serve are identical.
"""

from __future__ import annotations

from typing import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.event import InstanceDown
from palm.core.message import Batch, Header, JobId
from palm.core.route import parse_route
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica, State
from palm.core.store_data.protocol import Code, Op, StoreRequest
from palm.core.store_data.rows import HistoryRow, Row
from palm.testing.harness import NS
from palm.wire import store as words
from palm.wire.codec import Codec
from tests.core.nodes import peer_of
from tests.core.store_world import SERVER, Disk, World, rows_of
from tests.support.examples import scaled
from tests.support.rare_states import reach

CALLER = peer_of("caller", 0)

RUNS = st.lists(
    st.lists(st.tuples(st.integers(0, 2), st.sampled_from([1, 2, 0])), min_size=2, max_size=4), min_size=2, max_size=4
)
"""For each life of the registry: the disks whose instance starts or stops, and the number of writes after each."""


def run_until_quiet(world: World) -> None:
    for _ in range(8):
        for _ in range(4):
            world.deliver_all()
        world.pass_time(NS // 2)


def write(world: World, number: int) -> None:
    assert world.lead is not None
    request = words.write_request(StoreRequest(Op.SET, f"key-{number}", b"x"))
    batch = Batch(Header(JobId(CALLER, 7, 1), parse_route(f"{SERVER}._store"), 0), number, [number], [request])
    world.wires[CALLER, world.lead.holder] = list(world.callers[CALLER].encode([batch]))
    for _ in range(20):
        world.deliver_all()
    [(_, reply)], world.replies = world.replies, []
    assert words.read_reply(reply.payloads[0]).code == Code.OK


@pytest.mark.reaches("a disk is copied aside", "a disk that is only behind catches up after a loss")
@settings(max_examples=scaled(100), deadline=None)
@given(RUNS)
def test_outdated_disk_never_destroys_newer_data(runs: list[list[tuple[int, int]]]) -> None:
    disks, written, started_count = [Disk(number) for number in range(3)], 0, 0
    for run_number, steps in enumerate(runs):
        world = World()
        world.callers, world.started_count = {CALLER: Codec()}, started_count
        # Elections raise the term above those on the disks. Until then, terms repeat those of the earlier registry.
        for which, writes in steps:
            disk = disks[which]
            keys, replaced_count = set(disk.read().items.keys("")), sum(len(one.replaced) for one in disks)
            peer = next((peer for peer, process in world.processes.items() if process.disk is disk), None)
            if peer is None:
                world.start(disk)
            elif len(world.alive) > 1:
                del world.processes[peer], world.alive[peer]
                world.broadcast(InstanceDown(SERVER, peer))
            if world.lead is None:
                world.revision = max(world.revision, disk.read().position.term - 1)
            run_until_quiet(world)
            for _ in range(writes):
                written += 1
                write(world, written)

            if sum(len(one.replaced) for one in disks) > replaced_count:
                reach("a disk is copied aside")
            elif run_number and keys and keys < set(disk.read().items.keys("")):
                reach("a disk that is only behind catches up after a loss")
            stores = [store for disk in disks for store in (disk.read(), *disk.replaced)]
            assert len({key for store in stores for key in store.items.keys("")}) == written, "a write is gone"
            if world.record is not None:
                contents = {frozenset(map(repr, rows_of(one.node.replica.store))) for one in world.processes.values()}
                assert len(contents) == 1, "the replicas differ"
        started_count = world.started_count


class PreviousReplica(Replica):
    """A replica of the previous release, which neither keeps nor reports branches."""

    def _record_change(self, rows: Iterable[Row], undo: StoreContent | list[Row]) -> None:
        self.store.branches = ()
        super()._record_change([row for row in rows if not isinstance(row, HistoryRow)], undo)

    def state(self, term: int) -> State:
        return super().state(term)._replace(branch=None)


@pytest.mark.reaches("a disk without branches joins a primary that has them")
@settings(max_examples=scaled(60), deadline=None)
@given(st.lists(st.tuples(st.integers(0, 2), st.booleans(), st.integers(0, 1)), min_size=4, max_size=8))
def test_rolling_upgrade_copies_no_disk_aside(steps: list[tuple[int, bool, int]]) -> None:
    """Each step starts or restarts a disk's instance with either release, and writes before and after the start."""
    disks, written, world = [Disk(number) for number in range(3)], 0, World()
    world.callers = {CALLER: Codec()}
    for which, is_previous, writes in [(0, False, 1), (1, True, 1), *steps]:
        disk = disks[which]
        for peer in [peer for peer, process in world.processes.items() if process.disk is disk]:
            del world.processes[peer], world.alive[peer]
            world.broadcast(InstanceDown(SERVER, peer))
            run_until_quiet(world)
            for _ in range(writes):
                written += 1
                write(world, written)
        world.start(disk)
        store = disk.read()
        if is_previous:
            store.branches = ()
            [*world.processes.values()][-1].node.replica = PreviousReplica(disk.name, store, durable=True)
        elif store.version and not store.branches and world.processes[world.lead.holder].node.replica.store.branches:
            reach("a disk without branches joins a primary that has them")
        run_until_quiet(world)
        for _ in range(writes):
            written += 1
            write(world, written)

        assert [one.name for one in disks if one.replaced] == []
        assert {len(one.node.replica.store.items) for one in world.processes.values()} == {written}
