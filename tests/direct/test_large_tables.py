"""A table that stays in a direct job's worker may be larger than a message."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pyarrow as pa
import pyarrow.parquet as pq
from hypothesis import given, settings
from hypothesis import strategies as st

import palm
from palm.testing import Simulation
from tests.connectors.table_servers import read_output
from tests.support.examples import scaled

LIMIT_BYTES = 20_000


def grown(table: pa.Table) -> pa.Table:
    return pa.table({"id": table["id"], "text": ["x" * LIMIT_BYTES] * len(table)})


class Growing(palm.RegisteredServer):
    max_payload_bytes = LIMIT_BYTES
    is_broken = False

    def plain(self, table: pa.Table) -> pa.Table:
        assert not self.is_broken
        return grown(table)

    async def awaited(self, table: pa.Table) -> pa.Table:
        return grown(table)

    def yielded(self, table: pa.Table) -> Iterator[pa.Table]:
        yield grown(table[:1])
        yield grown(table[1:])

    @palm.function(process=True)
    def in_child(self, table: pa.Table) -> pa.Table:
        return grown(table)

    @palm.function(batch=2, retries=1)
    def batched(self, tables: list[pa.Table]) -> list[pa.Table]:
        return list(map(grown, tables))

    def text(self, table: pa.Table) -> str:
        return "x" * 2 * LIMIT_BYTES


def source_in(folder: Path, rows: int) -> palm.Files:
    pq.write_table(pa.table({"id": range(rows)}), folder / "in.parquet")
    return palm.Files(folder / "in.parquet", chunk=2)


@settings(max_examples=scaled(20))
@given(
    st.lists(st.sampled_from(["plain", "awaited", "yielded", "in_child", "batched"]), min_size=1, max_size=3),
    st.sampled_from(["out/all.parquet", "out/{id}.parquet"]),
    st.integers(1, 5),
)
def test_large_tables_pass_any_route_to_the_sink(functions: list[str], sink: str, rows: int) -> None:
    with TemporaryDirectory() as name, Simulation(seed=1) as sim:
        folder = Path(name)
        sim.serve(Growing, name="growing", allow_files=[folder])
        route = [f"growing.{function}" for function in functions]
        run = sim.client().run(
            "job", source_in(folder, rows), route, into=palm.Files(folder / sink), direct=True, max_failures=None
        )
        assert list(run.failures()) == []
        assert read_output(folder / "out") == grown(pa.table({"id": range(rows)}))


def test_other_results_keep_the_limit(sim: Simulation, tmp_path: Path) -> None:
    sim.serve(Growing, name="growing", allow_files=[tmp_path])
    [failure] = (
        sim.client().run("job", source_in(tmp_path, 1), "growing.text", direct=True, max_failures=None).failures()
    )
    assert f"over the limit of {LIMIT_BYTES}" in str(failure.error)


def test_a_retry_says_that_the_limit_applies(sim: Simulation, tmp_path: Path, monkeypatch) -> None:
    sim.serve(Growing, name="growing", allow_files=[tmp_path])
    client, source = sim.client(), source_in(tmp_path, 1)
    monkeypatch.setattr(Growing, "is_broken", True)
    client.run("job", source, "growing.plain", direct=True, max_failures=None)
    monkeypatch.setattr(Growing, "is_broken", False)
    client.named_jobs.retry("job")
    [failure] = client.run("job", source, "growing.plain", direct=True, max_failures=None).failures()
    assert "a retry is an ordinary message" in str(failure.error)
