"""The small files of a shipped split share their calls, and are still read and checked one by one."""

from __future__ import annotations

import os
import time
import zipfile
from random import Random

import pytest

from palm import ConnectorError, JobChanged
from palm.direct.client.file_server import FileServer
from palm.direct.client.served_source import ServedSource
from palm.sim.draws import Fixed
from palm.sim.rules import Link
from palm.testing import Simulation
from palm.wire.shipping import Group, Read, Stat
from tests.connectors.direct_servers import Invoice, Order, Shop
from tests.direct.test_shipped_jobs import Copier, before_each_operation, bill, billed_ids, copy_files
from tests.support.examples_from_seeds import random_examples

FILES = 100


def write(sim, number, ids):
    (sim.folder / "in").mkdir(exist_ok=True)
    rows = "".join(f"{id},ada,1,0.5,tea\n" for id in ids)
    (sim.folder / f"in/{number:03}.csv").write_text(f"id,customer,quantity,price,note\n{rows}")


@pytest.fixture
def calls(sim, monkeypatch):
    """The operation of each call that the client receives. Each input file has one row, whose id is its number."""
    for number in range(FILES):
        write(sim, number, [number])
    received, on_call = [], FileServer._on_call

    def observed(server, grant, peer, call):
        received.append(call.operation)
        on_call(server, grant, peer, call)

    monkeypatch.setattr(FileServer, "_on_call", observed)
    return received


def operations_in(calls):
    return [one for call in calls for one in (call.operations if isinstance(call, Group) else [call])]


def test_small_files_need_few_calls_and_each_is_read_and_checked_once(sim, calls):
    sim.serve(Shop, service_s=0.0001)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES)]
    assert len(calls) < FILES / 2  # without groups, each file needs two
    operations = operations_in(calls)
    for kind in Read, Stat:
        names = [operation.file.name for operation in operations if isinstance(operation, kind)]
        assert sorted(names) == [b"%03d.csv" % number for number in range(FILES)]


def test_files_of_a_remote_source_keep_their_own_calls(sim, calls):
    with zipfile.ZipFile(sim.folder / "in.zip", "w") as archive:
        for file in (sim.folder / "in").iterdir():
            archive.write(file, file.name)
    sim.serve(Shop)
    bill(sim, source=f"zip://*.csv::{sim.folder}/in.zip")
    assert billed_ids(sim) == [*range(FILES)]
    assert not any(isinstance(call, Group) for call in calls)


@pytest.mark.parametrize("service_s", [0.0001, 0.1])
@pytest.mark.parametrize("number", [0, 31, 32, 50, FILES - 1])
@pytest.mark.parametrize("kind", [Read, Stat])
def test_file_that_grows_before_its_read_or_its_check_is_read_again(sim, calls, monkeypatch, kind, number, service_s):
    new_ids = [FILES]

    def grow_once(operation):
        if isinstance(operation, kind) and operation.file.name == b"%03d.csv" % number and new_ids:
            write(sim, number, [number, new_ids.pop()])

    before_each_operation(monkeypatch, grow_once)
    sim.serve(Shop, service_s=service_s)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES + 1)]


@pytest.mark.parametrize("change", ["removed", "has kept changing"])
def test_changed_file_in_a_group_stops_the_job(sim, calls, monkeypatch, change):
    path = sim.folder / "in/050.csv"

    def change_after_reading(operation):
        if isinstance(operation, Stat) and operation.file.name == b"050.csv":
            if change == "removed":
                path.unlink(missing_ok=True)
            else:
                os.utime(path, (len(calls), len(calls)))

    before_each_operation(monkeypatch, change_after_reading)
    sim.serve(Shop, service_s=0.0001)
    with pytest.raises(JobChanged, match=rf"050\.csv in .* {change}"):
        bill(sim, source="in")
    assert 50 not in billed_ids(sim)


@pytest.mark.parametrize("method", ["read", "stat"])
def test_error_of_the_storage_names_its_own_file(sim, calls, monkeypatch, method):
    real = getattr(ServedSource, method)

    def refuse_one(source, file, *arguments):
        if file.file == "050.csv":
            raise PermissionError("denied")
        return real(source, file, *arguments)

    monkeypatch.setattr(ServedSource, method, refuse_one)
    sim.serve(Shop, service_s=0.0001)
    with pytest.raises(ConnectorError, match=r"050\.csv in .* cannot be read: .*denied \(in the client\)"):
        bill(sim, source="in")


def test_slow_function_may_have_its_finished_files_removed(sim, calls):
    """So the check of a file does not wait for a full group."""
    sim.serve(Shop, service_s=0.1)
    sim.when("handling", lambda _: (sim.folder / "in/005.csv").unlink(), nth=9)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES)]
    assert sim.count("handling") == FILES


