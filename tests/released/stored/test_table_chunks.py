"""Release 0.12.0 measured every row of a Parquet file. Chunks must still end at the same rows, or a job that it began
would lose or repeat some.
"""

from __future__ import annotations

import io
import runpy
from operator import length_hint
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import Client
from palm.connectors.files.formats.arrow_values import BatchSizes, checksum_of
from palm.connectors.files.formats.parquet_chunks import ParquetChunks
from palm.connectors.files.formats.parquet_file import ParquetFile
from palm.payloads.table_codec import encode_table
from tests.connectors.table_servers import every_type, read_output
from tests.released.stored import table_job
from tests.released.stored.shutdown import shut_down
from tests.released.trees import COMMITS, copy_for_release, released, releases_since, tree_of
from tests.support.cluster import Running, cluster, wait_until

__all__ = ["released"]  # a fixture

RELEASE = COMMITS["0.12.0"]
ROWS = 40
WAIT_S = 120


@pytest.fixture(scope="module")
def released_chunks(run_folder: Path) -> Any:
    """The release's class `ParquetChunks`, with its own way to measure rows."""
    formats = tree_of(RELEASE, run_folder) / "palm/connectors/files/formats"
    row_sizes = runpy.run_path(str(formats / "arrow_values.py"))["row_sizes"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("palm.connectors.files.formats.arrow_values.row_sizes", row_sizes)
        return runpy.run_path(str(formats / "parquet_chunks.py"))["ParquetChunks"]


def uneven_table() -> Any:
    """Return rows of very different sizes. Some columns take less memory than their values count for."""
    lengths = [300 if row % 17 == 16 else row % 5 for row in range(ROWS)]
    texts = ["x" * length for length in lengths]
    columns = {
        "uneven": pa.array(texts),
        "large": pa.array(texts, pa.large_binary()),
        "nested": pa.array([[{"a": text}] for text in texts], pa.large_list(pa.struct([("a", pa.string())]))),
        "flags": pa.array([{"a": [True] * length} for length in lengths]),
        "nulls": pa.array([[None] * length for length in lengths]),
        "repeated": pa.array(["x" * 100] * ROWS).dictionary_encode(),
        "large_dictionary": pa.array([f"{row:02000}" for row in range(ROWS)]).dictionary_encode(),
    }
    table = every_type(ROWS)
    for name, column in columns.items():
        table = table.append_column(name, column)
    return table


TABLE = uneven_table()


def test_rows_are_not_measured_far_below_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(BatchSizes, "row_sizes")
    table = TABLE.select(["id", "bool", "text", "list", "struct", "vector"])
    assert ParquetChunks(iter(table.to_batches(7)), as_json=False).take(ROWS, 10_000) == table


@pytest.mark.parametrize("name", TABLE.column_names)
@settings(max_examples=20)
@given(
    others=st.lists(st.sampled_from(TABLE.column_names), max_size=2),
    group_rows=st.integers(1, ROWS),
    batch_rows=st.integers(1, ROWS),
    chunk_rows=st.integers(1, ROWS),
    first_row=st.integers(0, ROWS // 2),
    max_bytes=st.integers(1, 400) | st.integers(1, 5000),
)
def test_chunks_have_the_bytes_of_the_release(
    released_chunks: Any,
    name: str,
    others: list[str],
    group_rows: int,
    batch_rows: int,
    chunk_rows: int,
    first_row: int,
    max_bytes: int,
) -> None:
    """No more batches are read for a chunk either, so memory and the errors of damaged files stay the same."""
    pq.write_table(TABLE.select(sorted({name, *others})), file := io.BytesIO(), row_group_size=group_rows)
    batches = list(ParquetFile(file, None, ()).batches(range(first_row, ROWS), batch_rows))

    def chunks_of(kind: Any, as_json: bool) -> list[tuple[Any, int]]:
        unread = iter(batches)
        reader = kind(unread, as_json=as_json)
        chunks = []
        while (table := reader.take(chunk_rows, max_bytes)) is not None:
            content: Any = encode_table(table)
            if "large_dictionary" in table.column_names and not as_json:  # the release lost the dictionary's order
                content = table.schema, table["large_dictionary"].to_pylist(), checksum_of(table, 0)
            chunks.append((content, length_hint(unread)))
        return chunks

    for as_json in (False, True):
        assert chunks_of(ParquetChunks, as_json) == chunks_of(released_chunks, as_json)


@pytest.mark.long
@pytest.mark.parametrize("release", releases_since("0.12.0"))
@pytest.mark.parametrize("kind", ["direct", "ordinary"])
def test_a_job_that_the_release_began_ends_as_its_own(
    released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The output names each row's chunk. Some chunks end by their size, one raises, and one has a wrong type."""
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    ids = range(60_000)
    texts = ["x" * (5000 if 2000 < id % 20_000 < 5000 else 5) for id in ids]
    table = pa.table({"id": ids, "text": texts, "tags": pa.array([[id] for id in ids], pa.list_(pa.int32()))})
    pq.write_table(table, tmp_path / "in.parquet", row_group_size=7000)
    old_client = copy_for_release(table_job.__file__, released, tmp_path / "old")

    with cluster() as deployment, Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        jobs = client.named_jobs

        def serve(script: str) -> Running:
            arguments = f"{table_job.__file__}:Tables", "--name", "tables", "--allow-files", str(tmp_path)
            worker = deployment.start("run", *arguments, script=script)
            worker.wait_for("serves at", within_s=WAIT_S)
            return worker

        def finish(name: str, script: str) -> tuple[Any, list[Any]]:
            process = deployment.start(name, kind, script=script, fresh=True)
            assert process.wait(WAIT_S) == 0, process.output
            failures = [(failure.id, type(failure.error), failure.payload) for failure in jobs.failures(name)]
            return read_output(tmp_path / name), sorted(failures)

        worker = serve(released)
        rows, failures = finish("whole", old_client)
        assert len(failures) == 2

        (tmp_path / "slow").touch()
        begun = deployment.start("continued", kind, script=old_client, fresh=True)
        wait_until((tmp_path / "reached").exists, WAIT_S, lambda: begun.output)
        worker.interrupt()
        assert worker.wait(WAIT_S) == 0
        wait_until(lambda: jobs.info("continued").ledger.delivered > 0, WAIT_S, lambda: begun.output)
        shut_down(deployment, begun)
        assert jobs.info("continued").ledger.delivered < jobs.info("whole").ledger.delivered

        (tmp_path / "slow").unlink()
        serve("")
        assert finish("continued", table_job.__file__) == (rows, failures)
