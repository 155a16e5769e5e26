"""A direct job gives the same rows, types, failures and ledger as an ordinary one, whatever its input and faults.

The limits are made so small that a few hundred rows are cut into many splits, files and tables.
"""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
import re
import signal
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from itertools import count
from pathlib import Path
from random import Random

import fsspec
import pyarrow.parquet
import pytest

from palm import Client, Files
from palm.connectors.files.source import chunks
from palm.direct.client import plan, sizing
from palm.direct.worker.flat_rows import FlatLoop
from palm.direct.worker.sink_files import SinkFiles
from palm.direct.worker.transfer_window import TransferWindow
from palm.errors import HandlerFailed
from palm.payloads.table_codec import STREAM_PREFIX
from palm.testing import Simulation
from tests.connectors import direct_servers as servers
from tests.connectors.test_failing_requests import running_store  # noqa: F401  # a fixture
from tests.direct import table_servers
from tests.direct.buckets import ROOT, object_store
from tests.direct.fast_path import take_fast_path
from tests.support.cluster import cluster, wait_until
from tests.support.examples import sampled
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

WORKER_LIMITS = {
    "scanning.SCAN_BYTES": 128,
    "ranges.chunks.DEFAULT_TABLE_ROWS": 9,
    "ranges.chunks.CHUNK_BYTES": 700,
    "cutting.NARROWING_PIECES": 8,
    "ranges.BLOCK_ROWS": 16,
    "ranges.BLOCK_CHARS": 600,
    "outputs.BATCH_ROWS": 32,
    "sink_files.FILE_BYTES": 2048,
    "outputs.FULL_ANSWER_ENTRIES": 5,
    "shuffle.TABLE_KEYS": 6,
    "shuffle.FILE_BYTES": 64,
}
PIECE_BYTES = 1500
NOTES = ["tea", "café", "a, b", 'say "hi"', "two\nlines", '1,2,"3"\n4,5', "tab\t", "", "x;y", "\r\n"]
DAMAGE = [
    '7,c1,1,1.5,"open\n',
    '8,c1,1,1.5,5" pipe\n',
    "too,few\n",
    "\n",
    "9,c2,many,1,x\n",
    "3,c4,1,1e999,x\n",
    "a\rb\n",
]
ROUTES = {
    "rows": [
        *["shop.bill"] * 4,
        *("shop.items", "shop.book", "shop.flaky", "shop.several", "shop.count"),
        ["shop.items", "shop.bill"],
    ],
    "reduction": ["totals.join", "totals.finished", "lists.join"],
    "failed key": ["totals.finished"],
    "poison": ["shop.bill", "totals.join"],
    "tables": [
        *["ledgers.bill"] * 3,
        *("ledgers.frame", "ledgers.unordered", "ledgers.several", "ledgers.parse"),
        ["ledgers.rows", "ledgers.plain"],
    ],
}
TYPED_ROUTES = ["payments.settle", "payments.arguments", "payments.instalments"]
SINKS = [*["{id}.parquet"] * 3, "{id}.jsonl", "{id}.csv.gz", "all.csv", "all.parquet", "all.jsonl"]
SERVERS = {"shop": servers.Shop, "totals": servers.Totals, "lists": servers.Lists, "ledgers": table_servers.Ledgers}
SIMULATED_SERVERS = SERVERS | {"payments": servers.Payments}
names = count()


@dataclass
class Case:
    files: dict[str, bytes]
    route: str | list[str]
    sinks: list[str]
    options: dict

    def run(self, client, root, *, direct, **storage):
        """Run the job, retry its failures, and return all that must be the same."""
        name, out = f"job-{next(names)}", f"{root}/{'direct' if direct else 'ordinary'}"
        sinks = [Files(f"{out}/{index}/{path}", **storage) for index, path in enumerate(self.sinks)]
        source, seen = Files(f"{root}/in", **self.options, **storage), []
        headers = {"shop": "north"}
        for _ in range(1 if "s.join" in self.route or "finished" in self.route else 2):
            raised = None
            try:
                client.run(name, source, self.route, into=sinks, headers=headers, direct=direct, max_failures=None)
            except HandlerFailed as error:  # a key has failed
                raised = without_ids(str(error))
            failures = Counter(
                (type(one.error), without_ids(str(one.error)), content_of(one.payload))
                for one in client.named_jobs.failures(name)
            )
            outputs = [read_folder(f"{out}/{index}", **storage) for index in range(len(sinks))]
            seen.append((client.named_jobs.info(name).ledger, failures, outputs, raised))
            if any(server in str(self.route) for server in ("shop.", "payments.", "ledgers.")):
                client.named_jobs.retry(name)
                headers |= {"fixed": "/"}
        return seen


