"""A replacement deletes only the files that it may, and loses no row, at whichever step its process is killed.

The tests play the jobs: they call the sink as a job does, and repeat the call in progress after a crash. Each file
has one row with a unique number, so the model is a set of numbers.
"""

from __future__ import annotations

import json
import os
import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from palm import Client, ConnectorError, Files, JobTakenOver
from palm.connectors.files.connector import FilesInternals
from palm.connectors.files.sink.record_folder import Attempt
from palm.journal.urls import open_journal
from palm.named_jobs.connector import JobContext, Output
from tests.connectors.test_failing_requests import client, running_store, s3  # noqa: F401  # fixtures
from tests.connectors.test_model_of_sinks import Killed, Process
from tests.direct.buckets import ROOT, object_store
from tests.support.examples import ALL
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

Rows = dict[int, int]
"""The day of each row, by its number."""


class Folder:
    def __init__(self, url: str, *, is_partitioned: bool) -> None:
        self.url, self.is_partitioned = url, is_partitioned
        self.fs, self.root = fsspec.url_to_fs(url)
        self.numbers = count()

    def names(self) -> list[str]:
        return [path.removeprefix(f"{self.root}/") for path in self.fs.find(self.root)]

    def rows(self) -> set[int]:
        """Return what a reader gets whose glob also matches in hidden directories, as DuckDB's does."""
        names = [name for name in self.names() if name.endswith(".jsonl")]
        found = [json.loads(self.fs.cat_file(f"{self.root}/{name}"))["n"] for name in names]
        assert len(found) == len(set(found)), "a row is repeated"
        return set(found)

    def hidden_rows(self) -> set[int]:
        names = [name for name in self.names() if name.endswith((".staged", ".attempt"))]
        return {json.loads(self.fs.cat_file(f"{self.root}/{name}"))["n"] for name in names}


class Job:
    def __init__(self, process: Process, folder: Folder, *, is_direct: bool = False) -> None:
        self.process, self.folder, self.is_direct = process, folder, is_direct
        self.is_owner, self.token = True, f"a{uuid.uuid4().hex[:7]}"
        self.rows: Rows = {}
        with process.journal.transaction() as tx:
            [(id,)] = tx.execute(
                "INSERT INTO palm_jobs (name, token, namespace, source, route, sinks, owner, state, created_at, "
                "updated_at, sent, delivered) VALUES (?, ?, '', '', '', '', '', '', 0, 0, 1, 1) RETURNING id",
                [self.token] * 2,
            )
        self.context = JobContext(self.token, self.token, process, is_sink=True, id=id, check_owner=self.check_owner)

    def check_owner(self, tx: Any) -> None:
        if not self.is_owner:
            raise JobTakenOver("taken over")

    def open(self) -> None:
        partition_by = "day" if self.folder.is_partitioned else None
        self.sink = Files(f"{self.folder.url}/{{id}}.jsonl", replace=True, partition_by=partition_by)
        self.sink.open(self.context)

    def finish(self) -> None:
        self.sink.finish()

    def new_write(self, days: list[int]) -> Callable[[], None]:
        """Return the step that writes a row for each day. Without partitions, every row has the day 0."""
        rows = {next(self.folder.numbers): day for day in (days if self.folder.is_partitioned else [0])}
        self.rows |= rows
        payloads = {number: b'{"n":%d,"day":%d}' % (number, day) for number, day in rows.items()}
        output = Output(f"{360 * 10**9 + min(rows)}", list(map(str, rows)), list(payloads.values()))
        if not self.is_direct:
            return lambda: self.sink.write(output)
        attempts, scratch = [], FilesInternals(self.sink).file_sink.scratch
        for number, day in rows.items():
            self.folder.fs.pipe_file(f"{self.folder.root}/{scratch}/{number}.attempt", payloads[number])
            partition = f"day={day}/" if self.folder.is_partitioned else ""
            attempts.append(Attempt(f"{number}.attempt", f"0000000-{number:011}-0000-0a1b2c3d", partition))
        return lambda: FilesInternals(self.sink).file_sink.publish(attempts)

    def run(self, days: list[int]) -> Job:
        self.open()
        self.new_write(days)()
        self.finish()
        return self

    def is_killed_in(self, action: Callable[[], None], steps: int | None) -> bool:
        self.process.steps_left = steps
        try:
            action()
            return False
        except Killed:
            return True
        finally:
            self.process.steps_left = None


