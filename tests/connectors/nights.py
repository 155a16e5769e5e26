"""Runs file jobs into one folder in the simulator, and predicts what each run may do to that folder.

`Nights.run` compares the folder with the prediction after every change to a file, so a crash at any step would leave a
state that has been checked. It uses only PALM's public API, apart from the simulator's reports of side effects.
"""

from __future__ import annotations

import json
import logging
import posixpath
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from palm import Client, ConnectorError, Files, JobChanged, Table
from palm.errors import BadRequest, ClientKilled, UnreadableRecord
from palm.sim.user_code.effects import Effect, Kill
from palm.testing import Simulation
from tests.connectors.night_folders import Key, Lake, encode_orders
from tests.connectors.night_servers import FAILS, FILTERED, MISFIT, Order, Shop, sale_of
from tests.support.rare_states import reach

RESTART_AFTER_S = 1
SPLIT_ENDS_WITHIN_S = 12
"""The workers of a direct job finish their splits even if its client has stopped."""


class Crash(NamedTuple):
    """Kills the client or a worker at its `count`th step. Each side effect has two steps: before and after it.

    `verb` selects the effects that count, by their first word. "publish" and "delete" are changes to visible files.
    """

    victim: str
    verb: str
    count: int


@dataclass
class Upload:
    """An input file. `edition` changes whenever the file is written."""

    orders: list[Order]
    size: int
    edition: int
    is_readable: bool = True


@dataclass(eq=False)
class Job:
    """A named job, and what the model knows about it.

    Attributes:
        writer: The text in its results. Unlike the name, it is never used again.
        glob: Follows `folder` in its path, and matches every file in it.
        continues: The job whose files it takes over at its first start.
        is_continued: Whether another job has taken over its files.
        known: Each file that it or those jobs have read, as it was when the job last saw it.
        changes: How often the size of each of those files has changed.
        due: The orders that the run in progress must end.
        results: Its rows, including those of the run in progress.
        published: The rows of each file that it has ever shown.
        earlier_paths: The files that have been visible ever since it first started.
        complete_runs: Its results at the end of each run that has ended all its messages, even if it then crashed.
    """

    name: str
    writer: str
    folder: str
    incremental: bool
    replace: bool
    direct: bool
    has_table: bool = False
    glob: str = ""
    continues: Job | None = None
    is_continued: bool = False
    is_fixed: bool = False
    is_finished: bool = False
    has_finished_once: bool = False
    known: dict[str, Upload] = field(default_factory=dict)
    changes: Counter[str] = field(default_factory=Counter)
    due: list[Order] = field(default_factory=list)
    failed: list[Order] = field(default_factory=list)
    delivered: int = 0
    results: Counter[Key] = field(default_factory=Counter)
    published: dict[str, Counter[Key]] = field(default_factory=dict)
    earlier_paths: set[str] | None = None
    hidden_paths: set[str] = field(default_factory=set)
    complete_runs: list[Counter[Key]] = field(default_factory=list)

    @property
    def earlier_jobs(self) -> list[Job]:
        return [*self.continues.earlier_jobs, self.continues] if self.continues else []

    @property
    def published_rows(self) -> Counter[Key]:
        return sum(self.published.values(), Counter())