def content_of(payload):
    """Return a payload, or the rows of a table, whose batches depend on where the reading began."""
    if payload is None or not payload.startswith(STREAM_PREFIX):  # a failed key has none
        return payload
    return repr(pyarrow.ipc.open_stream(payload).read_all().to_pylist())


def without_ids(text):
    return re.sub(r"message \d+|\b[0-9a-f]{8,}\b|attempt \d+|/(direct|ordinary)/", "", text)


def read_folder(url, storage_options=None):
    """Return the rows of all files, hidden or not, and the schemas of those that are Parquet."""
    filesystem, folder = fsspec.url_to_fs(url, **storage_options or {})
    filesystem.invalidate_cache()
    rows, schemas = Counter(), set()
    for path in filesystem.find(folder):
        content = filesystem.cat_file(path)
        if path.endswith(".parquet"):
            table = pyarrow.parquet.read_table(pyarrow.BufferReader(content))
            rows.update(map(repr, table.to_pylist()))
            schemas.add(str(table.schema))
        elif ".csv" in path:
            text = (gzip.decompress(content) if path.endswith(".gz") else content).decode()
            rows.update(map(repr, csv.DictReader(io.StringIO(text, newline=""))))
        else:
            assert path.endswith(".jsonl"), "a temporary file is left"
            rows.update(content.splitlines())
    assert len(schemas) <= 1
    return rows, schemas


def generate_case(rng, kind):
    """`kind` is a key of `ROUTES`, or one of `TYPED_ROUTES`."""
    route = kind if kind in TYPED_ROUTES else rng.choice(ROUTES[kind])
    files, ids = {}, count()
    for number in range(rng.choice([1, 1, 2, 5])):
        is_plain = rng.random() < 0.4
        rows = [generate_row(rng, next(ids), is_plain) for _ in range(rng.choice([1, 9, 60, 150]))]
        if kind in TYPED_ROUTES:
            rows = [as_payment(rng, row) for row in rows]
        suffix = rng.choice([".csv", ".csv", ".csv", ".csv.gz", ".tsv", ".jsonl", ".parquet"])
        if kind == "tables" and (route == "ledgers.parse" or rng.random() < 0.5):
            suffix = ".parquet"
        files[f"{rng.choice(['', '', '', 'day=1/'])}{number}{suffix}"] = encode_file(rng, rows, suffix, is_plain)
    if kind == "failed key":
        rows = [generate_row(rng, next(ids), True) | {"customer": name, "quantity": 1} for name in ("broken", "c1")]
        files["broken.csv"] = encode_file(rng, rows, ".csv", True)
    options = {"chunk": rng.choice([1, 7])} if route == "shop.count" else {}
    if kind == "tables":
        options = {"chunk": rng.choice([4, 7] if route == "ledgers.parse" else [None, None, 4, 7, 40])}
    sinks = rng.sample(SINKS, rng.choice([1, 1, 1, 2]))
    if kind in TYPED_ROUTES:  # results skip JSON only for a Parquet folder, and only if none in their batch is odd
        sinks[0] = "{id}.parquet"
        rows = [as_payment(rng, {"id": next(ids), "quantity": 2}) for _ in range(80)]
        files["plain.csv"] = encode_file(rng, rows, ".csv", True)
    return Case(files, route, sinks, options)


def generate_row(rng, id, is_plain):
    special = [servers.RAISES, servers.DROPPED, servers.ODD, servers.FLAKY]
    quantity = rng.choice(special) if rng.random() < 0.15 else rng.randrange(9)
    note = rng.choice(NOTES[:3] if is_plain else NOTES)
    price = rng.choice([0.5, 2.0, 19.99, 1.125])
    return {"id": id, "customer": f"c{rng.randrange(12)}", "quantity": quantity, "price": price, "note": note}


