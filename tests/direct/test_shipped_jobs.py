"""The behaviour that is particular to shipped jobs: refusals, storage, bad links and lost clients."""

from __future__ import annotations

import asyncio
import errno
import zipfile
from pathlib import Path
from random import Random

import pytest

import palm
from palm import BadRequest, ConnectorError, Files, JobChanged
from palm.direct.client import file_server, sizing
from palm.direct.client.grant import Grant
from palm.direct.client.served_sink import ServedSink
from palm.direct.worker import file_channel
from palm.direct.worker.file_channel import FileChannel
from palm.sim.draws import Fixed
from palm.sim.rules import Link
from palm.testing import Simulation
from palm.wire.shipping import Read, Write
from tests.connectors import direct_servers as servers
from tests.connectors.direct_servers import Shop, Totals
from tests.direct.test_direct_jobs import rows_in, write_orders
from tests.support.cluster import cluster
from tests.support.examples_from_seeds import random_examples


class Copier(palm.RegisteredServer):
    def copy(self, content: bytes) -> bytes:
        return content


def bill(sim, client=None, *, source="in.csv", route="shop.bill", direct="shipped"):
    files = Files(source if "://" in source else sim.folder / source)
    return (client or sim.client()).run(
        "job", files, route, into=Files(sim.folder / "out/{id}.jsonl"), direct=direct, max_failures=None
    )


def billed_ids(sim):
    return sorted(row["id"] for row in rows_in(sim.folder / "out"))


def copy_files(sim, sizes, client=None):
    """Ship whole files of these sizes there and back, and check every byte."""
    contents = {f"{index}.bin": Random(index).randbytes(size) for index, size in enumerate(sizes)}
    (sim.folder / "in").mkdir()
    for name, content in contents.items():
        (sim.folder / "in" / name).write_bytes(content)
    source, sink = Files(sim.folder / "in", format="whole"), Files(sim.folder / "out/{id}", format="whole")
    (client or sim.client()).run("job", source, "copier.copy", into=sink, direct="shipped", max_failures=None)
    assert {file.name: file.read_bytes() for file in (sim.folder / "out").iterdir()} == contents


def before_each_operation(patch, action):
    perform = Grant.perform

    def observed(grant, operation):
        action(operation)
        return perform(grant, operation)

    patch.setattr(Grant, "perform", observed)


@pytest.mark.parametrize(("first", "second"), [(True, "shipped"), ("shipped", True)])
@pytest.mark.parametrize("route", ["shop.bill", "totals.join"])
def test_either_mode_continues_the_job_of_the_other(sim, monkeypatch, route, first, second):
    monkeypatch.setattr(sizing, "MIN_SPLIT_BYTES", 1)
    sim.serve(Shop if route == "shop.bill" else Totals, allow_files=[sim.folder])
    write_orders(sim.folder / "in/a.csv", 30)
    (sim.folder / "in/b.csv").write_text("id,id\n1,2\n")
    with pytest.raises(ConnectorError, match="2 columns"):
        bill(sim, source="in", route=route, direct=first)
    client = sim.client()
    assert client.named_jobs.info("job").ledger.sent == 30
    write_orders(sim.folder / "in/b.csv", 5)
    assert bill(sim, source="in", route=route, direct=second).ledger.delivered == 35
    client.run("ordinary", Files(sim.folder / "in"), route, into=Files(sim.folder / "expected/{id}.jsonl"))
    assert sorted(rows_in(sim.folder / "out"), key=str) == sorted(rows_in(sim.folder / "expected"), key=str)


def test_each_refusal_names_its_remedy(sim):
    write_orders(sim.folder / "in.csv", 3)
    sim.serve(Shop)
    sim.serve(Shop, name="closed", shipped_jobs=False, allow_files=[sim.folder])
    with pytest.raises(BadRequest, match=r'--allow-files.*direct="shipped"'):
        bill(sim, direct=True)
    with pytest.raises(BadRequest, match="without --no-shipped-jobs"):
        bill(sim, route="closed.bill")
    with pytest.raises(BadRequest, match=r'web server.*omit direct="shipped"'):
        bill(sim, source="http://files.test/in.csv")
    assert sim.count("handling") == 0