@pytest.fixture
def process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Process]:
    with closing(open_journal(f"{tmp_path}/journal.db")) as journal:
        process = Process(journal, monkeypatch)
        for name in "cp_file", "rm_file":  # as on an object store, a rename is a copy and a deletion
            monkeypatch.setattr(MemoryFileSystem, name, process._as_step(getattr(MemoryFileSystem, name)))
        monkeypatch.setattr(MemoryFileSystem, "mv", fsspec.AbstractFileSystem.mv)
        yield process


def new_folder(root: object, *, is_partitioned: bool = True) -> Folder:
    return Folder(f"{root}/{uuid.uuid4().hex}", is_partitioned=is_partitioned)


@pytest.mark.parametrize(
    ("is_local", "is_partitioned", "is_direct"), [(True, True, False), (False, True, True), (False, False, False)]
)
def test_a_crash_at_any_step_is_repaired_by_the_next_run(
    process, tmp_path, is_local, is_partitioned, is_direct
) -> None:
    crash_at_each_step(process, tmp_path if is_local else "memory://replaced", is_partitioned, is_direct)


@pytest.mark.parametrize(
    ("is_s3", "missing_error", "is_direct"),
    [(True, FileNotFoundError, False), (True, PermissionError, True), (False, PermissionError, False)],
)
def test_a_crash_at_any_request_to_a_bucket_is_repaired(process, is_s3, missing_error, is_direct) -> None:
    with object_store() as store:
        store.is_s3, store.missing_error = is_s3, missing_error
        process.connect(store, Random(is_direct))
        crash_at_each_step(process, ROOT, True, is_direct)


def crash_at_each_step(process: Process, root: object, is_partitioned: bool, is_direct: bool) -> None:
    for steps in count():
        folder = new_folder(root, is_partitioned=is_partitioned)
        old = Job(process, folder).run([0, 1, 2]).rows
        job = Job(process, folder, is_direct=is_direct)
        job.open()
        write = job.new_write([0, 1])
        kept = {number for number, day in old.items() if day == 2}
        was_killed = False
        for action in write, job.finish:
            if job.is_killed_in(action, steps):
                was_killed = True
                # Limit in docs/file-jobs.md: "Readers can see both versions in between, and after a crash
                # until the next run."
                assert folder.rows() >= old.keys() or folder.rows() >= kept | job.rows.keys()
                job.open()
                action()
            assert folder.rows() == (old.keys() if action is write else kept | job.rows.keys())
        assert not [name for name in folder.names() if name.startswith(".")]
        if not was_killed:
            break
    assert steps > 12


@pytest.mark.reaches("a crash", "a job is interrupted while another finishes", "a later run", "both outputs stay")
def test_jobs_that_overlap_delete_only_what_they_found_at_their_start(process: Process, tmp_path: Path) -> None:
    @random_examples(40)
    def check(seed: int) -> None:
        rng = Random(seed)
        folder = new_folder(rng.choice([tmp_path, "memory://replaced"]), is_partitioned=rng.random() < 0.7)
        overlap_jobs(process, folder, rng)

    check()