class Nights:
    """A simulated cluster, the folders of its jobs, and the model of both."""

    def __init__(self, sim: Simulation, function: str, suffix: str, partition_by: Sequence[str], row_s: float) -> None:
        self.sim, self.function = sim, function
        self.lake = Lake(sim.folder / "lake", suffix, partition_by)
        self.uploads: dict[str, Upload] = {}
        self.foreign_paths: set[str] = set()
        self.kills = 0
        self._steps = 0
        """The number of steps that have counted towards the next crash."""
        self._partitions: dict[Key, tuple[Any, ...]] = {}
        self._jobs: list[Job] = []
        self._editions = count()
        self._crashes: list[Crash] = []
        self._has_deleted = False
        self._violation: AssertionError | None = None
        sim.serve(Shop, name="shop", instances=2, service_s=row_s, allow_files=[sim.folder])
        self.client = sim.client()

    # -- what users do ------------------------------------------------------------------------------------------------

    def upload(self, name: str, orders: list[Order], *, is_cut: bool = False) -> Path:
        """Write an input file. A Parquet file that is cut off cannot be read."""
        path = self.sim.folder / name
        content = encode_orders(orders, path.suffix)
        if is_cut:
            content = content[:-9]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        self.uploads[name] = Upload(orders, len(content), next(self._editions), not is_cut)
        return path

    def remove(self, name: str) -> None:
        (self.sim.folder / name).unlink()
        del self.uploads[name]

    def add_foreign_file(self, original: str, name: str) -> None:
        """Copy an output file to a name in its folder that PALM would not have chosen."""
        path = posixpath.join(posixpath.dirname(original), name)
        (self.lake.root / path).parent.mkdir(exist_ok=True)
        (self.lake.root / path).write_bytes((self.lake.root / original).read_bytes())
        self.foreign_paths.add(path)

    def new_job(self, name: str, folder: str, **options: Any) -> Job:
        self._jobs.append(Job(name, f"job{len(self._jobs)}", folder, **options))
        return self._jobs[-1]

    def retry(self, job: Job, *, is_fixed: bool) -> None:
        assert job.is_finished
        self.client.named_jobs.retry(job.name)
        job.due, job.failed, job.is_fixed = job.due + job.failed, [], is_fixed

    def arguments(self, job: Job) -> dict[str, Any]:
        """Return the arguments of `client.run`."""
        pattern, partition_by = f"{self.lake.root}/{{id}}{self.lake.suffix}", self.lake.partition_by or None
        return {
            "name": job.name,
            "source": Files(
                self.sim.folder / job.folder / job.glob,
                incremental=job.incremental,
                continues=job.continues and job.continues.name,
            ),
            "route": f"shop.{self.function}",
            "into": [Files(pattern, replace=job.replace, partition_by=partition_by)]
            + [Table(job.writer)] * job.has_table,
            "headers": {"writer": job.writer} | ({"fixed": ""} if job.is_fixed else {}),
            "direct": job.direct,
            "max_failures": None,
        }

    def run(self, job: Job, crashes: Sequence[Crash] = (), *, restarts: bool = True) -> None:
        """Run a job until it finishes or an input stops it. Without `restarts`, a crash of the client stops it too."""
        before = self.lake.files()
        is_new = job.earlier_paths is None
        is_undisturbed = not crashes and (is_new or job.is_finished)
        if is_new:
            job.earlier_paths = set(before)
        if is_new and job.continues:
            job.known, job.continues.is_continued = dict(job.continues.known), True
        for other in self._jobs:
            other.earlier_paths = other.earlier_paths and other.earlier_paths & before.keys()
        touched = self._read_input(job)
        self.predict_results(job)
        with self._watching(job, before, crashes), _log_records() as records:
            job.is_finished = self._run_to_end(job, restarts)
        after = self._check_step(job, before)
        self._check_rows(after)
        if not job.is_finished:
            reach("a job is left stopped")
            return
        job.has_finished_once = True
        self._check_finished(job, before, after)
        self._check_journal(job)
        if is_undisturbed:
            self._check_log(job, records, before, after, touched, is_new=is_new)

    def check_refused(self, job: Job, reason: str) -> None:
        """A job that is refused changes neither the folder nor the journal."""
        before = self.lake.paths(), [(info.name, info.source) for info in self.client.named_jobs.list()]
        with pytest.raises(BadRequest, match=reason):
            self.client.run(**self.arguments(job))
        assert before == (self.lake.paths(), [(info.name, info.source) for info in self.client.named_jobs.list()])

    def _run_to_end(self, job: Job, restarts: bool) -> bool:
        is_blocked, is_outdated = self._is_blocked(job), self._is_outdated(job)
        while True:
            try:
                # The simulator's own `run` would hide the crash.
                Client.run(self.client, **self.arguments(job))
            except ClientKilled:
                self._check_stopped(job)
                if restarts:
                    continue
                return False
            except JobChanged:
                if not is_outdated:
                    raise
                is_outdated = False
                reach("a finished job has other input")
            except ConnectorError as error:
                if not is_blocked:
                    raise
                assert "cannot be read" in str(error)
                self._check_stopped(job)
                reach("a file that cannot be read stops a job")
                return False
            assert not is_blocked, "a job has finished without a file that it cannot read"
            assert not is_outdated, "a row is missing, and the finished job does not say so"
            job.complete_runs.append(job.results.copy())
            return True

    # -- the prediction -----------------------------------------------------------------------------------------------

    def _files_of(self, job: Job) -> dict[str, Upload]:
        """Return the files that a run of the job looks at."""
        if job.is_continued or job.has_finished_once and not job.incremental:
            return {}
        return {name: upload for name, upload in self.uploads.items() if name.startswith(f"{job.folder}/")}

    def _is_outdated(self, job: Job) -> bool:
        sizes = {name: upload.size for name, upload in self.uploads.items() if name.startswith(f"{job.folder}/")}
        is_unchanged = sizes.items() <= {name: upload.size for name, upload in job.known.items()}.items()
        return job.has_finished_once and not job.incremental and not is_unchanged

    def _is_blocked(self, job: Job) -> bool:
        return any(not upload.is_readable for upload in self._files_of(job).values())

    def _read_input(self, job: Job) -> list[str]:
        """Add the orders of new files to those that are due. Returns the files that were rewritten at the same size."""
        touched = []
        for name, upload in self._files_of(job).items():
            if not upload.is_readable:
                continue
            known = job.known.get(name)
            if known is None:
                job.due += upload.orders
                if job.has_finished_once and name < max(job.known):
                    reach("a new file sorts before one that was read")
            elif known.size != upload.size:
                job.changes[name] += 1
                reach("a file has changed its size since it was read")
            elif known.edition != upload.edition:
                touched.append(name)
            job.known[name] = upload
        return touched

    def predict_results(self, job: Job) -> None:
        partition_by = self.lake.partition_by
        for order in job.due:
            if order.fate == FAILS and not job.is_fixed or order.fate == MISFIT and "name" in partition_by:
                job.failed.append(order)
                continue
            job.delivered += 1
            if order.fate != FILTERED:
                key, sale = Key(job.writer, order.id), sale_of(self.function, order, job.writer)
                job.results[key] += 1
                self._partitions[key] = tuple(sale[column] for column in partition_by)
        job.due = []

    def _replaced_paths(self, job: Job, files: dict[str, Counter[Key]]) -> set[str]:
        """Return the files that must be gone once the job has finished. It may delete no other."""
        has_failures = job.failed or job.changes
        if not job.replace or has_failures and not job.results:  # a file with only a header is an empty result
            return set()
        paths = (files.keys() & job.earlier_paths) - self.foreign_paths
        if not self.lake.partition_by:
            return paths
        written = {self._partitions[key] for key in job.results}
        return {path for path in paths if self._partitions_in(files[path]) & written}

    def _partitions_in(self, rows: Counter[Key]) -> set[tuple[Any, ...]]:
        return {self._partitions[key] for key in rows}

    # -- the checks ---------------------------------------------------------------------------------------------------

    def _check_step(self, job: Job, before: dict[str, Counter[Key]]) -> dict[str, Counter[Key]]:
        """Check what holds at every moment of a run, and return the visible files."""
        files = self.lake.files()
        added, deleted = files.keys() - before.keys(), before.keys() - files.keys()
        assert all(files[path] == before[path] for path in files.keys() - added), "a file's rows have changed"
        self._has_deleted = bool(deleted)
        # A file that another job has deleted may come back under the same name.
        # Limit in docs/file-jobs.md: "If a nightly run has crashed, complete it before you correct a day, because it
        # would write its last rows again on top of the correction."
        job.published |= {path: files[path] for path in added}
        assert job.published_rows <= job.results, "a row is repeated or invented"
        assert deleted <= self._replaced_paths(job, before), "a file was deleted wrongly"
        for path in deleted:
            assert self._has_successor(job, before[path]), "a file was deleted before all new ones were visible"
        hidden = self.lake.hidden_paths()
        for other in self._jobs:
            assert other is job or other.hidden_paths <= hidden, "a hidden file of another job was deleted"
        job.hidden_paths = hidden.difference(*(other.hidden_paths for other in self._jobs if other is not job))
        return files

    def _has_successor(self, job: Job, old_rows: Counter[Key]) -> bool:
        """Whether the job shows all results of a run that replaces these rows."""
        shown = [results for results in (*job.complete_runs, job.results) if results <= job.published_rows]
        if not self.lake.partition_by:
            return bool(shown)
        return any(self._partitions_in(old_rows) <= self._partitions_in(results) for results in shown)

    def _check_stopped(self, job: Job) -> None:
        """A job that replaces shows nothing of a run until every message of that run has ended."""
        ledgers = [info.ledger for info in self.client.named_jobs.list() if info.name == job.name]
        ended = sum(ledger.delivered + ledger.failed for ledger in ledgers)
        if ledgers and ended >= job.delivered + len(job.failed) and not self._is_blocked(job):
            job.complete_runs.append(job.results.copy())
        if job.replace:
            shown = job.published_rows
            assert shown <= (job.complete_runs or [Counter()])[-1], "a job that is stopped shows new files"
            assert job.complete_runs or not self._has_deleted, "a job that is stopped has deleted files"

    def _check_rows(self, files: dict[str, Counter[Key]]) -> None:
        """DuckDB must find the rows of the visible files and no others, each in its partition."""
        keys = sum((rows for path, rows in files.items() if path.endswith(self.lake.suffix)), Counter())
        found, expected = self.lake.query(), Counter((*key, *self._partitions[key]) for key in keys.elements())
        assert found == expected, f"DuckDB reads {found - expected}, and misses {expected - found}"
        assert {path.name for path in self.sim.folder.iterdir()} <= {"lake", *(job.folder for job in self._jobs), "in"}

    def _check_finished(self, job: Job, before: dict[str, Counter[Key]], after: dict[str, Counter[Key]]) -> None:
        replaced = self._replaced_paths(job, before)
        assert job.published_rows == job.results, "a row is missing"
        assert not replaced & after.keys(), "a file of an earlier job is left"
        assert not job.hidden_paths, "temporary files are left"
        if not job.replace:
            return
        kept = before.keys() - replaced - job.published.keys()
        written = self._partitions_in(job.results)
        states = {
            "a job replaces files": replaced,
            "a job with failed rows replaces files": replaced and job.failed,
            "a job that has filtered out every row empties the folder": replaced and not job.results,
            "a job whose every row has failed keeps the old files": kept and job.failed and not job.delivered,
            "a job that has read nothing keeps the old files": kept and not job.failed and not job.delivered,
            "a foreign file stays": replaced and kept & self.foreign_paths,
            "another partition stays": replaced and (kept & job.earlier_paths) - self.foreign_paths,
            "a job adds rows beside those of a later job": after.keys() - before.keys()
            and any(
                self._partitions_in(before[path]) & written for path in kept - job.earlier_paths - self.foreign_paths
            ),
        }
        for state, is_reached in states.items():
            if is_reached:
                reach(state)

    def _check_journal(self, job: Job) -> None:
        info, failed_ids, changed = self.client.named_jobs.info(job.name), [], Counter()
        for failure in self.client.named_jobs.failures(job.name):
            if isinstance(failure.error, UnreadableRecord):
                assert "replace=True" in str(failure.error)
                changed.update(name for name in job.known if name.removeprefix(f"{job.folder}/") in str(failure.error))
            else:
                failed_ids.append(json.loads(failure.payload)["id"])
        assert sorted(failed_ids) == sorted(order.id for order in job.failed), f"the failed rows are {failed_ids}"
        assert changed == job.changes, f"the changes {job.changes} are reported as {changed}"
        failures = len(job.failed) + job.changes.total()
        assert (info.state, tuple(info.ledger)) == (
            "finished",
            (job.delivered + failures, job.delivered, failures, 0, 0, 0),
        ), info
        if job.has_table and job.results:
            with self.sim.journal.transaction(read_only=True) as tx:
                assert Counter(tx.execute(f"SELECT writer, id FROM {job.writer}")) == job.results, "the table is wrong"

    def _check_log(
        self,
        job: Job,
        records: list[logging.LogRecord],
        before: dict[str, Counter[Key]],
        after: dict[str, Counter[Key]],
        touched: list[str],
        *,
        is_new: bool,
    ) -> None:
        """Check the warnings of a run that no fault has disturbed."""
        warnings = [record.getMessage() for record in records if record.levelno >= logging.WARNING]
        about_lake = [text for text in warnings if str(self.lake.root) in text]
        if not job.replace:
            tokens = [info.token for info in self.client.named_jobs.list()]
            unknown = [path for path in before.keys() - self.foreign_paths if not any(map(path.count, tokens))]
            if self.lake.partition_by:
                written = self._partitions_in(job.results)
                unknown = [path for path in unknown if self._partitions_in(before[path]) & written]
            finds_other_jobs = is_new and not job.continues and bool(unknown)
            assert sum("has files of another job" in text for text in about_lake) == finds_other_jobs, warnings
            assert sum("replace=True" in text for text in about_lake) == (finds_other_jobs and not job.incremental)
        elif before and not after:
            assert about_lake, "a job has emptied the folder without a warning"
        elif is_new and any(self._is_beside_new_file(path, job) for path in self.foreign_paths):
            assert about_lake, "a job has left another data file without a warning"
        if is_new and job.continues:
            has_failures = bool(job.continues.failed or job.continues.changes)
            assert sum("deleting that job" in text for text in warnings) == has_failures, warnings
        if job.incremental:
            for name in job.known:
                assert not any(posixpath.basename(name) in text for text in warnings), (name, warnings)
            if touched:
                reach("a file was rewritten at the same size")

    def _is_beside_new_file(self, path: str, job: Job) -> bool:
        folders = set(map(posixpath.dirname, job.published))
        return path.endswith(self.lake.suffix) and posixpath.dirname(path) in folders

    # -- steps and crashes --------------------------------------------------------------------------------------------

    @contextmanager
    def _watching(self, job: Job, before: dict[str, Counter[Key]], crashes: Sequence[Crash]) -> Iterator[None]:
        """Check the folder after each step of the block, and inject the crashes one after another."""

        def on_effect(effect: Effect, phase: str) -> Kill | None:
            try:
                if effect.kind == "file" and phase == "after":
                    self._check_step(job, before)
            except AssertionError as error:  # raised in the test, because the job would catch it here
                self._violation = self._violation or error
            return self._crash_if_due(effect)

        self._crashes, self._steps, self._has_deleted = list(crashes), 0, False
        observers = self.sim.cluster.world.observers
        observers.append(on_effect)
        try:
            yield
        finally:
            observers.remove(on_effect)
            if self._violation:
                raise self._violation
        if crashes or not job.is_finished:
            self.sim.run(SPLIT_ENDS_WITHIN_S if job.direct else RESTART_AFTER_S)

    def _crash_if_due(self, effect: Effect) -> Kill | None:
        label, verb = effect.process.label.partition("#")[0], _verb_of(effect)
        victim = "worker" if label.startswith("shop") else "client"
        if not self._crashes or self._crashes[0][:2] not in ((victim, verb), (victim, "any")):
            return None
        self._steps += 1
        if self._steps < self._crashes[0].count:
            return None
        self._crashes.pop(0)
        self.kills += 1
        self._steps = 0
        reach(f"the {victim} is killed")
        if verb in ("publish", "delete"):
            reach(f"a kill at a step to {verb} a file")
        if victim == "worker":
            self.sim.at(self.sim.now + RESTART_AFTER_S, lambda: self.sim.restart(label))
        return Kill()


def _verb_of(effect: Effect) -> str:
    verb, _, rest = effect.description.partition(" ")
    is_visible = "/." not in rest.rpartition(" to ")[2]
    if is_visible and verb in ("replace", "rename"):
        return "publish"
    if is_visible and verb in ("remove", "unlink"):
        return "delete"
    return verb


@contextmanager
def _log_records() -> Iterator[list[logging.LogRecord]]:
    records: list[logging.LogRecord] = []
    handler, logger = logging.Handler(), logging.getLogger("palm.client")
    handler.emit, level = records.append, logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        yield records
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
