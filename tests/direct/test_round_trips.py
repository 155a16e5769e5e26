"""A direct job on a bucket overlaps the requests that do not depend on each other, and only those."""

from __future__ import annotations

from dataclasses import dataclass

import pyarrow.parquet
import pytest

import palm
from palm import ConnectorError, Files
from palm.direct.client import sizing
from tests.direct.buckets import ROOT, ConnectionLost, in_turn, object_store


@dataclass
class Row:
    id: int


class Rows(palm.RegisteredServer):
    def copy(self, row: Row) -> Row:
        return row


@pytest.fixture
def store():
    with object_store() as opened:
        opened.delay_s = lambda: 0.015
        opened.put("in/f00.jsonl", b'{"id":10}\n')
        yield opened


@pytest.fixture
def job(sim, store):
    sim.serve(Rows, name="rows", allow_files=[ROOT])
    sim.run(2)
    client = sim.client()

    def run(source=None, file="{id}.parquet", **options):
        sink = Files(f"{ROOT}/out/{file}", **options)
        return client.run(
            "job", source or Files(f"{ROOT}/in/*"), "rows.copy", into=sink, direct=True, max_failures=None
        )

    return run


@pytest.mark.parametrize("source", ["in/*.jsonl", "in"])
@pytest.mark.parametrize("file", ["{id}", "{id}.jsonl", "{id}.parquet"])
def test_job_of_one_split_takes_twelve_round_trips_besides_its_downloads(store, job, source, file):
    """The chain is in docs/internals/direct-jobs.md."""
    assert job(Files(f"{ROOT}/{source}"), file).ledger.delivered == 1
    others = [request for request in store.requests if not request.name.startswith("in/f")]
    assert in_turn(others) <= 12


def test_later_splits_download_all_their_files_while_the_sink_is_checked(store, job, monkeypatch):
    monkeypatch.setattr(sizing, "MIN_SPLIT_BYTES", 1)
    for number in range(40):
        store.put(f"in/f{number:02}.jsonl", b'{"id":10}\n')
    job()
    downloads = store.select("read", "in/f3")
    checks = [request for request in store.select("head") if request.name.endswith("/opened")]
    assert len(downloads) == 10
    assert in_turn([*downloads, checks[-2]]) == 1


def test_no_row_runs_on_a_worker_that_does_not_see_the_sink(sim, store, job):
    def hide_marker(request):
        if request.operation == "head" and request.name.endswith("/opened"):
            raise FileNotFoundError

    store.on_request = hide_marker
    with pytest.raises(ConnectorError, match="bucket that they share"):
        job()
    assert sim.count("handling") == 0


@pytest.mark.parametrize(("failing", "text"), [(("in/",), "cannot be read"), (("in/", "out/"), "cannot be written")])
def test_error_of_the_listing_is_raised_unless_a_sink_fails_too(store, job, failing, text):
    def fail(request):
        if request.operation in ("list", "delete") and request.name.startswith(failing):
            raise PermissionError("denied")

    store.on_request = fail
    with pytest.raises(ConnectorError, match=text):
        job()


def test_source_that_adds_files_when_it_is_opened_is_listed_afterwards(store, job):
    class Export(Files):
        def open(self, job):
            store.put("in/f01.jsonl", b'{"id":11}\n')
            super().open(job)

    assert job(Export(f"{ROOT}/in/*")).ledger.delivered == 2


@pytest.mark.parametrize("is_listing_lost", [False, True])
def test_first_schema_is_applied_to_a_file_that_the_journal_has_forgotten(store, job, is_listing_lost):
    pyarrow.parquet.write_table(pyarrow.table({"id": pyarrow.nulls(1)}), content := pyarrow.BufferOutputStream())
    names = []

    def add_file(request):
        is_own_listing = request.operation == "list" and request.name.endswith("-")
        if is_own_listing and not names:
            names.append(f"{request.name}0.parquet")
            store.put(names[0], content.getvalue().to_pybytes())
            if is_listing_lost:
                raise ConnectionLost

    store.on_request = add_file
    job()
    schema = pyarrow.parquet.read_schema(pyarrow.BufferReader(store.objects[f"shop/{names[0]}"]))
    assert schema.types == [pyarrow.int64()]
