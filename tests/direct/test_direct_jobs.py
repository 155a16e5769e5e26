"""The behaviour that is particular to direct jobs: permissions, refusals, progress and sharing the work."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import Counter
from enum import Enum
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest

import palm
from palm import ConnectorError, Files, Forbidden, JobChanged, Table
from palm.connectors.files.storage.locations import Location
from palm.direct.worker.allowed import AllowedFiles
from palm.errors import BadRequest, NoSuchFunction
from palm.server.other_languages import server_class
from palm.testing import Simulation
from palm.wire.secure_record import MemberRecord
from palm.wire.worker_messages import FunctionDescription, ServerDescription
from tests.connectors import direct_servers as servers
from tests.connectors.direct_servers import Order, Shop, Totals
from tests.support.cluster import cluster
from tests.support.cluster import palm as run_palm
from tests.support.examples_from_seeds import random_examples


def write_orders(path, count, quantity=lambda id: 1, customer=lambda id: f"c{id % 7}"):
    path.parent.mkdir(parents=True, exist_ok=True)
    rows = (f"{id},{customer(id)},{quantity(id)},0.5,tea\n" for id in range(count))
    path.write_text("id,customer,quantity,price,note\n" + "".join(rows))
    return Files(path)


def rows_in(folder):
    return [json.loads(line) for file in sorted(Path(folder).glob("*.jsonl")) for line in file.read_text().splitlines()]


@pytest.fixture
def job(sim):
    """Returns a function that runs a direct job from `in.csv` to the folder `out`."""

    def run(route="shop.bill", source=None, direct=True, **options):
        options.setdefault("into", Files(sim.folder / "out/{id}.jsonl"))
        return client.run(
            "job", source or Files(sim.folder / "in.csv"), route, direct=direct, max_failures=None, **options
        )

    write_orders(sim.folder / "in.csv", 20)
    run.client = client = sim.client()
    return run


@pytest.mark.parametrize("direct", [True, "shipped"])
def test_every_file_is_on_disk_before_it_is_published(sim, job, monkeypatch, direct):
    synced = set()
    rename = Location.rename_without_sync

    def rename_if_synced(location, old, new):
        assert not old.endswith(".attempt") or {old, os.path.dirname(old)} <= synced
        rename(location, old, new)
        synced.discard(os.path.dirname(new))

    monkeypatch.setattr(Location, "sync", lambda location, name: synced.add(name))
    monkeypatch.setattr(Location, "rename_without_sync", rename_if_synced)
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    job(direct=direct)
    assert len(rows_in(sim.folder / "out")) == 20
    assert any(name.endswith(".attempt") for name in synced)
    assert "" in synced, "the folder is synced after its last new name"


# -- permissions -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url",
    [
        "{folder}/shop2/a.csv",
        "{folder}/shop/../secret.csv",
        "{folder}/shop/link.csv",
        "file://{folder}/secret.csv",
        "zip://*.csv::{folder}/secret.zip",
        "simplecache::{folder}/shop/a.csv",
        "memory://shop2/a.csv",
        "memory://shop/../secret.csv",
        "memory://shop/%2e%2e/secret.csv",
    ],
)
def test_path_outside_the_allowed_ones_is_refused(tmp_path, url):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/link.csv").symlink_to(tmp_path / "secret.csv")
    allowed = AllowedFiles([f"{tmp_path}/shop", "memory://shop/"])
    with pytest.raises(Forbidden, match="--allow-files"):
        allowed.locate(url.format(folder=tmp_path))


@pytest.mark.parametrize("root", ["{folder}/shop", "memory://shop"])
def test_name_in_a_split_cannot_leave_the_allowed_directory(tmp_path, root):
    allowed = AllowedFiles([root := root.format(folder=tmp_path)])
    location = allowed.locate(url := f"{root}/*.csv")
    allowed.check_name(url, location, "a.csv")
    with pytest.raises(Forbidden):
        allowed.check_name(url, location, "../secret.csv")


def test_linked_input_and_output_outside_the_allowed_directory_are_refused(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder / "in"])
    (sim.folder / "in").mkdir()
    (sim.folder / "in/link.csv").symlink_to(sim.folder / "in.csv")
    with pytest.raises(Forbidden, match=r"link\.csv is outside"):
        job(source=Files(sim.folder / "in"), into=None)
    write_orders(sim.folder / "in/a.csv", 3)
    with pytest.raises(Forbidden, match=r"out/\{id\}\.jsonl is outside"):
        job(source=Files(sim.folder / "in/a.csv"))
    assert sim.count("handling") == 0


def test_no_other_message_can_call_the_function_for_splits(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    with pytest.raises(NoSuchFunction):
        job.client.call("shop._split", b"")
    with pytest.raises(NoSuchFunction):
        job.client.run("other", [b""], "shop._split")


class Restricted(palm.RegisteredServer):
    @palm.function(callers=["bank"])
    def pay(self, order: Order) -> None:
        pass

    def look(self, order: Order) -> None:
        pass


@pytest.mark.parametrize("direct", [True, "shipped"])
def test_split_needs_the_right_to_call_the_function(direct):
    with Simulation(seed=1, can_be_secure=True) as sim:
        sim.serve(Restricted, name="shop", allow_files=[sim.folder])
        sim.inject("secure")
        sim.run(10)
        client, source = sim.client(), write_orders(sim.folder / "in.csv", 3)
        client.call("shop._ping", b"")
        members = sim.instance("shop[0]").serving.secure_listener.membership._by_peer
        [peer] = [peer for peer, member in members.items() if member.role == "operators"]  # as any simulated client is
        members[peer] = MemberRecord("clients")
        assert client.run("look", source, "shop.look", direct=direct).ledger.delivered == 3
        with pytest.raises(Forbidden, match=r"may not call shop\.pay"):
            client.run("pay", source, "shop.pay", direct=direct)


def test_workers_that_may_not_use_the_files_get_no_rows(sim, job):
    write_orders(sim.folder / "in.csv", 300)
    [old, wrong, _] = sim.serve(Shop, name="shop", instances=3, allow_files=[sim.folder])
    sim.run(1)
    wrong.serving.invoker.queues["_split"].worker.allowed = AllowedFiles(["/elsewhere"])
    old.serving.invoker.queues["_split"].worker.allowed = AllowedFiles(["/elsewhere"])
    assert job().ledger.delivered == len(rows_in(sim.folder / "out")) == 300
    assert sim.count("handling", who="shop[2]") == 300


@pytest.mark.parametrize("fault", ["crash", "drain"])
@pytest.mark.parametrize("partition_by", [None, "id"])
@pytest.mark.parametrize("slow_role", ["source", "sink"])
def test_job_waits_if_its_only_worker_restarts_while_it_opens(sim, job, monkeypatch, fault, partition_by, slow_role):
    [worker] = sim.serve(Shop, name="shop", allow_files=[sim.folder])
    open_files = Files.open

    def open_slowly(files, context):
        if context.is_sink == (slow_role == "sink"):
            time.sleep(30)
        open_files(files, context)

    monkeypatch.setattr(Files, "open", open_slowly)
    sim.at(10, lambda: getattr(sim, fault)(worker.name))
    sim.at(35, lambda: sim.restart(worker.name))
    assert job(into=Files(sim.folder / "out/{id}.jsonl", partition_by=partition_by)).ledger.delivered == 20


@random_examples(30)
def test_job_writes_each_row_once_whenever_its_workers_restart(seed):
    rng = Random(seed)
    open_files = Files.open

    def open_slowly(files, context):
        time.sleep(20)
        open_files(files, context)

    with Simulation(seed=seed) as sim, patch.object(Files, "open", open_slowly):
        count = rng.choice([1, 1, 2])
        for worker in sim.serve(Shop, name="shop", instances=count, allow_files=[sim.folder], service_s=0.2):
            stops_at = rng.uniform(1, 45)
            sim.at(stops_at, partial(rng.choice([sim.crash, sim.drain]), worker.name))
            sim.at(stops_at + rng.uniform(10, 30), partial(sim.restart, worker.name))
        orders = write_orders(sim.folder / "in.csv", 20)
        bills = Files(sim.folder / "out/{id}.jsonl", partition_by=rng.choice([None, "note"]))
        sim.client().run("job", orders, "shop.bill", into=bills, direct=True)
        folders = {file.parent for file in (sim.folder / "out").rglob("*.jsonl")}
        assert sorted(row["id"] for folder in folders for row in rows_in(folder)) == list(range(20))


def test_job_stops_if_its_workers_are_replaced_by_ones_without_the_right(sim, job):
    [worker] = sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=1)

    def restart(allowed):
        object.__setattr__(sim.recording.servers[0], "allow_files", allowed)
        sim.crash(worker.name)
        sim.restart(worker.name)

    sim.at(15, lambda: restart(()))
    with pytest.raises(BadRequest, match="--allow-files"):
        job()
    restart((str(sim.folder),))
    sim.run(10)
    assert job().ledger.delivered == len(rows_in(sim.folder / "out")) == 20


def test_job_stops_if_no_worker_sees_the_hidden_directory(sim, job):
    sim.serve(Shop, name="shop", instances=2, allow_files=[sim.folder], service_s=0.1)
    sim.at(1, lambda: [marker.unlink() for marker in sim.folder.glob("out/.palm-*/opened")])
    with pytest.raises(ConnectorError, match="use a disk or bucket that they share"):
        job()
    assert job().ledger.delivered == len(rows_in(sim.folder / "out")) == 20


# -- refusals ----------------------------------------------------------------------------------------------------------


class Sum(palm.ReduceServer):
    def add(self, one: int, other: int) -> int:
        return one + other


class Last(palm.SinkServer):
    def keep(self, order: Order) -> Order:
        return order


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"source": [1]}, "only Files"),
        ({"into": Table("orders")}, "only Files, and not Table"),
        ({"route": ["shop.items", "last.keep"]}, "one server"),
        ({"route": "last.keep"}, "SinkServer"),
        ({"route": "sum.add"}, "ReduceServer"),
        ({"route": "totals.join", "into": None}, "pass into="),
        ({"route": "foreign.bill"}, "Python"),
        ({"route": "closed.bill"}, "--allow-files"),
        ({"source": Files("in.csv", types={"note": Enum("Note", "tea")})}, "type hint"),
    ],
)
def test_job_that_cannot_run_directly_is_refused_before_its_first_row(sim, job, options, reason):
    for name, server in {"shop": Shop, "last": Last, "sum": Sum, "totals": Totals}.items():
        sim.serve(server, name=name, allow_files=[sim.folder])
    sim.serve(Shop, name="closed")
    foreign = server_class(
        ServerDescription(
            "RegisteredServer", "foreign", (FunctionDescription("bill", 0, None, None, False, None, None, None),)
        )
    )
    sim.serve(foreign, name="foreign", allow_files=[sim.folder])
    with pytest.raises(BadRequest, match=f"{reason}.*omit direct=True"):
        job(**options)
    assert sim.count("handling") == 0


def test_failure_names_its_line_and_successful_outcomes_are_not_kept(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    write_orders(sim.folder / "in.csv", 20, lambda id: servers.RAISES if id == 4 else 1)
    [failure] = (run := job()).failures()
    assert failure.id.endswith(":in.csv:6") and json.loads(failure.payload)["id"] == 4
    with pytest.raises(BadRequest, match="keeps no successful outcomes"):
        next(run.outcomes())
    with pytest.raises(JobChanged):
        job.client.run(
            "job",
            Files(sim.folder / "in.csv"),
            "shop.bill",
            into=Files(sim.folder / "out/{id}.jsonl"),
            max_failures=None,
        )


def test_file_that_changes_during_the_job_stops_it(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=1)
    sim.at(15, lambda: write_orders(sim.folder / "in.csv", 21))
    for _ in range(2):
        with pytest.raises(JobChanged, match=r"in\.csv in .* has changed"):
            job()


def test_file_that_has_stopped_the_job_can_be_repaired(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    write_orders(sim.folder / "in/a.csv", 3, customer=lambda id: "c" * 100_000)  # a split of its own
    (sim.folder / "in/b.csv").write_text("id,id\n1,2\n")
    with pytest.raises(ConnectorError, match=r"b\.csv in .* cannot be read: .*2 columns called 'id'"):
        job(source=Files(sim.folder / "in"))
    write_orders(sim.folder / "in/b.csv", 2)
    assert job(source=Files(sim.folder / "in")).ledger.delivered == len(rows_in(sim.folder / "out")) == 5


def test_repaired_file_keeps_its_place_in_the_order_of_values(sim, job):
    def write(day):
        note = "x" * 300_000 * (day % 2)  # makes an odd day a split of its own
        (sim.folder / f"day{day}.csv").write_text(f"id,customer,quantity,price,note\n{day},ada,1,0.5,{note}\n")

    sim.serve(Totals, name="totals", allow_files=[sim.folder])
    write(1)
    write(3)
    (sim.folder / "day2.csv").write_text("id,id\n1,2\n")
    with pytest.raises(ConnectorError, match=r"day2\.csv"):
        job("totals.join", Files(sim.folder / "day*.csv"))
    write(2)
    write(4)
    job("totals.join", Files(sim.folder / "day*.csv"))
    assert rows_in(sim.folder / "out") == [["ada", "1,2,3,4,"]]


class Guarded(palm.RegisteredServer):
    @palm.middleware
    def refuse_third_line(self, call):
        if self.message.record.line == 3:
            raise Forbidden("not this row")

    @palm.function(process=True, concurrency=2, timeout=1)
    def apart(self, order: Order) -> int:
        if order.id == 5:
            os._exit(1)
        time.sleep(2 * (order.id == 7))
        return order.id


def test_rows_get_middleware_timeouts_and_child_processes(sim, job):
    sim.serve(Guarded, name="guarded", allow_files=[sim.folder])
    ordinary = job.client.run("ordinary", Files(sim.folder / "in.csv"), "guarded.apart", max_failures=None)
    run = job("guarded.apart")
    assert run.ledger == ordinary.ledger and run.ledger.delivered == 17
    assert [type(one.error) for one in run.failures()] == [type(one.error) for one in ordinary.failures()]


class Sleeper(palm.RegisteredServer):
    def nap(self, order: Order) -> int:
        time.sleep(order.quantity / 1000)
        return order.id


def test_deadline_expires_the_same_rows_as_in_an_ordinary_job(sim, job):
    """The file holds more work than fits in one deadline, but only its last row is slow."""
    sim.serve(Sleeper, name="sleeper", allow_files=[sim.folder], service_s=0)
    source = write_orders(sim.folder / "in.csv", 150, lambda id: 2000 if id == 149 else 10)
    ordinary = job.client.run("ordinary", source, "sleeper.nap", deadline=1, window=64, max_failures=None)
    sim.run(2)  # until its last row has returned
    run = job("sleeper.nap", deadline=1)
    assert run.ledger == ordinary.ledger and run.ledger.expired == 1
    assert [type(one.error) for one in run.failures()] == [type(one.error) for one in ordinary.failures()]


def test_map_reduce_keeps_other_keys_and_refuses_a_retry(sim, job):
    sim.serve(Totals, name="totals", instances=2, allow_files=[sim.folder])
    write_orders(sim.folder / "in.csv", 4, customer=["a", "broken", "a", "c0"].__getitem__)
    for _ in range(2):
        assert "no total" in str(next(job("totals.finished").failures()).error)
    assert rows_in(sim.folder / "out") == [{"customer": "a", "ids": "0,2,"}]
    [failure] = job.client.named_jobs.failures("job")
    assert "broken" in str(failure.error)
    with pytest.raises(BadRequest, match="cannot be retried"):
        job.client.named_jobs.retry("job")


def test_table_that_has_been_changed_is_not_read(sim, job):
    sim.serve(Totals, name="totals", allow_files=[sim.folder], service_s=1)
    sim.at(15, lambda: [file.write_bytes(file.read_bytes()[::-1]) for file in sim.folder.glob("out/.palm-*/*.attempt")])
    with pytest.raises(ConnectorError, match="has changed since a worker wrote it"):
        job("totals.join")


# -- sharing the work --------------------------------------------------------------------------------------------------


def test_slow_function_keeps_eight_workers_busy_and_ids_follow_the_lines(sim, job):
    sim.serve(Shop, name="shop", instances=8, allow_files=[sim.folder], service_s=1)
    write_orders(sim.folder / "in.csv", 640)
    shares = []
    for second in 25, 45, 65:
        sim.at(second, lambda: shares.append(job.client.named_jobs.info("job").share_done))
    job("shop.slow")
    assert sim.now < 1.25 * 640 / 8
    assert 0 < shares[0] < shares[1] < shares[2] < 1 == job.client.named_jobs.info("job").share_done
    assert Counter(int(row["place"].rpartition(":")[2]) - row["id"] for row in rows_in(sim.folder / "out")) == {2: 640}


class Paced(palm.RegisteredServer):
    def __init__(self, row_s):
        super().__init__()
        self._row_s = row_s

    def bill(self, order: Order) -> None:
        time.sleep(self._row_s)


def test_worker_that_is_done_with_its_half_of_a_file_helps_a_slower_one(sim, job, monkeypatch):
    monkeypatch.setattr("palm.direct.client.sizing.MIN_SPLIT_BYTES", 1)
    paces = cycle([0.02, 0.04])
    sim.serve(lambda: Paced(next(paces)), name="shop", instances=2, allow_files=[sim.folder], service_s=0)
    write_orders(sim.folder / "in.csv", 450)
    sim.run(1)
    began = sim.now
    assert job().ledger.delivered == 450
    assert sim.now - began < 1.3 * 450 / (1 / 0.02 + 1 / 0.04)


def test_call_does_not_wait_for_a_split_and_a_drain_repeats_no_row(sim, job):
    sim.serve(Shop, name="shop", instances=2, allow_files=[sim.folder], service_s=0.1)
    write_orders(sim.folder / "in.csv", 200)
    waits = []

    async def main():
        running = asyncio.ensure_future(client.run("job", Files(sim.folder / "in.csv"), "shop.bill", direct=True))
        await asyncio.sleep(12)
        began = sim.now
        await client.call("shop.echo", b"")
        waits.append(sim.now - began)
        sim.drain("shop[0]")
        return await running

    client = sim.async_client()
    assert sim.complete(main()).ledger.delivered == 200
    assert waits[0] < 0.5 and sim.count("handling") == 201


def test_restart_of_a_map_reduce_keeps_the_finished_splits(sim, job):
    sim.serve(Totals, name="totals", allow_files=[sim.folder], service_s=0.25)
    write_orders(sim.folder / "in.csv", 200)
    sim.at(45, lambda: sim.crash("client"))
    assert job("totals.join").ledger.delivered == 200
    assert 200 < sim.count("handling") <= 240


def test_whole_files_keep_their_names(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    (sim.folder / "in/b").mkdir(parents=True)
    for name in "a.bin", "b/c.bin":
        (sim.folder / "in" / name).write_text(name)
    job("shop.echo", Files(sim.folder / "in"), into=Files(sim.folder / "out/{id}.copy"))
    found = {str(file.relative_to(sim.folder / "out")): file.read_text() for file in sim.folder.glob("out/**/*.copy")}
    assert found == {"a.bin.copy": "a.bin", "b/c.bin.copy": "b/c.bin"}


def test_result_that_the_sink_rejects_fails_only_its_message(sim, job):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    (sim.folder / "in").mkdir()
    for name in "a.bin", "b" * 251 + ".bin":
        (sim.folder / "in" / name).write_text(name)
    [failure] = job("shop.echo", Files(sim.folder / "in"), into=Files(sim.folder / "out/{id}.copy")).failures()
    assert "too long for a file name" in str(failure.error)
    assert [file.name for file in sim.folder.glob("out/*.copy")] == ["a.bin.copy"]


# -- the command line --------------------------------------------------------------------------------------------------


def test_command_line_uses_only_the_workers_that_allow_files(tmp_path):
    write_orders(tmp_path / "in.csv", 500, lambda id: servers.RAISES if id == 4 else 1)
    script = tmp_path / "shop.py"
    script.write_text(Path(servers.__file__).read_text().partition("def total_of")[0])
    journal = ["--journal", f"sqlite:///{tmp_path}/journal.db"]
    command = [
        "job",
        "shop.bill",
        "--name",
        "j",
        "--in",
        f"{tmp_path}/in.csv",
        "--out",
        f"{tmp_path}/all.jsonl",
        *journal,
    ]
    with cluster() as real:
        real.serve(script=str(script))
        assert b"--allow-files" in real.palm(*command, "--direct").stderr
        real.serve("--allow-files", str(tmp_path), script=str(script))
        ended = real.palm(*command, "--direct")
        assert ended.returncode == 1 and b"order 4 is unlucky" in ended.stderr
        assert len(rows_in(tmp_path)) == 499
        assert b"100% of the input" in run_palm("jobs", "show", "j", *journal).stdout
