"""Tables in direct jobs. tests/connectors/test_tables.py has the behaviour that they share with ordinary jobs."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm import Files
from palm.direct.client import job, sizing
from palm.direct.splits import FileRange
from palm.direct.worker import ranges
from palm.errors import DeadLettered
from palm.testing import Simulation
from tests.connectors.table_servers import read_output
from tests.support.cluster import cluster

COUNTING_SERVER = """
import gc, palm, pyarrow as pa
from palm.runtime.user_code.queues.plain_queue import PlainCall

class Counting(palm.RegisteredServer):
    def count(self, table: pa.Table) -> pa.Table:
        gc.disable()
        calls = [held for held in gc.get_objects() if type(held) is PlainCall]
        # The fast path prepares calls in advance. Those that it discards have no chunk.
        return pa.table({"calls": [sum(bool(call.effect.batch.payloads) for call in calls)]})
"""


class Plain(palm.RegisteredServer):
    def same(self, table: pa.Table) -> pa.Table:
        return table

    @palm.function(retries=1, timeout=60)
    async def flaky(self, table: pa.Table) -> pa.Table:
        if self.message.tries == 1:
            raise ValueError("not yet")
        return table

    @palm.function(process=True)
    def in_child(self, table: pa.Table) -> pa.Table:
        return table

    def crash(self, table: pa.Table) -> pa.Table:
        if 55 in table["id"].to_pylist():
            os._exit(1)
        return table


class Inspected(palm.RegisteredServer):
    @palm.middleware
    def check(self, call: Any) -> Iterator[None]:
        assert call.message.id.startswith("in.parquet:")
        yield

    def same(self, table: pa.Table) -> pa.Table:
        return table


def run(sim: Simulation, folder: Path, function: str) -> Any:
    pq.write_table(pa.table({"id": range(100)}), folder / "in.parquet", row_group_size=32)
    source, sink = Files(folder / "in.parquet", chunk=10), Files(folder / "out/{id}.parquet")
    return sim.client().run("job", source, f"tables.{function}", into=sink, direct=True, max_failures=None)


@pytest.mark.parametrize(
    ("server", "function", "encodings"),
    [(Plain, "same", 0), (Plain, "flaky", 0), (Plain, "in_child", 10), (Inspected, "same", 0)],
)
def test_a_chunk_is_encoded_only_for_a_child_process(
    sim: Simulation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: type, function: str, encodings: int
) -> None:
    encoded, encode = list[Any](), ranges.encode_table
    monkeypatch.setattr(ranges, "encode_table", lambda table: encoded.append(table) or encode(table))
    sim.serve(server, name="tables", allow_files=[tmp_path])
    assert run(sim, tmp_path, function).ledger.delivered == 10
    assert read_output(tmp_path / "out")["id"].to_pylist() == list(range(100))
    assert len(encoded) == encodings


@pytest.mark.parametrize("direct", [False, True])
def test_finished_chunks_are_freed_without_the_garbage_collector(tmp_path: Path, direct: bool) -> None:
    """Tables are few objects with much memory, so the collector would run too late."""
    (tmp_path / "server.py").write_text(COUNTING_SERVER)
    pq.write_table(pa.table({"id": range(100)}), tmp_path / "in.parquet")
    with cluster() as made, palm.Client(made.endpoint, journal=tmp_path / "jobs.db") as client:
        made.serve("--allow-files", str(tmp_path), script=str(tmp_path / "server.py"))
        source, sink = Files(tmp_path / "in.parquet", chunk=2), Files(tmp_path / "out.parquet")
        client.run("job", source, "counting.count", into=sink, direct=direct, window=2, max_failures=None)
    assert max(pq.read_table(tmp_path / "out.parquet")["calls"].to_pylist()) < 10


@given(workers=st.integers(1, 16), files_each=st.integers(1, 8), random=st.randoms())
def test_similar_files_make_one_split_for_each_worker(workers: int, files_each: int, random: Any) -> None:
    sizes = [random.randint(1_000_000, 1_050_000) for _ in range(workers * files_each)]
    files = [FileRange(number, b"", "", size) for number, size in enumerate(sizes)]
    splits = sizing.first_splits(files, workers, writes_tables=True)
    assert [len(split.ranges) for split in splits] == [files_each] * workers


def test_the_chunks_of_a_file_share_one_row_group(sim: Simulation, tmp_path: Path) -> None:
    table = pa.table({"id": range(200_000)})
    pq.write_table(table, tmp_path / "in.parquet")
    sim.serve(Plain, name="tables", allow_files=[tmp_path])
    source, sink = Files(tmp_path / "in.parquet", chunk=50_000), Files(tmp_path / "out/{id}.parquet")
    sim.client().run("job", source, "tables.same", into=sink, direct=True)
    [file] = (tmp_path / "out").glob("*.parquet")
    assert pq.read_metadata(file).num_row_groups == 1
    assert pq.read_table(file) == table


def test_progress_counts_rows_and_the_ledger_chunks(
    sim: Simulation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr(sizing, "RUN_S", 2.5)
    sim.serve(Plain, name="tables", allow_files=[tmp_path], service_s=1)
    with caplog.at_level(logging.INFO, job.log.name):
        assert run(sim, tmp_path, "same").ledger.sent == 10
    counts = [int(record.getMessage().split()[0]) for record in caplog.records if record.name == job.log.name]
    assert counts and all(count % 10 == 0 for count in counts) and max(counts) > 50


def test_a_chunk_that_crashes_workers_is_given_up_alone(sim: Simulation, tmp_path: Path) -> None:
    def restart() -> None:
        if not (host := sim.instance("tables[0]").host) or not host.alive:
            sim.restart("tables[0]")
        sim.at(sim.now + 2, restart)

    sim.serve(Plain, name="tables", allow_files=[tmp_path])
    sim.at(2, restart)
    [failure] = run(sim, tmp_path, "crash").failures()
    assert (failure.id, type(failure.error)) == ("in.parquet:51-60", DeadLettered)
    assert pa.ipc.open_stream(failure.payload).read_all()["id"].to_pylist() == list(range(50, 60))
    assert read_output(tmp_path / "out")["id"].to_pylist() == [*range(50), *range(60, 100)]
