"""Without field types, the speed of a function decides which rows settle the schema of a Parquet folder."""

from dataclasses import dataclass
from datetime import datetime

import pyarrow.parquet
import pytest

import palm
from palm.direct.worker import outputs


class Halves(palm.RegisteredServer):
    def halve(self, row: dict) -> dict:
        return {"half": row["n"] / 2 if row["n"] % 2 else row["n"] // 2}


@pytest.mark.parametrize(("service_s", "rejected"), [(0.001, 0), (0.5, 1)])
def test_fraction_after_integers_is_rejected_only_if_it_comes_after_the_first_second(sim, service_s, rejected):
    sim.serve(Halves, name="halves", allow_files=[sim.folder], service_s=service_s)
    (sim.folder / "in.jsonl").write_text('{"n": 2}\n' * 20 + '{"n": 3}\n')
    source, into = palm.Files(sim.folder / "in.jsonl"), palm.Files(sim.folder / "out/{id}.parquet")

    run = sim.client().run("job", source, "halves.halve", into=into, direct=True, max_failures=None)

    assert run.ledger.failed == rejected


@dataclass
class Visit:
    n: int
    at: datetime | None


class Visits(palm.RegisteredServer):
    def copy(self, visit: Visit) -> Visit:
        return visit


@pytest.mark.parametrize(("at", "is_settled"), [('"2026-03-04T10:00:00Z"', True), ("null", False)])
def test_first_split_ends_early_once_every_column_has_its_type(sim, monkeypatch, at, is_settled):
    monkeypatch.setattr(outputs, "BATCH_ROWS", 1)
    sim.serve(Visits, name="visits", instances=2, allow_files=[sim.folder], service_s=0.01)
    (sim.folder / "in.jsonl").write_text("".join(f'{{"n": {n}, "at": {at}}}\n' for n in range(300)))
    source, into = palm.Files(sim.folder / "in.jsonl"), palm.Files(sim.folder / "out/{id}.parquet")

    sim.client().run("job", source, "visits.copy", into=into, direct=True)

    rows = [pyarrow.parquet.read_metadata(path).num_rows for path in sorted((sim.folder / "out").glob("*.parquet"))]
    assert sum(rows) == 300
    assert (rows[0] < 50) == is_settled
