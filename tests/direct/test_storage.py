"""Direct jobs download their input about once, survive a worker's storage errors, and work across users."""

from __future__ import annotations

import io
import json
import lzma
import os
import stat
import time
import tracemalloc
from dataclasses import dataclass
from random import Random
from zipfile import ZipFile

import pyarrow.parquet
import pytest

import palm
from palm import ConnectorError, Files
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.direct.client import sizing
from palm.direct.client.permissions import share_like_parent
from palm.testing import Simulation
from tests.direct.buckets import ROOT, object_store
from tests.direct.test_direct_jobs import rows_in
from tests.support.examples_from_seeds import random_examples

ROWS = 240
CLIENT = {"storage_options": {"key": "client"}}


@dataclass
class Reading:
    id: int
    note: str
    degrees: float


class Weather(palm.RegisteredServer):
    def number(self, reading: Reading) -> int:
        return reading.id

    def degrees(self, reading: Reading) -> float:
        return reading.degrees


@pytest.fixture
def store():
    with object_store() as opened:
        yield opened


def cut_small_files(patch):
    patch.setattr(sizing, "MIN_SPLIT_BYTES", 1024)


def readings(rng, note_bytes=50):
    return [{"id": id, "note": rng.randbytes(note_bytes).hex(), "degrees": "1.25"} for id in range(ROWS)]


def as_csv(rows):
    return "".join(f"{','.join(map(str, row))}\n" for row in [rows[0], *(row.values() for row in rows)]).encode()


def as_jsonl(rows):
    return "".join(f"{json.dumps(row | {'degrees': 1.25})}\n" for row in rows).encode()


def as_parquet(rows):
    table = pyarrow.Table.from_pylist([row | {"degrees": 1.25} for row in rows])
    pyarrow.parquet.write_table(table, file := io.BytesIO(), row_group_size=10, write_statistics=False)
    return file.getvalue()


def as_small_files(rows):
    return {f"{first:03}.csv": as_csv(rows[first : first + 8]) for first in range(0, ROWS, 8)}


INPUTS = {
    "JSON Lines": lambda rows: {"a.jsonl": as_jsonl(rows)},
    "Parquet": lambda rows: {"a.parquet": as_parquet(rows)},
    "small files": as_small_files,
    "CSV": lambda rows: {"a.csv": as_csv(rows)},
    "CSV with a survey": lambda rows: {"a.csv": as_csv([row | {"degrees": "1.250"} for row in rows])},
}


def run_job(sim, name="job"):
    source, sink = Files(f"{ROOT}/in/*", **CLIENT), Files(f"{ROOT}/{name}/{{id}}.jsonl", **CLIENT)
    return sim.client().run(name, source, "weather.number", into=sink, direct=True, max_failures=None)


@pytest.mark.parametrize("kind", INPUTS)
@random_examples(2)
def test_input_in_a_bucket_is_downloaded_about_once(kind, seed):
    rng = Random(seed)
    files = INPUTS[kind](readings(rng, note_bytes=20_000))  # about 10 MB
    with object_store() as store, Simulation(seed=seed) as sim:
        for name, content in files.items():
            store.put(f"in/{name}", content)
        service_s = rng.choice([0.001, 0.05, 0.3])
        sim.serve(Weather, name="weather", instances=rng.choice([2, 3, 4]), allow_files=[ROOT], service_s=service_s)
        sim.run(2)
        run_job(sim)
    assert sorted(map(int, store.lines_in("job"))) == list(range(ROWS))
    surveys = kind.endswith("survey")
    assert 1 <= store.served_bytes / sum(map(len, files.values())) < 1.5 + surveys


@pytest.mark.parametrize("late_row", [0, ROWS - 5])
def test_one_worker_surveys_a_file_for_all(sim, monkeypatch, late_row):
    """Only the last row shows that the dots of the others separate thousands."""
    cut_small_files(monkeypatch)
    rows = [row | {"degrees": "1.250" if row["id"] >= late_row else "7"} for row in readings(Random(1))]
    rows[-1]["degrees"] = '"0,5"'
    (sim.folder / "in.csv").write_bytes(as_csv(rows))
    passes, check = [], CsvRows._check_may_survey
    monkeypatch.setattr(CsvRows, "_check_may_survey", lambda *arguments: (check(*arguments), passes.append(1)))
    sim.serve(Weather, name="weather", instances=4, allow_files=[sim.folder], service_s=0.01)
    sim.run(2)

    sink = Files(sim.folder / "out/{id}.jsonl")
    sim.client().run("job", Files(sim.folder / "in.csv"), "weather.degrees", into=sink, direct=True, max_failures=None)

    assert sorted(rows_in(sim.folder / "out")) == [0.5] + [7] * late_row + [1250] * (ROWS - 1 - late_row)
    assert len(passes) == 1 and sim.count("handling") == ROWS


def test_survey_does_not_hold_a_huge_line_in_memory(sim, monkeypatch):
    for module in "line_formats", "text", "csv_rows":
        monkeypatch.setattr(f"palm.connectors.files.formats.{module}.MAX_PAYLOAD_BYTES", 100_000)
    (sim.folder / "in.csv").write_text(f"id,note,degrees\n1,a,1.250\n2,{'x' * 50_000_000},1\n3,c,2.5\n")
    sim.serve(Weather, name="weather", allow_files=[sim.folder])
    client = sim.client()
    tracemalloc.start()
    try:
        run = client.run("job", Files(sim.folder / "in.csv"), "weather.number", direct=True, max_failures=None)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (run.ledger.delivered, run.ledger.failed) == (2, 1)
    assert peak_bytes < 25_000_000