@pytest.mark.reaches("a crash", "a job is interrupted while another finishes")
def test_jobs_that_overlap_in_a_bucket_lose_no_row(process: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    # With real threads, a seed would not decide which files a crash leaves.
    monkeypatch.setattr("palm.connectors.files.storage.locations.MAX_REQUESTS", 1)

    @random_examples(20)
    def check(seed: int) -> None:
        rng = Random(seed)
        with object_store() as store:
            store.vary_server(rng)
            store.on_request = lambda request: process.take_step()
            overlap_jobs(process, new_folder(ROOT, is_partitioned=rng.random() < 0.7), rng)

    check()


def overlap_jobs(process: Process, folder: Folder, rng: Random) -> None:
    jobs = [Job(process, folder, is_direct=rng.random() < 0.5) for _ in range(3)]
    found: dict[Job, set[int]] = {}
    deletable: set[int] = set()
    interrupted: set[Job] = set()
    half_moved: set[int] = set()

    def run(job: Job) -> Iterator[None]:
        """Take one step of a job at a time, so that the other jobs can come between any two."""
        found[job] = folder.rows()
        for night in range(rng.randint(1, 2)):
            job.open()
            yield
            write = job.new_write(rng.sample(range(3), rng.randint(1, 2)))
            yield from survive(job, write)
            days = {number: day for other in jobs for number, day in other.rows.items()}
            deletable.update(number for number in found[job] if days[number] in job.rows.values())
            if interrupted:
                reach("a job is interrupted while another finishes")
            yield from survive(job, job.finish)
            if night:
                reach("a later run")

    def survive(job: Job, action: Callable[[], None]) -> Iterator[None]:
        while is_stopped_in(job, action):
            reach("a crash")
            interrupted.add(job)
            yield
            while is_stopped_in(job, job.open):
                yield
            interrupted.discard(job)
        yield

    def is_stopped_in(job: Job, action: Callable[[], None]) -> bool:
        try:
            return job.is_killed_in(action, rng.choice([None, rng.randrange(25)]))
        except ConnectorError:  # a job that has replaced this one's files has yet to delete the older ones
            assert interrupted - {job}
            return True

    runs, seen = list(map(run, jobs)), set[int]()
    while runs:
        index = rng.choice([0, 0, rng.randrange(len(runs))])
        try:
            next(runs[index])
        except StopIteration:
            del runs[index]
        seen |= (rows := folder.rows())
        assert seen - rows <= deletable
        if folder.url.startswith(ROOT):
            copied = rows & folder.hidden_rows()
            assert all(len(copied & job.rows.keys()) <= 1 for job in jobs), "more copies than requests at once"
            half_moved |= copied
    written = {number: day for job in jobs for number, day in job.rows.items()}
    # Limit in docs/file-jobs.md: "If a nightly run has crashed, complete it before you correct a day, because it
    # would write its last rows again on top of the correction."
    assert folder.rows() - (deletable & half_moved) == written.keys() - deletable
    assert {written[number] for number in folder.rows()} == set(written.values()), "a day has lost every output"
    if not folder.is_partitioned and sum(not folder.rows().isdisjoint(job.rows) for job in jobs) > 1:
        # Limit in docs/file-jobs.md: "Two jobs that replace a folder at once may leave both outputs."
        reach("both outputs stay")


def test_the_old_files_stay_if_the_hidden_directory_is_removed_at_any_step(process: Process, tmp_path: Path) -> None:
    outcomes = set()
    for steps in range(40):
        folder = new_folder(tmp_path)
        old = Job(process, folder).run([0, 1]).rows
        job = Job(process, folder)
        job.open()
        job.new_write([0, 1])()
        job.is_killed_in(job.finish, steps)
        for name in os.listdir(folder.root):
            if name.startswith("."):
                shutil.rmtree(f"{folder.root}/{name}")
        try:
            job.open()
            job.finish()
            assert folder.rows() == job.rows.keys()
            outcomes.add("replaced")
        except ConnectorError as error:
            assert "the old output stays" in str(error) and folder.rows() >= old.keys()
            outcomes.add("kept")
    assert outcomes == {"replaced", "kept"}


def test_a_process_that_has_lost_its_job_changes_nothing(process: Process, tmp_path: Path) -> None:
    folder = new_folder(tmp_path)
    Job(process, folder).run([0])
    job = Job(process, folder)
    job.open()
    job.new_write([0])()
    job.is_owner, names = False, folder.names()
    pytest.raises(JobTakenOver, job.finish)
    assert folder.names() == names


def test_each_request_of_a_replacement_on_s3_fails_in_turn(s3, client: Client) -> None:  # noqa: F811
    """CI fails every eleventh request, and `nox -s whole` each one."""

    def load(name: str, folder: str, rows: list[dict]) -> None:
        sink = s3.files(f"{folder}/{{id}}.jsonl", replace=True, partition_by="day")
        client.run(f"{folder}-{name}", rows, "letters.echo", into=sink, max_failures=None)

    def rows_in(folder: str) -> set[tuple[str, int]]:
        files = s3.contents(f"{folder}/day").items()
        return {(key.split("/")[1], json.loads(content)["n"]) for key, content in files}

    old = {("day=a%2Fb", 1), ("day=%5B2%5D", 2), ("day=3", 3)}
    new = {("day=a%2Fb", 4), ("day=%5B2%5D", 5), ("day=3", 3)}
    for number in count(0, 1 if ALL else 11):
        s3.refusal, folder = lambda request: None, f"lake{number}"
        load("old", folder, [{"day": "a/b", "n": 1}, {"day": "[2]", "n": 2}, {"day": "3", "n": 3}])
        failed = s3.fail_request(number, 403)
        rows = [{"day": "a/b", "n": 4}, {"day": "[2]", "n": 5}]
        with suppress(ConnectorError):
            load("new", folder, rows)
        # Limit in docs/file-jobs.md: "Readers can see both versions in between, and after a crash until the
        # next run."
        assert rows_in(folder) >= old or rows_in(folder) >= new
        s3.refusal = lambda request: None
        load("new", folder, rows)
        assert rows_in(folder) == new and len(s3.contents(f"{folder}/")) == 3
        if not failed:
            break
    assert number > 20