def test_slow_function_repeats_no_row_if_a_file_grows_shortly_before_it_is_reached(sim, calls):
    sim.serve(Shop, service_s=0.01)
    sim.when("handling", lambda _: write(sim, 55, [55, FILES]), nth=50)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES + 1)]
    assert sim.count("handling") == FILES + 1


def test_slow_function_keeps_its_rows_if_a_file_is_removed_shortly_before_it_is_reached(sim, calls):
    sim.serve(Shop, service_s=0.01)
    sim.when("handling", lambda _: (sim.folder / "in/055.csv").unlink(), nth=50)
    with pytest.raises(JobChanged, match=r"055\.csv in .* removed"):
        bill(sim, source="in")
    assert billed_ids(sim) == [*range(55)]


def test_slow_function_on_a_distant_worker_has_each_file_read_and_checked_once(sim, calls):
    sim.serve(Shop, service_s=0.2)
    client = sim.client()
    sim.link("client <-> shop[0]", Link(Fixed(50_000_000)))
    bill(sim, client, source="in")
    assert billed_ids(sim) == [*range(FILES)]
    for kind in Read, Stat:  # the end of a turn may repeat a few
        assert sum(isinstance(operation, kind) for operation in operations_in(calls)) <= FILES + 5


def test_function_that_becomes_slow_stops_using_groups(sim, calls):
    class Slowing(Shop):
        def bill(self, order: Order) -> Invoice | None:
            if order.id >= 30:
                time.sleep(0.1)
            return super().bill(order)

    sim.serve(Slowing, name="shop", service_s=0.0001)
    bill(sim, source="in")
    single_reads = [call.file.name for call in calls if isinstance(call, Read)]
    assert b"030.csv" not in single_reads and b"099.csv" in single_reads


@pytest.mark.parametrize("slow_id", [41, 55])
def test_finished_file_may_be_removed_during_a_slow_row_among_quick_ones(sim, calls, slow_id):
    class Archiving(Shop):
        def bill(self, order: Order) -> Invoice | None:
            if order.id == slow_id:
                time.sleep(0.5)
                (sim.folder / f"in/{slow_id - 1:03}.csv").unlink()
            return super().bill(order)

    sim.serve(Archiving, name="shop", service_s=0.0001)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES)]


def test_function_that_becomes_slow_repeats_no_row_if_a_downloaded_file_grows(sim, calls):
    class Slowing(Shop):
        def bill(self, order: Order) -> Invoice | None:
            if 30 <= order.id < 50:
                time.sleep(0.1)
            return super().bill(order)

    sim.serve(Slowing, name="shop", service_s=0.0001)
    sim.when("handling", lambda _: write(sim, 39, [39, FILES]), nth=34)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES + 1)]
    assert sim.count("handling") == FILES + 1


@pytest.mark.parametrize("method", ["read", "stat"])
def test_operations_of_a_group_overlap_once_the_disk_turns_out_to_be_slow(sim, calls, monkeypatch, method):
    real, times = getattr(ServedSource, method), []

    def slowly(source, file, *arguments):
        if file.file >= "030.csv":
            times.append(time.monotonic())
            time.sleep(0.1)  # simulated time
        return real(source, file, *arguments)

    monkeypatch.setattr(ServedSource, method, slowly)
    sim.serve(Shop, service_s=0.0001)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES)]
    assert max(times) - min(times) < 1


@pytest.mark.parametrize(("read_s", "max_files"), [(0.02, 1), (0.002, 10)])
def test_slow_disk_is_not_given_many_files_to_read_one_after_another(sim, calls, monkeypatch, read_s, max_files):
    read = ServedSource.read

    def read_slowly(*arguments):
        time.sleep(read_s)  # simulated time
        return read(*arguments)

    monkeypatch.setattr(ServedSource, "read", read_slowly)
    sim.serve(Shop, service_s=0.0001)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(FILES)]
    assert max(len(operations_in([call])) for call in calls) <= max_files


@random_examples(4)
def test_grouped_files_arrive_whole_if_frames_are_lost_repeated_and_reordered(seed):
    rng, operations = Random(seed), []
    with Simulation(seed=seed) as sim, pytest.MonkeyPatch.context() as patch:
        before_each_operation(patch, operations.append)
        sim.serve(Copier)
        client = sim.client()
        sim.link("client <-> copier[0]", Link(Fixed(5_000_000), loss=0.1, twice=0.1, shuffle=0.1))
        sizes = [rng.choice([1, 100, 100, 4096, 16_384, rng.randrange(1, 40_000)]) for _ in range(90)]
        copy_files(sim, [*sizes[:45], 300_000, *sizes[45:]], client)
    assert any(isinstance(operation, Group) for operation in operations)


def test_empty_files_in_a_group_have_no_rows(sim, calls):
    for number in range(20, 70):
        (sim.folder / f"in/{number:03}.csv").write_text("")
    sim.serve(Shop)
    bill(sim, source="in")
    assert billed_ids(sim) == [*range(20), *range(70, FILES)]
