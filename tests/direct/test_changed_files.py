"""How a direct job treats input files that change, with and without `incremental`."""

from __future__ import annotations

import os

import pytest

from palm import Files, JobChanged
from palm.direct.client import sizing
from palm.errors import ConnectorError, UnreadableRecord
from tests.connectors.direct_servers import Shop
from tests.direct.test_direct_jobs import rows_in


class Folder:
    """The files `in/*.csv`, and a job that takes a second for each row."""

    def __init__(self, sim, direct=True):
        self.direct = direct
        self.sim, self.client = sim, sim.client()
        (sim.folder / "in").mkdir()
        sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=1)

    def write(self, name, ids):
        rows = "".join(f"{id},ada,1,0.5,tea\n" for id in ids)
        (self.sim.folder / f"in/{name}.csv").write_text(f"id,customer,quantity,price,note\n{rows}")

    def path(self, name):
        return self.sim.folder / f"in/{name}.csv"

    def run(self, **options):
        source, sink = Files(self.sim.folder / "in/*.csv", **options), Files(self.sim.folder / "out/{id}.jsonl")
        return self.client.run("job", source, "shop.bill", into=sink, direct=self.direct, max_failures=None)

    @property
    def ids(self):
        return sorted(row["id"] for row in rows_in(self.sim.folder / "out"))


@pytest.fixture(params=[True, "shipped"])
def folder(sim, request):
    return Folder(sim, request.param)


@pytest.mark.parametrize("incremental", [False, True])
@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize("split_bytes", [1, 1 << 20])
def test_file_that_has_not_been_begun_may_change(sim, folder, monkeypatch, split_bytes, has_crashed, incremental):
    monkeypatch.setattr(sizing, "MIN_SPLIT_BYTES", split_bytes)
    folder.write("a", range(14))
    folder.write("b", [14])
    sim.at(12, lambda: folder.write("b", range(14, 17)))
    if has_crashed:
        sim.at(12.5, lambda: sim.crash("client"))
    folder.run(incremental=incremental)
    assert folder.ids == list(range(17))
    assert has_crashed or sim.count("handling") == 17


def test_finished_file_may_get_a_new_time_but_not_a_new_size(sim, folder):
    folder.write("a", range(3))
    folder.write("b", range(3, 40))
    sim.at(12, lambda: (os.utime(folder.path("a"), (1, 1)), sim.crash("client")))
    sim.at(26, lambda: (folder.write("a", range(4)), sim.crash("client")))
    with pytest.raises(JobChanged, match=r"a\.csv in .* has changed"):
        folder.run()
    assert sim.now > 26
    folder.write("a", range(3))
    folder.run()
    assert folder.ids == list(range(40))


def test_removed_file_stops_one_run_and_the_next_warns(sim, folder, caplog):
    folder.write("a", range(14))
    folder.write("b", [14])
    sim.at(12, folder.path("b").unlink)
    with pytest.raises(JobChanged, match=r"b\.csv in .* was removed .* run the job again"):
        folder.run()
    folder.run()
    assert folder.ids == list(range(14))
    assert "b.csv" in caplog.text


@pytest.mark.parametrize("incremental", [False, True])
def test_file_that_keeps_growing_is_left_to_the_next_run(sim, folder, incremental):
    folder.write("a", range(3))
    folder.write("b", [3, 4])
    for second in range(1, 40):
        sim.at(second, lambda second=second: os.utime(folder.path("b"), (second, second)))
    if incremental:
        folder.run(incremental=True)
    else:
        with pytest.raises(JobChanged, match=r"b\.csv in .* has kept changing"):
            folder.run()
    sim.run(40)
    folder.run(incremental=incremental)
    assert folder.ids == list(range(5))


def test_incremental_job_reads_each_new_file_once_and_reports_a_change_once(folder, caplog):
    caplog.set_level("INFO", "palm.client.progress")
    folder.write("m", range(3))
    folder.run(incremental=True)
    folder.write("a", range(3, 5))
    folder.write("m", range(4))
    for _ in range(2):
        run = folder.run(incremental=True)
        assert folder.ids == list(range(5))
        [failure] = run.failures()
        assert isinstance(failure.error, UnreadableRecord) and "replace=True" in str(failure.error)
    assert "added 1 file and 2 rows" in caplog.text and "added 0 files and 0 rows" in caplog.text
    folder.path("a").unlink()
    folder.path("m").unlink()
    assert folder.run(incremental=True).ledger.delivered == 5


def test_partly_read_file_that_changes_does_not_stop_an_incremental_job(sim, folder):
    folder.write("a", range(30))
    folder.write("b", [30])
    sim.at(15, lambda: folder.write("a", range(31)))
    for _ in range(2):
        [failure] = folder.run(incremental=True).failures()
        assert "after the job had read a part of it" in str(failure.error)
    *first_rows, last = folder.ids
    assert first_rows == list(range(len(first_rows))) and 0 < len(first_rows) < 15 and last == 30


def test_unreadable_file_stops_an_incremental_job_until_it_is_repaired(folder):
    folder.write("a", range(2))
    folder.run(incremental=True)
    folder.path("b").write_text("id,id\n1,2\n")
    with pytest.raises(ConnectorError, match=r"b\.csv"):
        folder.run(incremental=True)
    folder.write("b", [2])
    assert list(folder.run(incremental=True).failures()) == []
    assert folder.ids == [0, 1, 2]