def as_payment(rng, row):
    day = rng.choice([date(2024, 2, 29), date(1900, 1, 1)])
    amount = rng.choice([Decimal("19.99"), Decimal("0.50"), Decimal(-3), None])
    return {"id": row["id"], "quantity": row["quantity"], "day": day, "amount": amount}


def encode_file(rng, rows, suffix, is_plain):
    if suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file := io.BytesIO(), row_group_size=25)
        return file.getvalue()
    if suffix == ".jsonl":
        lines = [json.dumps(row, default=str) + "\n" for row in rows]
    else:
        delimiter, ending, lines = "\t" if suffix == ".tsv" else rng.choice(",,;"), rng.choice(["\n", "\r\n"]), []
        for row in [list(rows[0]), *(row.values() for row in rows)]:
            cells = [str(cell).replace(".", ",") if delimiter == ";" and cell else cell for cell in row]
            csv.writer(text := io.StringIO(), delimiter=delimiter, lineterminator="\r\n").writerow(cells)
            lines.append(text.getvalue().removesuffix("\r\n") + ending)
    for _ in range(0 if is_plain or len(lines) < 60 else rng.choice([0, 1, 4])):
        lines.insert(rng.randrange(55, len(lines) + 1), rng.choice(DAMAGE))
    content = "".join(lines).encode(rng.choice(["utf-8"] * 4 + ["utf-8-sig", "utf-16"]))
    return gzip.compress(content) if suffix.endswith(".gz") else content


def write_input(case, root, **storage):
    for name, content in case.files.items():
        with fsspec.open(f"{root}/in/{name}", "wb", **storage.get("storage_options", {})) as file:
            file.write(content)


def limit_client(patch, rng):
    split_bytes = rng.choice([200, 600, 600, 2000])
    patch.setattr(sizing, "MIN_SPLIT_BYTES", 1)
    patch.setattr(sizing, "MAX_SPLIT_BYTES", split_bytes)
    for constant in ("DEFAULT_TABLE_ROWS", "CHUNK_BYTES"):  # an ordinary job's client makes the chunks
        patch.setattr(chunks, constant, WORKER_LIMITS[f"ranges.chunks.{constant}"])
    patch.setattr(plan, "MERGE_BYTES", 2000)
    patch.setattr(sizing, "RUN_S", rng.choice([0.15, 10]))


def supervise(sim, name, instances):
    def restart():
        for index in range(instances):
            if not (host := sim.instance(f"{name}[{index}]").host) or not host.alive:
                sim.restart(f"{name}[{index}]")
        sim.at(sim.now + 2, restart)

    sim.at(sim.now + 2, restart)


@pytest.mark.reaches("a fault", "failures")
@pytest.mark.parametrize("kind", ROUTES)
@random_examples(3)
def test_direct_job_equals_the_ordinary_one_in_the_simulator(kind, seed):
    compare_in_simulator(kind, seed, None)


@pytest.mark.reaches("a fault", "failures", "rows by column", "rows one by one", "results without JSON")
@pytest.mark.parametrize("route", sampled(TYPED_ROUTES, ["payments.instalments", "payments.arguments"]))
@random_examples(3)
def test_fast_path_for_typed_rows_equals_the_ordinary_job_in_the_simulator(route, seed):
    generate_loop, add_flat = FlatLoop._generate_loop, SinkFiles.add_flat

    def observed_loop(self, inputs, call):
        reach("rows one by one" if inputs == "payload" else "rows by column")
        return generate_loop(self, inputs, call)

    def observed_add(*arguments):
        if is_added := add_flat(*arguments):
            reach("results without JSON")
        return is_added

    with pytest.MonkeyPatch.context() as patch:
        take_fast_path(patch)
        patch.setattr(FlatLoop, "_generate_loop", observed_loop)
        patch.setattr(SinkFiles, "add_flat", observed_add)
        compare_in_simulator(route, seed, None)


@pytest.mark.reaches("a fault")
@pytest.mark.parametrize("kind", ["rows", "reduction", "tables"])
@random_examples(2)
def test_direct_job_equals_the_ordinary_one_on_a_distant_bucket(kind, seed):
    with pytest.MonkeyPatch.context() as patch, object_store() as store:
        # Parquet files of several row groups are then fetched by column.
        patch.setattr("palm.connectors.files.storage.read_ahead.SMALL_FILE_BYTES", 3000)
        store.make_distant(Random(seed))
        compare_in_simulator(kind, seed, ROOT)