def test_internal_function_is_neither_shown_nor_callable(sim):
    write_orders(sim.folder / "in.csv", 3)
    sim.serve(Shop)
    bill(sim, client := sim.client())
    assert b"_shipped" not in client.call("shop._stats", b"")
    with pytest.raises(palm.NoSuchFunction):
        client.call("shop._shipped", b"")


# -- storage -----------------------------------------------------------------------------------------------------------


def test_client_reads_the_members_of_an_archive(sim):
    write_orders(sim.folder / "in.csv", 40, customer=lambda id: "c" * 5000)
    with zipfile.ZipFile(sim.folder / "in.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for name in "a.csv", "b.csv":
            archive.write(sim.folder / "in.csv", name)
    sim.serve(Shop, instances=2)
    bill(sim, source=f"zip://*.csv::{sim.folder}/in.zip")
    assert billed_ids(sim) == sorted(2 * [*range(40)])


def test_file_that_is_replaced_between_two_pieces_is_read_again(sim, monkeypatch):
    write_orders(sim.folder / "in.csv", 40, customer=lambda id: "old" * 2000)
    replacements = [41]

    def replace_once(operation):
        if isinstance(operation, Read) and operation.start and replacements:
            write_orders(sim.folder / "in.csv", replacements.pop(), customer=lambda id: "newer" * 2000)

    before_each_operation(monkeypatch, replace_once)
    sim.serve(Shop)
    assert bill(sim).ledger.failed == 0
    assert billed_ids(sim) == [*range(41)]


def test_file_that_changes_after_a_commit_stops_the_job(sim):
    write_orders(sim.folder / "in.csv", 20)
    sim.serve(Shop, service_s=1)
    sim.at(15, lambda: write_orders(sim.folder / "in.csv", 21))
    with pytest.raises(JobChanged, match=r"in\.csv in .* has changed"):
        bill(sim)


def test_full_disk_of_the_client_stops_the_job_and_blames_no_worker(sim, caplog):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    write_orders(sim.folder / "in.csv", 20)
    sim.serve(Shop, instances=3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ServedSink, "store", fail)
        with pytest.raises(ConnectorError, match=r"cannot be written: .*No space left on device \(in the client\)"):
            bill(sim)
    assert "gets no splits" not in caplog.text
    bill(sim)
    assert billed_ids(sim) == [*range(20)]


# -- the network -------------------------------------------------------------------------------------------------------


@random_examples(6)
def test_files_arrive_whole_if_frames_are_lost_repeated_and_reordered(seed):
    rng = Random(seed)
    with Simulation(seed=seed) as sim:
        sim.serve(Copier, instances=2)
        client = sim.client()
        for index in range(2):
            sim.link(f"client <-> copier[{index}]", Link(Fixed(5_000_000), loss=0.1, twice=0.1, shuffle=0.1))
        copy_files(sim, [rng.choice([1, 16_384, 65_536, rng.randrange(1, 900_000)]) for _ in range(6)], client)


@pytest.mark.parametrize("kind", [Read, Write])
def test_lost_call_is_repeated_without_a_timer(sim, monkeypatch, kind):
    on_call, lost = file_server.FileServer._on_call, []

    def lose_first(server, grant, peer, call):
        if isinstance(call.operation, kind) and not lost:
            lost.append(call)
        else:
            on_call(server, grant, peer, call)

    monkeypatch.setattr(file_server.FileServer, "_on_call", lose_first)
    monkeypatch.setattr(file_channel, "PROBE_INTERVAL_NS", 20 * 10**9)
    sim.serve(Copier)
    copy_files(sim, [100_000])
    assert lost and sim.now < 20


def test_slow_link_carries_each_byte_once_and_stays_responsive(sim, monkeypatch):
    operations, waits_s = [], []
    before_each_operation(monkeypatch, operations.append)
    sim.serve(Copier)
    client = sim.async_client(name="client")
    sim.link("client <-> copier[0]", Link(Fixed(10_000_000), rate=100_000))
    (sim.folder / "in.bin").write_bytes(content := Random(1).randbytes(7_000_000))
    source, sink = Files(sim.folder / "in.bin", format="whole"), Files(sim.folder / "out/{id}", format="whole")

    async def call_during_job():
        job = asyncio.ensure_future(client.run("job", source, "copier.copy", into=sink, direct="shipped"))
        while not job.done():
            began = sim.now
            await client.call("copier.copy", b"x")
            waits_s.append(sim.now - began)
            await asyncio.sleep(1)
        await job

    sim.complete(call_during_job())
    assert (sim.folder / "out/in.bin").read_bytes() == content
    assert sum(map(file_channel._size_of, operations)) == 2 * len(content)
    assert 140 < sim.now < 160
    assert max(waits_s) < 1


def test_fifty_workers_share_one_limit_on_the_bytes_in_transit(sim, monkeypatch):
    limit_bytes, send_queued, in_transit, totals = 1 << 20, FileChannel._send_queued, {}, []

    def observed(channel):
        send_queued(channel)
        in_transit[channel] = sum(sent.transfer.size_bytes for sent in channel._sent.values())
        totals.append(sum(in_transit.values()))

    monkeypatch.setattr(FileChannel, "_send_queued", observed)
    monkeypatch.setattr(file_server, "IN_TRANSIT_BYTES", limit_bytes)
    monkeypatch.setattr(sizing, "MIN_SPLIT_BYTES", 1)
    sim.serve(Copier, instances=50)
    sim.run(1)
    client = sim.client()
    sim.link("client <-> *", Link(Fixed(10_000_000)))
    copy_files(sim, [70_000] * 50, client)
    assert limit_bytes // 2 < max(totals) <= limit_bytes


@pytest.mark.parametrize(("server", "route"), [(Shop, "shop.bill"), (Totals, "totals.join")])
def test_worker_drains_promptly_if_its_client_and_the_registry_are_gone(sim, server, route):
    write_orders(sim.folder / "in.csv", 40, customer=lambda id: "c" * 25_000)
    [worker] = sim.serve(server)
    client, states = sim.client(), []
    sim.link(f"client <-> {worker.name}", Link(rate=100_000))

    def fail():
        states.append(len(worker.serving.monitor.file_receivers))
        sim.registry_down(15)
        sim.cut("client <-> *", 15)
        sim.drain(worker.name)

    sim.at(5, fail)
    sim.at(17, lambda: states.append(worker.is_up))
    sim.at(40, lambda: sim.restart(worker.name))
    assert bill(sim, client, route=route).ledger.delivered == 40
    assert states == [1, False]


# -- real processes ----------------------------------------------------------------------------------------------------


def test_command_line_uses_only_the_workers_that_take_shipped_jobs(tmp_path):
    write_orders(tmp_path / "in.csv", 500, lambda id: servers.RAISES if id == 4 else 1)
    script = tmp_path / "shop.py"
    script.write_text(Path(servers.__file__).read_text().partition("def total_of")[0])
    command = ["job", "shop.bill", "--name", "j", "--journal", f"sqlite:///{tmp_path}/journal.db", "--shipped"]
    command += ["--in", f"{tmp_path}/in.csv", "--out", f"{tmp_path}/all.jsonl"]
    with cluster() as real:
        real.serve("--no-shipped-jobs", script=str(script))
        assert b"--no-shipped-jobs" in real.palm(*command).stderr
        real.serve(script=str(script))
        assert b"give only one" in real.palm(*command, "--direct").stderr
        ended = real.palm(*command)
    assert ended.returncode == 1 and b"order 4 is unlucky" in ended.stderr
    assert len(rows_in(tmp_path)) == 499
