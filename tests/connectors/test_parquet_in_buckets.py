"""The requests, bytes and memory with which a large Parquet file is read from a bucket."""

from __future__ import annotations

import io
import json
import tracemalloc
from random import Random

import numpy
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import palm
from palm import ConnectorError, Files
from palm.connectors.files.formats.parquet_file import ParquetFile
from palm.connectors.files.storage import column_file, column_plan
from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.column_file import ColumnFile
from palm.connectors.files.storage.column_plan import ColumnChunk
from palm.connectors.files.storage.locations import CachedFile, Location
from palm.direct.worker.storage import CACHE_BYTES
from tests.connectors.test_reading_files import read
from tests.connectors.test_select import as_parquet, both_kinds
from tests.direct.buckets import ROOT, in_turn, object_store
from tests.support.examples_from_seeds import random_examples

MIB = 1 << 20
NAME = "in/a.parquet"


class Rows(palm.RegisteredServer):
    def count(self, table: pa.Table) -> dict:
        return {"rows": len(table)}


@pytest.fixture
def store():
    with object_store() as opened:
        yield opened


def numbers(columns: int, rows: int, groups: int = 1, *, use_dictionary: bool = False) -> bytes:
    values = numpy.random.default_rng(0).random(rows)
    table = pa.table({f"c{number}": values for number in range(columns)})
    return as_parquet(table, row_group_size=rows // groups, use_dictionary=use_dictionary, compression="none")


def count_rows(sim, store, direct, instances=1, service_s=0.001, chunk=20_000, **options) -> int:
    store.delay_s = lambda: 0.015
    sim.serve(Rows, name="rows", allow_files=[ROOT], instances=instances, service_s=service_s)
    sim.run(2)
    source = Files(f"{ROOT}/in/*", chunk=chunk, **options)
    sim.client().run("job", source, "rows.count", into=Files(f"{ROOT}/out/{{id}}.jsonl"), direct=direct)
    return sum(json.loads(line)["rows"] for line in store.lines_in("out"))


@both_kinds
@pytest.mark.parametrize(("columns", "rows", "groups"), [(6, 400_000, 1), (100, 20_000, 1), (4, 400_000, 100)])
def test_file_is_downloaded_once_in_a_few_round_trips(sim, store, direct, columns, rows, groups):
    store.put(NAME, content := numbers(columns, rows, groups))
    assert count_rows(sim, store, direct) == rows
    downloads = store.select("read", NAME)
    assert in_turn(downloads) <= (4 if direct else 2) and len(downloads) <= 13
    assert store.served_bytes <= 1.01 * len(content)


@both_kinds
def test_only_the_selected_columns_and_the_footer_are_downloaded(sim, store, direct):
    store.put(NAME, content := numbers(200, 4_000, groups=2))
    assert count_rows(sim, store, direct, select=["c150", "c3", "c4"]) == 4_000
    metadata = pq.read_metadata(io.BytesIO(content))
    selected_bytes = 2 * 3 * metadata.row_group(0).column(0).total_compressed_size
    assert store.served_bytes <= selected_bytes + metadata.serialized_size + (1 << 16)
    assert len(store.select("read", NAME)) <= 6


@pytest.mark.parametrize(("groups", "instances"), [(1, 1), (40, 3)])
@pytest.mark.parametrize("service_s", [0.001, 0.3, 3])
def test_downloads_do_not_grow_for_a_slow_function(sim, store, service_s, groups, instances):
    store.put(NAME, content := numbers(4, 400_000, groups))
    assert count_rows(sim, store, True, instances, service_s, chunk=10_000) == 400_000
    assert store.served_bytes < 1.1 * len(content)


def test_huge_row_group_is_fetched_64_mib_at_a_time_within_the_cache(store):
    store.put(NAME, content := numbers(20, 1_000_000))
    location = Location(f"{ROOT}/in/*", {})
    info = location.file_info("a.parquet")
    location.file_info = lambda name: info  # the store would compute the ETag for each request
    location.max_requests = 1
    file = ColumnFile(location, CachedFile(info, BlockCache(CACHE_BYTES), "key"), may_stop_early=False)
    tracemalloc.start()
    try:
        served = [store.served_bytes for _ in ParquetFile(file, None, ()).batches(range(1_000_000), 20_000)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 60 * MIB < served[0] < 65 * MIB and len(set(served)) <= 4
    assert served[-1] < 1.01 * len(content)
    assert peak_bytes < 96 * MIB + 2 * column_file.REQUEST_BYTES


@pytest.mark.parametrize("use_dictionary", [False, True])
def test_columns_whose_first_pages_exceed_the_limit_still_share_round_trips(sim, store, monkeypatch, use_dictionary):
    """The reader takes each column whole, as one large page, or as a dictionary and a page."""
    monkeypatch.setattr(column_plan, "STRIPE_BYTES", 1 << 16)
    monkeypatch.setattr(column_file, "MAX_FETCH_BYTES", 4 * MIB)
    store.put(NAME, content := numbers(80, 20_000, use_dictionary=use_dictionary))
    assert count_rows(sim, store, direct=True) == 20_000
    assert in_turn(store.select("read", NAME)) <= 6 and store.served_bytes <= 1.01 * len(content)


def test_source_gives_no_rows_of_two_versions(store, monkeypatch):
    monkeypatch.setattr(column_file, "MAX_FETCH_BYTES", 2 * MIB)
    store.put(NAME, content := numbers(3, 400_000, groups=8))
    files = Files(f"{ROOT}/in/*", chunk=50_000)
    position = files.read(None).position
    store.put(NAME, content.replace(content[5 * MIB :][:8], bytes(8)))
    with pytest.raises(ConnectorError, match="changed while it was being read"):
        read(files, position)


def test_version_aware_source_finishes_the_version_that_it_has_opened(store, monkeypatch):
    monkeypatch.setattr(column_file, "MAX_FETCH_BYTES", 2 * MIB)
    store.put(NAME, numbers(3, 400_000, groups=8))
    files = Files(f"{ROOT}/in/*", chunk=50_000, storage_options={"version_aware": True})
    batch = files.read(None)
    store.put(NAME, numbers(3, 1))
    chunks = [*batch.payloads, *read(files, batch.position)[0]]
    assert sum(pq.read_metadata(io.BytesIO(chunk)).num_rows for chunk in chunks) == 400_000


@pytest.mark.parametrize("select", [None, ["b", "a"]])
def test_damaged_footer_does_not_abort_the_process(store, select):
    content = as_parquet(pa.table({"a": [1, None], "b": [["x"], []]}), store_schema=False, row_group_size=1)
    location = Location(f"{ROOT}/in/*", {})
    errors = 0
    for offset in range(-8 - pq.read_metadata(io.BytesIO(content)).serialized_size, -8):
        damaged = bytearray(content)
        damaged[offset] ^= 2
        store.put(NAME, bytes(damaged))
        try:
            file = ParquetFile(column_file.open_columns(location, "a.parquet", 0), select, ())
            list(file.batches(range(2), 2))
        except (OSError, ValueError, pa.ArrowException, palm.BadRequest):
            errors += 1
    assert errors


@random_examples(25)
def test_any_read_returns_the_bytes_of_the_object_whatever_was_announced(seed):
    """The chunks may overlap or lie outside the file, the cache may be too small, and a request may fail."""
    rng = Random(seed)
    content = rng.randbytes(20_000)
    with pytest.MonkeyPatch.context() as patch, object_store() as store:
        patch.setattr(column_plan, "BLOCK_BYTES", 100)
        patch.setattr(column_plan, "STRIPE_BYTES", 400)
        patch.setattr(column_file, "REQUEST_BYTES", 1_000)
        patch.setattr(column_file, "MAX_FETCH_BYTES", rng.choice([500, 20_000, MIB]))
        store.put(NAME, content)
        location = Location(f"{ROOT}/in/*", {})
        location.max_requests = 1  # real threads would choose which request fails
        cached = CachedFile(location.file_info("a.parquet"), BlockCache(rng.choice([10, 10_000, MIB])), "key")
        file = ColumnFile(location, cached, may_stop_early=False)
        starts = [rng.randrange(-500, 20_000) for _ in range(12)]
        file.expect([ColumnChunk(start, start + rng.randrange(4_000), range(50)) for start in starts], range(40))
        for _ in range(10):
            failing = len(store.requests) + rng.choice([0, 0, 1])
            store.fails = lambda process, operation, failing=failing: len(store.requests) == failing
            start, size = rng.randrange(20_100), rng.randrange(3_000)
            file.seek(start)
            assert file.read(size) == content[start : start + size]