@pytest.mark.reaches("a fault")
@pytest.mark.parametrize("kind", sampled([*ROUTES, *TYPED_ROUTES], ["rows", "reduction", "poison", "tables"]))
@random_examples(3)
def test_shipped_job_equals_the_ordinary_one_in_the_simulator(kind, seed):
    rng = Random(seed + 1)
    with pytest.MonkeyPatch.context() as patch, object_store() as store:
        patch.setattr("palm.connectors.files.storage.read_ahead.SMALL_FILE_BYTES", rng.choice([0, 3000, 1 << 20]))
        if kind in TYPED_ROUTES:
            take_fast_path(patch)
        store.make_distant(rng)
        compare_in_simulator(kind, seed, rng.choice([None, None, ROOT]), "shipped")


def compare_in_simulator(kind, seed, bucket, direct=True):
    rng = Random(seed)
    case = generate_case(rng, kind)
    for number in range(12 if bucket else 0):  # several of these fit into a split
        suffix = ".parquet" if kind == "tables" else ".csv"
        row = generate_row(rng, 2000 + number, True)
        rows = [as_payment(rng, row) if kind in TYPED_ROUTES else row]
        case.files[f"small{number}{suffix}"] = encode_file(rng, rows, suffix, True)
    name, instances = "".join(case.route).partition(".")[0], rng.choice([1, 2, 3, 4])
    if is_poisoned := kind == "poison":
        rows = [generate_row(rng, 1000 + number, True) for number in range(40)]
        rng.choice(rows)["quantity"] = servers.POISON
        case.files["poison.csv"] = encode_file(rng, rows, ".csv", True)
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=seed) as sim:
        limit_client(patch, rng)
        for constant, value in WORKER_LIMITS.items():
            patch.setattr(f"palm.direct.worker.{constant}", value)
        root = bucket or sim.folder
        write_input(case, root)
        is_shipped = direct == "shipped"
        if is_shipped:
            patch.setattr(TransferWindow, "piece_bytes", PIECE_BYTES)
        allowed = [] if is_shipped else [root]
        sim.serve(SIMULATED_SERVERS[name], name=name, instances=instances, service_s=0.02, allow_files=allowed)
        supervise(sim, name, instances)
        client = sim.client()
        expected = case.run(client, root, direct=False)

        def inject(fault, target):
            if fault == "client":
                sim.crash("client")
            elif fault == "cut":
                sim.cut(f"client <-> {target}", rng.choice([0.3, 3, 12]))
            elif sim.instance(target).is_up:
                sim.freeze(target, rng.choice([1, 8, 30])) if fault == "freeze" else getattr(sim, fault)(target)
            reach("a fault")

        # Limit in docs/guarantees.md: "An instance that is frozen or cut off until its lease expires counts
        # as dead too, so three unrelated faults can make a dead letter of a harmless message."
        faults = rng.sample(
            ["freeze", "drain", "client", "client", *["crash"] * 2 * (not is_poisoned)], rng.randrange(1, 5)
        )
        for fault in faults + ["cut"] * is_shipped:
            target = f"{name}[{rng.randrange(instances)}]"
            sim.at(
                sim.now + rng.uniform(0, 5 if bucket else 1.5), lambda fault=fault, target=target: inject(fault, target)
            )
        seen = case.run(client, root, direct=direct)
        assert seen == expected
        sim.run(60)  # frozen workers wake up
        assert [read_folder(f"{root}/direct/{index}") for index in range(len(case.sinks))] == expected[-1][2]
    if expected[0][1]:
        reach("failures")


def source_of(module):
    return Path(module.__file__).read_text().replace("from __f", "#")


HIDING = """
import sys

def hide_shipped_files(event, arguments):
    if event == "open" and str(arguments[0]).startswith(f"{FOLDER}-shipped"):
        raise FileNotFoundError(arguments[0])

sys.addaudithook(hide_shipped_files)
"""
"""The end of the workers' file. They cannot open the files of shipped jobs, which they are not allowed either."""