@random_examples(6)
def test_storage_error_of_one_worker_does_not_stop_the_job(seed):
    rng = Random(seed)
    operations, fails_at = rng.choice([{"read"}, {"write"}, {"list"}, {"read", "write", "list"}]), rng.uniform(2, 6)
    with pytest.MonkeyPatch.context() as patch, object_store() as store, Simulation(seed=seed) as sim:
        cut_small_files(patch)
        for name, content in INPUTS[rng.choice(["CSV", "small files"])](readings(rng)).items():
            store.put(f"in/{name}", content)
        store.fails = lambda process, operation: "[0]" in process and operation in operations and sim.now > fails_at
        sim.serve(Weather, name="weather", instances=2, allow_files=[ROOT], service_s=0.05)
        sim.run(2)
        run_job(sim)
    assert sorted(map(int, store.lines_in("job"))) == list(range(ROWS))


@pytest.mark.parametrize("takes_s", [0, 40])
def test_storage_error_of_all_workers_stops_the_job_with_its_cause(sim, store, takes_s):
    """The slow error outlasts the time for which a worker is avoided."""

    def fails(process, operation):
        if is_failing := process.startswith("weather") and operation == "read":
            time.sleep(takes_s)
        return is_failing

    store.put("in/a.csv", as_csv(readings(Random(1))[:3]))
    store.fails = fails
    sim.serve(Weather, name="weather", instances=2, allow_files=[ROOT])
    with pytest.raises(ConnectorError, match=r"a\.csv in .* cannot be read: ConnectionLost: no connection to read"):
        run_job(sim)


def test_storage_error_is_not_taken_for_a_damaged_zip_archive(sim, store):
    with ZipFile(file := io.BytesIO(), "w") as archive:
        archive.writestr("a.csv", as_csv(readings(Random(1))[:3]))
    store.put("in/a.zip", file.getvalue())
    failures = iter([True])
    store.fails = lambda process, operation: operation == "read" and next(failures, False)
    sim.serve(Weather, name="weather", allow_files=[ROOT])
    assert run_job(sim).ledger.delivered == 3


def test_function_gets_no_row_of_two_versions_of_an_object(sim, store):
    notes = []

    class Notes(palm.RegisteredServer):
        def number(self, row: dict) -> int:
            notes.append(row["note"])
            return row["id"]

    def upload(letter):
        store.put("in/a.jsonl", as_jsonl([{"id": id, "note": letter * 50_000} for id in range(8)]))

    upload("a")
    sim.serve(Notes, name="weather", allow_files=[ROOT], service_s=1)
    sim.at(2.5, lambda: upload("b"))
    assert run_job(sim).ledger.delivered == 8
    assert {"".join(set(note)) for note in notes} == {"a", "b"}


def test_worker_uses_rotated_credentials_in_the_same_job(sim, store):
    store.put("in/a.csv", as_csv(readings(Random(1))[:3]))
    sim.serve(Weather, name="weather", allow_files=[ROOT])
    run_job(sim, "monday")
    store.key = "second"
    assert run_job(sim, "tuesday").ledger.delivered == 3


def test_damaged_file_is_not_tried_on_every_worker(sim):
    (sim.folder / "in.csv.xz").write_bytes(lzma.compress(as_csv(readings(Random(1), note_bytes=2000)))[:-3000])
    sim.serve(Weather, name="weather", instances=3, allow_files=[sim.folder])
    with pytest.raises(ConnectorError, match="ends in the middle"):
        sim.client().run("job", Files(sim.folder / "in.csv.xz"), "weather.number", direct=True)
    assert 0 < sim.count("handling") < ROWS


@pytest.mark.parametrize(
    ("folder_mode", "expected"), [(0o777, 0o777), (0o1777, 0o1777), (0o2770, 0o2770), (0o755, 0o700), (0o700, 0o700)]
)
def test_hidden_directory_gets_the_rights_of_a_shared_folder(tmp_path, folder_mode, expected):
    (hidden := tmp_path / "out/.palm").mkdir(parents=True)
    hidden.chmod(0o700)
    hidden.parent.chmod(folder_mode)
    share_like_parent(str(hidden))
    assert stat.S_IMODE(hidden.stat().st_mode) == expected


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder to another user")
def test_hidden_directory_belongs_to_the_owner_of_its_folder(sim):
    (sim.folder / "out").mkdir(mode=0o750)
    os.chown(sim.folder / "out", 1234, 4321)
    (sim.folder / "in.csv").write_bytes(as_csv(readings(Random(1))[:3]))
    sim.serve(Weather, name="weather", allow_files=[sim.folder], service_s=1)
    seen = []
    sim.at(2, lambda: seen.extend(path.stat() for path in sim.folder.glob("out/.palm-*")))

    sink = Files(sim.folder / "out/{id}.jsonl")
    sim.client().run("job", Files(sim.folder / "in.csv"), "weather.number", into=sink, direct=True)

    assert [(found.st_uid, found.st_gid, found.st_mode & 0o022) for found in seen] == [(1234, 4321, 0)]


def test_link_in_place_of_the_hidden_directory_gains_no_rights(tmp_path):
    (tmp_path / "private").mkdir(mode=0o700)
    (tmp_path / "link").symlink_to(tmp_path / "private")
    tmp_path.chmod(0o777)
    share_like_parent(str(tmp_path / "link"))
    assert stat.S_IMODE((tmp_path / "private").stat().st_mode) == 0o700