@pytest.fixture(scope="module")
def real(tmp_path_factory, running_store):  # noqa: F811  # the fixture
    """Two workers of each server, with small limits and their own credentials for S3."""
    folder = tmp_path_factory.mktemp("direct")
    credentials = {"key": "worker", "secret": "secret", "endpoint_url": running_store.url}
    modules = sorted({constant.partition(".")[0] for constant in WORKER_LIMITS})
    lines = ["import fsspec.config", f"from palm.direct.worker import {', '.join(modules)}"]
    lines += [f"{constant} = {value}" for constant, value in WORKER_LIMITS.items()]
    lines += [f"fsspec.config.conf['s3'] = {credentials}", *map(source_of, (servers, table_servers))]
    lines += [f"FOLDER = {str(folder)!r}", HIDING]
    (folder / "servers.py").write_text("\n".join(lines))
    running_store.admin.create_bucket(Bucket="direct")
    running_store.admin.create_bucket(Bucket="direct-shipped")
    with cluster() as real_cluster:

        def serve(cls):
            options = ["--allow-files", str(folder), "--allow-files", "s3://direct/"]
            return real_cluster.serve(*options, script=f"{folder}/servers.py:{cls.__name__}")

        workers = {name: [serve(cls), serve(cls)] for name, cls in SERVERS.items()}
        with Client(real_cluster.endpoint, journal=f"sqlite:///{folder}/journal.db") as client:
            yield client, folder, workers, serve


@pytest.mark.parametrize(
    ("direct", "is_remote"),
    [(True, False), (True, True), ("shipped", False), pytest.param("shipped", True, marks=pytest.mark.long)],
)
@pytest.mark.parametrize("kind", ["rows", "reduction", "tables"])
@random_examples(3)
def test_direct_job_equals_the_ordinary_one_on_real_processes(real, running_store, kind, direct, is_remote, seed):  # noqa: F811  # the fixture
    client, folder, _, _ = real
    rng, (root, storage) = Random(seed), place_for(folder, running_store, is_remote, direct)
    write_input(case := generate_case(rng, kind), root, **storage)
    with pytest.MonkeyPatch.context() as patch:
        limit_client(patch, rng)
        assert case.run(client, root, direct=direct, **storage) == case.run(client, root, direct=False, **storage)


def place_for(folder, store, is_remote, direct):
    """Return a new root for a case, and the options with which the client reaches it."""
    suffix = "-shipped" if direct == "shipped" else ""
    if is_remote:
        options = {"key": "a", "secret": "b", "endpoint_url": store.url}
        return f"s3://direct{suffix}/{next(names)}", {"storage_options": options}
    return f"{folder}{suffix}/{next(names)}", {}


@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("direct", [True, "shipped"])
@pytest.mark.parametrize("fault", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.long)])
def test_real_worker_that_is_killed_or_frozen_changes_nothing(
    real,
    running_store,  # noqa: F811  # the fixture
    monkeypatch,
    fault,
    direct,
    is_remote,
):
    client, folder, workers, serve = real
    rng, (root, storage) = Random(1), place_for(folder, running_store, is_remote, direct)
    rows = [generate_row(rng, id, False) for id in range(300 if is_remote else 1500)]
    case = Case({"a.csv": encode_file(rng, rows, ".csv", False)}, "shop.flaky", ["{id}.parquet"], {})
    write_input(case, root, **storage)
    limit_client(monkeypatch, rng)
    victim, out = workers["shop"].pop(0), f"{root}/direct/0"
    filesystem, _ = fsspec.url_to_fs(out, use_listings_cache=False, **storage.get("storage_options", {}))

    def inject():
        wait_until(lambda: filesystem.glob(f"{out}/*.parquet"), 60, lambda: "no file was published")
        os.kill(victim.pid, fault)

    (thread := threading.Thread(target=inject)).start()
    seen = case.run(client, root, direct=direct, **storage)
    thread.join()
    with suppress(ProcessLookupError):
        os.kill(victim.pid, signal.SIGCONT)
    workers["shop"].append(serve(servers.Shop))
    assert seen == case.run(client, root, direct=False, **storage)
    assert [read_folder(out, **storage)] == seen[-1][2]
