"""File jobs that run night after night leave each row in their folder once, and delete only what they replace.

An `Operator` generates the nights: files arrive, grow and vanish, jobs crash, fail, start over and correct each other.
`nights.py` predicts and checks each run. `test_replacing.py` has the rules for the schemas of partitions.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from random import Random
from typing import NamedTuple

import pyarrow.parquet
import pytest

from palm import AsyncClient, Client, ConnectorError, Files, JobChanged, JobTakenOver, JournalError, Kafka
from palm.errors import BadRequest
from palm.lab.mutation import mutant, prepend, replace_result
from palm.sim.user_code.effects import Effect, Pause
from palm.testing import Simulation
from tests.connectors.night_servers import COLUMNS, FAILS, FILTERED, MISFIT, NAMES, SOLD, Order
from tests.connectors.nights import Crash, Job, Nights
from tests.connectors.topics import Topics
from tests.support.cluster import Cluster
from tests.support.examples import ALL, sampled, thinned
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

NIGHTS = 5
FROZEN_S = 20
FOREIGN_NAMES = [
    "20261230-001{suffix}",
    "0b1c2d3e-4f50-4a6b-8c7d-123456789012{suffix}",
    "0b1c2d3e4f504a6b8c7d123456789012{suffix}",
    "part-00000-0b1c2d3e-c000{suffix}",
    "deadbeef-notes{suffix}",
    "{stem} (copy){suffix}",
    "old-{stem}{suffix}",
    "{stem}-1{suffix}",
    "{stem}{suffix}.bak",
    "archive/{stem}{suffix}",
]
"""Names for a user's copy of the output file `{stem}{suffix}`."""


class Options(NamedTuple):
    incremental: bool
    replace: bool
    is_partitioned: bool
    direct: bool | str

    def __str__(self) -> str:
        return "-".join(name if value is True else value for name, value in self._asdict().items() if value) or "plain"


ALL_OPTIONS = [Options(*flags) for flags in product([True, False], repeat=4) if not all(flags[:2])]
SHIPPED_OPTIONS = [options._replace(direct="shipped") for options in ALL_OPTIONS if options.direct]


@contextmanager
def simulation(seed: int) -> Iterator[Simulation]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda descriptor: None)
        with Simulation(seed=seed) as sim:
            yield sim


class Operator:
    """Plays the people and programs around one nightly job."""

    def __init__(self, sim: Simulation, rng: Random, options: Options) -> None:
        function = rng.choice(list(COLUMNS))
        partition_by = rng.sample(COLUMNS[function], rng.choice([1, 1, 2])) if options.is_partitioned else []
        suffix = rng.choice([".parquet", ".parquet", ".jsonl", ".csv"])
        # Slow rows give a run several splits and several batches of results.
        self.nights = Nights(sim, function, suffix, partition_by, row_s=rng.choice([0.001, 0.001, 0.9]))
        self.rng, self.options = rng, options
        self.places = rng.sample(range(len(NAMES)), 4)
        self.fates = [*[SOLD] * 8, *rng.sample([FAILS, FAILS, FILTERED, MISFIT], 2)]
        self.ids, self.numbers = count(1), count(100)
        self.corrections: list[Job] = []
        self.job = self.new_nightly_job("nightly")

    def new_nightly_job(self, name: str) -> Job:
        incremental, replace, _, direct = self.options
        has_table = not direct and MISFIT not in self.fates
        return self.nights.new_job(
            name, "in", incremental=incremental, replace=replace, direct=direct, has_table=has_table
        )

    def play(self) -> None:
        self.upload()
        self.run(self.job)
        for _ in range(NIGHTS - 1):
            self.play_day()
            self.play_night()
        for job in (*self.corrections, self.job):
            self.repair_uploads()
            self.nights.run(job)

    def play_day(self) -> None:
        rng, job = self.rng, self.job
        for action in rng.sample([self.correct, self.correct, self.rerun_correction, self.add_foreign_file], 2):
            action()
        self.repair_uploads()
        if not job.is_finished and not job.incremental:
            # Such a job cannot tell new files from changed ones: see "Files that change" in sources-and-sinks.md.
            self.run(job, may_stop=False) if rng.random() < 0.7 else self.start_over()
        if self.job.is_finished:
            for action in rng.sample([self.grow, self.grow, self.touch, self.touch, self.remove, self.rename], 2):
                if self.inputs():
                    action(rng.choice(self.inputs()))
        for _ in range(rng.choice([0, 1, 1, 2]) or not self.inputs()):
            self.upload()

    def play_night(self) -> None:
        rng = self.rng
        if rng.random() < (0.2 if self.job.incremental else 0.7):
            self.start_over()
        elif self.job.is_finished and self.job.failed and rng.random() < 0.6:
            self.nights.retry(self.job, is_fixed=rng.random() < 0.7)
            reach("failed rows are retried")
        self.run(self.job)

    def run(self, job: Job, *, may_stop: bool = True) -> None:
        rng = self.rng
        if may_stop and rng.random() < 0.2:
            # The job must have begun, or it would be open which files existed at its first start.
            steps = [("COMMIT", rng.randint(7, 16)), ("publish", rng.randint(1, 4)), ("delete", rng.randint(1, 3))]
            self.nights.run(job, [Crash("client", *rng.choice(steps))], restarts=False)
        else:
            # A third crash of a worker would make a dead letter of a harmless row.
            self.nights.run(job, [self.generate_crash() for _ in range(rng.choice([0, 0, 1, 2]))])

    def generate_crash(self) -> Crash:
        steps = [("client", "any", 60), ("client", "COMMIT", 20), ("client", "publish", 4), ("client", "delete", 3)]
        victim, verb, most = self.rng.choice([*steps, ("worker", "any", 30)])
        return Crash(victim, verb, self.rng.randint(1, most))

    def start_over(self) -> None:
        if self.job.earlier_paths is None:
            return
        name = f"nightly-{next(self.numbers)}"
        if self.rng.random() < 0.5 or not self.job.replace:  # otherwise the same files would be refused or skipped
            self.nights.client.named_jobs.delete(name := self.job.name)
        self.job = self.new_nightly_job(name)
        reach("a fresh start")

    def correct(self) -> None:
        """Load one place again in a job of its own. Its file may be useless."""
        rng, name = self.rng, f"fix-{next(self.numbers)}"
        fates = rng.choice([*[[SOLD, SOLD]] * 3, [SOLD, FAILS], [FAILS, FAILS], [FILTERED], []])
        place = rng.choice(self.places)
        self.nights.upload(f"{name}/day.csv", [Order(next(self.ids), place, fate) for fate in fates])
        direct = self.options.direct and rng.random() < 0.7
        self.corrections.append(self.nights.new_job(name, name, incremental=False, replace=True, direct=direct))
        self.run(self.corrections[-1])

    def rerun_correction(self) -> None:
        if jobs := [job for job in self.corrections if job.failed or not job.is_finished]:
            job = self.rng.choice(jobs)
            if job.is_finished:
                self.nights.retry(job, is_fixed=True)
            self.run(job)

    def add_foreign_file(self) -> None:
        if originals := sorted(self.nights.lake.files().keys() - self.nights.foreign_paths):
            original = self.rng.choice(originals)
            stem, suffix = posixpath.splitext(posixpath.basename(original))
            self.nights.add_foreign_file(original, self.rng.choice(FOREIGN_NAMES).format(stem=stem, suffix=suffix))

    # -- the input ----------------------------------------------------------------------------------------------------

    def inputs(self) -> list[str]:
        return [name for name in self.nights.uploads if name.startswith("in/")]

    def new_name(self, suffix: str) -> str:
        return f"in/{self.rng.choice(['0', 'a', 'Z', 'm/', 'z', 'é '])}{next(self.numbers)}{suffix}"

    def new_orders(self) -> list[Order]:
        rng = self.rng
        return [
            Order(next(self.ids), rng.choice(self.places), rng.choice(self.fates)) for _ in range(rng.randint(1, 7))
        ]

    def upload(self) -> None:
        rng, suffix = self.rng, self.rng.choice([".csv", ".csv", ".jsonl", ".parquet"])
        path = self.nights.upload(
            self.new_name(suffix), self.new_orders(), is_cut=suffix == ".parquet" and rng.random() < 0.4
        )
        if rng.random() < 0.4:  # a copy keeps its old time
            os.utime(path, (1_000_000, 1_000_000))
        if rng.random() < 0.2:  # an upload under a hidden name, which never ends
            path.with_name(f".{path.name}").write_bytes(path.read_bytes()[:-3])

    def repair_uploads(self) -> None:
        for name, upload in list(self.nights.uploads.items()):
            if not upload.is_readable:
                self.nights.upload(name, upload.orders)

    def grow(self, name: str) -> None:
        """Finish an upload of which a job may have read the first half."""
        self.nights.upload(name, self.nights.uploads[name].orders + self.new_orders())

    def touch(self, name: str) -> None:
        self.nights.sim.run(1)
        self.nights.upload(name, self.nights.uploads[name].orders)
        if self.job.incremental and self.rng.random() < 0.7:  # only a run without crashes has predictable warnings
            self.nights.run(self.job)

    def remove(self, name: str) -> None:
        self.nights.remove(name)
        reach("a file vanishes")

    def rename(self, name: str) -> None:
        self.nights.upload(self.new_name(posixpath.splitext(name)[1]), self.nights.uploads[name].orders)
        self.nights.remove(name)


def play(options: Options, seed: int) -> None:
    with simulation(seed) as sim:
        Operator(sim, Random(seed), options).play()


@pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])
@pytest.mark.reaches(
    "the client is killed",
    "the worker is killed",
    "a kill at a step to publish a file",
    "a kill at a step to delete a file",
    "a job is left stopped",
    "a file that cannot be read stops a job",
    "a new file sorts before one that was read",
    "a file has changed its size since it was read",
    "a file was rewritten at the same size",
    "a file vanishes",
    "a finished job has other input",
    "failed rows are retried",
    "a fresh start",
    "a job with failed rows replaces files",
    "a job that has filtered out every row empties the folder",
    "a job whose every row has failed keeps the old files",
    "a job that has read nothing keeps the old files",
    "a foreign file stays",
    "another partition stays",
    "a job adds rows beside those of a later job",
)
def test_any_nights_with_each_combination_of_the_options(direct: bool) -> None:
    @random_examples(2)
    def check(seed: int) -> None:
        for index, options in enumerate(thinned([options for options in ALL_OPTIONS if options.direct == direct])):
            play(options, seed + index)

    check()


@pytest.mark.sample(str(SHIPPED_OPTIONS[0]))
@pytest.mark.parametrize("options", SHIPPED_OPTIONS, ids=str)
@random_examples(2)
def test_any_nights_of_a_shipped_job(options: Options, seed: int) -> None:
    play(options, seed)


# -- jobs that continue each other ------------------------------------------------------------------------------------


class ChangingOperator(Operator):
    """Also changes the nightly job's root, glob and `direct`, and keeps running and deleting the jobs before it."""

    def __init__(self, sim: Simulation, rng: Random, options: Options) -> None:
        super().__init__(sim, rng, options)
        self.deleted: list[Job] = []
        self.nights.upload("in/m/first.csv", self.new_orders())

    def play_night(self) -> None:
        if not self.job.is_finished:
            self.nights.check_refused(self.successor_of(self.job), "has not finished")
            reach("an unfinished job is refused")
        elif self.rng.random() < 0.7:
            self.job = self.successor_of(self.job)
        self.run(self.job)
        folders = [job.folder for job in (*self.job.earlier_jobs, self.job)]
        if folders[-3:] == ["in", "in/m", "in"]:
            reach("a chain of three narrows its root and widens it again")
        if self.job.continues:
            self.use_earlier_job(self.rng.choice(self.job.earlier_jobs))

    def successor_of(self, job: Job) -> Job:
        rng = self.rng
        return self.nights.new_job(
            f"nightly-{next(self.numbers)}",
            rng.choice(["in", "in/m"]),
            glob=rng.choice(["", "**/*.*"]),
            incremental=True,
            replace=False,
            direct=rng.random() < 0.5,
            continues=job,
        )

    def use_earlier_job(self, job: Job) -> None:
        if job in self.deleted:
            self.nights.check_refused(self.successor_of(job), "no job of that name")
            return
        self.nights.check_refused(self.successor_of(job), f"pass continues='{self.job.name}'")
        self.upload()
        if job.failed:
            self.nights.retry(job, is_fixed=True)
            reach("a continued job retries its rows")
        self.run(job, may_stop=False)
        if self.rng.random() < 0.5:
            self.nights.client.named_jobs.delete(job.name)
            self.deleted.append(job)
            reach("a continued job is deleted")

    def correct(self) -> None:
        if self.rng.random() < 0.2:
            super().correct()


def play_with_changes(seed: int) -> None:
    rng = Random(seed)
    options = Options(incremental=True, replace=False, is_partitioned=rng.random() < 0.5, direct=rng.random() < 0.5)
    with simulation(seed) as sim:
        ChangingOperator(sim, rng, options).play()


@pytest.mark.reaches(
    "the client is killed",
    "a file has changed its size since it was read",
    "an unfinished job is refused",
    "a chain of three narrows its root and widens it again",
    "a continued job retries its rows",
    "a continued job is deleted",
)
def test_any_nights_of_jobs_that_continue_each_other() -> None:
    random_examples(10)(play_with_changes)()


@pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])
def test_handover_is_whole_whichever_step_is_killed(direct: bool) -> None:
    """The earlier job's timer fires once more after the crash, so exactly one of the jobs must read the new file."""
    writers = set()
    for step in range(1, 40 if ALL else 5):
        with simulation(step) as sim:
            nights = Nights(sim, "flat", ".jsonl", [], row_s=0.001)
            nights.upload("in/m/a.csv", sold(range(2), [0]))
            nights.run(first := nights.new_job("first", "in/m", incremental=True, replace=False, direct=not direct))
            nights.upload("in/m/b.csv", sold(range(2, 4), [0]))
            second = nights.new_job("second", "in", incremental=True, replace=False, direct=direct, continues=first)
            nights.run(second, [Crash("client", "any", step)], restarts=False)
            for job in first, second:
                nights.client.run(**nights.arguments(job))
            assert ids_in(nights) == list(range(4))
            writers |= {writer for writer, id in nights.lake.query() if id == 3}
    assert len(writers) == 2, "the kills must come both before and after the handover"


@pytest.mark.reaches("already continues it", "has not finished")
def test_two_successors_and_the_earlier_job_that_start_at_once_read_each_file_once() -> None:
    async def run_after(nights: Nights, client: AsyncClient, job: Job, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await client.run(**nights.arguments(job))

    async def run_all(runs: list) -> list[BaseException | None]:
        return await asyncio.gather(*runs, return_exceptions=True)

    @random_examples(10)
    def check(seed: int) -> None:
        rng = Random(seed)
        with simulation(seed) as sim:
            nights = Nights(sim, "flat", ".jsonl", [], row_s=0.001)
            new_job = partial(nights.new_job, folder="in", incremental=True, replace=False)
            nights.upload("in/a.csv", sold(range(2), [0]))
            nights.run(first := new_job("first", direct=rng.random() < 0.5))
            nights.upload("in/b.csv", sold(range(2, 4), [0]))
            sim.journal.round_trip_ns = rng.choice([0, 2, 20]) * 1_000_000
            jobs = [first, *(new_job(name, direct=rng.random() < 0.5, continues=first) for name in "ab")]
            runs = [run_after(nights, sim.async_client(name=job.name), job, rng.uniform(0, 0.03)) for job in jobs]
            first_error, *errors = sim.complete(run_all(runs))
            assert ids_in(nights) == list(range(4))
        assert first_error is None and any(errors)
        for error in filter(None, errors):
            [reason] = [words for words in ("already continues it", "has not finished") if words in str(error)]
            reach(reason)

    check()


# -- the usual nights, with a kill at each step -----------------------------------------------------------------------


def sold(ids: range, places: list[int]) -> list[Order]:
    return [Order(id, places[id % len(places)], SOLD) for id in ids]


def ids_in(nights: Nights) -> list[int]:
    return sorted(id for _, id, *_ in nights.lake.query().elements())


def play_usual_nights(sim: Simulation, options: Options, crashes: list[Crash]) -> int:
    """Load two nights as the guide advises for these options, and correct a place. Returns the number of kills."""
    nights = Nights(sim, "flat", ".parquet", ["name"] * options.is_partitioned, row_s=0.001)
    settings = {"incremental": options.incremental, "replace": options.replace, "direct": options.direct}
    nights.upload("in/m.csv", sold(range(4), [0, 2]))
    if options.replace:
        nights.run(nights.new_job("old", "in", incremental=False, replace=False, direct=options.direct))
    nights.run(job := nights.new_job("first", "in", **settings), crashes)
    assert ids_in(nights) == list(range(4))

    nights.upload("in/a.csv", sold(range(4, 8), [2, 3]))
    if not options.incremental:
        job = nights.new_job("second", "in", **settings)
    if not options.incremental and not options.replace:
        nights.remove("in/m.csv")
    nights.run(job, crashes)
    assert ids_in(nights) == list(range(8))

    if options.is_partitioned and options.incremental:
        nights.upload("fix/2.csv", sold(range(8, 9), [2]))
        nights.run(nights.new_job("fix", "fix", incremental=False, replace=True, direct=options.direct), crashes)
        nights.upload("in/late.csv", sold(range(9, 10), [2]))
        nights.run(job, crashes)
        assert ids_in(nights) == [0, 2, 5, 7, 8, 9]
    return nights.kills


_KILLS = [(options, victim) for options in ALL_OPTIONS for victim in ["client", *["worker"] * options.direct]]
_KILLS += [(options, "client") for options in SHIPPED_OPTIONS]
_KILLS_IN_CI = [(Options(True, False, True, direct), "client") for direct in (False, True)]


@pytest.mark.parametrize(("options", "victim"), sampled(_KILLS, _KILLS_IN_CI), ids=str)
def test_duckdb_reads_each_row_once_whichever_step_is_killed(options: Options, victim: str) -> None:
    """CI kills at every eleventh step, and `nox -s whole` at each one."""
    for step in count(1, 1 if ALL else 11):
        with simulation(step) as sim:
            if not play_usual_nights(sim, options, [Crash(victim, "any", step)]):
                break
    assert step > 12


def play_with_frozen_client(sim: Simulation, direct: bool, step: int) -> bool:
    """Returns whether the first night had so many steps."""
    nights = Nights(sim, "flat", ".parquet", ["name"], row_s=0.001)
    nights.upload("in/m.csv", sold(range(4), [0, 2]))
    nightly = nights.new_job("nightly", "in", incremental=True, replace=False, direct=direct)
    frozen_client, steps = sim.async_client(name="frozen"), []

    def freeze(effect: Effect, phase: str) -> Pause | None:
        if effect.process.label.startswith("client"):
            steps.append(effect)
        return Pause(FROZEN_S * 10**9) if len(steps) == step and steps[-1] is effect else None

    async def start() -> asyncio.Task:
        return asyncio.create_task(frozen_client.run(**nights.arguments(nightly)))

    sim.cluster.world.observers.append(freeze)
    task = sim.complete(start())
    sim.run(1)
    sim.cluster.world.observers.remove(freeze)
    nights.client.run(**nights.arguments(nightly))
    nights.upload("in/a.csv", sold(range(4, 8), [2, 3]))
    nights.client.run(**nights.arguments(nightly))
    sim.run(FROZEN_S + 10)
    with suppress(JobTakenOver, ConnectorError, JournalError):
        task.result()
    nights.client.run(**nights.arguments(nightly))  # the frozen client may have claimed the job only when it woke up
    assert sorted(row[:2] for row in nights.lake.query().elements()) == [(nightly.writer, id) for id in range(8)]
    return len(steps) >= step


@pytest.mark.long
@pytest.mark.parametrize("direct", [False, True, "shipped"], ids=["ordinary", "direct", "shipped"])
def test_client_that_wakes_up_a_night_later_changes_no_row(direct: bool) -> None:
    for step in count(1, 1 if ALL else 5):
        with simulation(step) as sim:
            if not play_with_frozen_client(sim, direct, step):
                break
    assert step > 12


# -- the rules that need other jobs than the operator's ---------------------------------------------------------------


@pytest.mark.reaches("both outputs stay", "one output stays")
def test_two_jobs_that_replace_a_folder_at_once_leave_at_least_one_whole_output() -> None:
    async def run_after(nights: Nights, client: AsyncClient, job: Job, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await client.run(**nights.arguments(job))

    async def run_both(nights: Nights, clients: list[AsyncClient], jobs: list[Job], delay_s: float) -> None:
        await asyncio.gather(run_after(nights, clients[0], jobs[0], 0), run_after(nights, clients[1], jobs[1], delay_s))

    @random_examples(10)
    def check(seed: int) -> None:
        rng = Random(seed)
        with simulation(seed) as sim:
            nights = Nights(sim, "flat", ".parquet", rng.choice([[], ["name"]]), row_s=0.001)
            nights.upload("in/a.csv", sold(range(6), [0, 2, 3]))
            nights.run(nights.new_job("old", "in", incremental=False, replace=False, direct=False))
            jobs = [
                nights.new_job(name, "in", incremental=False, replace=True, direct=rng.random() < 0.5) for name in "ab"
            ]
            clients = [sim.async_client(name=job.name) for job in jobs]
            for _ in range(rng.randrange(3)):
                sim.at(sim.now + rng.uniform(0, 0.08), partial(sim.crash, rng.choice(clients)))
            sim.complete(run_both(nights, clients, jobs, rng.uniform(0, 0.1)))
            rows = Counter((writer, id) for writer, id, *_ in nights.lake.query().elements())
        outputs = [Counter((job.writer, id) for id in range(6)) for job in jobs]
        # Limit in docs/file-jobs.md: "Two jobs that replace a folder at once may leave both outputs."
        assert rows <= outputs[0] + outputs[1] and any(output <= rows for output in outputs)
        reach("both outputs stay" if rows.total() == 12 else "one output stays")

    check()


@pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])
@pytest.mark.parametrize("source", ["lake", "lake/**/*.parquet", "link", "links"])
@pytest.mark.parametrize("partition_by", [[], ["name"]], ids=["flat", "partitioned"])
def test_job_that_reads_the_folder_that_it_replaces_deletes_no_input(
    sim: Simulation, direct: bool, source: str, partition_by: list[str]
) -> None:
    """It may be refused. `link` points to the folder, and `links` has a link to each file."""
    nights = Nights(sim, "flat", ".parquet", partition_by, row_s=0.001)
    nights.upload("in/a.csv", sold(range(4), [0]))
    nights.run(nights.new_job("old", "in", incremental=False, replace=False, direct=False))
    inputs = nights.lake.files()
    (sim.folder / "link").symlink_to(nights.lake.root)
    for path in inputs:
        (sim.folder / "links" / path).parent.mkdir(parents=True, exist_ok=True)
        (sim.folder / "links" / path).symlink_to(nights.lake.root / path)
    into = Files(nights.lake.root / "{id}.parquet", replace=True, partition_by=partition_by or None)
    with suppress(BadRequest):
        nights.client.run("again", Files(sim.folder / source), "shop.copy", into=into, direct=direct)
    assert inputs.items() <= nights.lake.files().items()


@pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])
def test_new_files_need_not_have_the_schema_of_those_that_they_replace(sim: Simulation, direct: bool) -> None:
    nights = Nights(sim, "flat", ".parquet", [], row_s=0.001)
    nights.upload("in/a.csv", sold(range(4), [0]))
    for function in "typed", "flat":
        nights.function = function
        nights.run(nights.new_job(function, "in", incremental=False, replace=True, direct=direct))
    assert pyarrow.parquet.read_table(nights.lake.root).column_names == ["id", "writer", "name", "is_open"]


def test_replacing_is_refused_for_a_file_for_each_result(sim: Simulation) -> None:
    nights = Nights(sim, "flat", ".parquet", [], row_s=0.001)
    nights.upload("in/a.csv", sold(range(4), [0]))
    with pytest.raises(BadRequest, match="replace"):
        into = Files(nights.lake.root / "{id}.bin", replace=True)
        nights.client.run("job", Files(sim.folder / "in"), "shop.flat", into=into)
    assert sim.count("handling") == 0


def test_replacing_is_refused_for_a_source_that_never_ends(letters: Cluster, tmp_path: Path) -> None:
    topics, into = Topics(), Files(tmp_path / "lake/{id}.jsonl", replace=True)
    topics.sink("orders")  # creates the topic
    with (
        Client(letters.endpoint, journal=f"{tmp_path}/jobs.db") as client,
        pytest.raises(BadRequest, match="never ends"),
    ):
        client.run("job", Kafka(topics.address, "orders"), "letters.echo", into=into)


# -- planted bugs -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["incremental", "replace"])
def test_model_fails_if_an_option_is_ignored(option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Then a finished job refuses the new files, or a new job the old ones."""
    monkeypatch.setattr("tests.connectors.nights.Files", lambda path, **given: Files(path, **given | {option: False}))
    options = Options(option == "incremental", option == "replace", is_partitioned=False, direct=False)
    with pytest.raises((JobChanged, BadRequest), match="is new|has already written"), simulation(1) as sim:
        play_usual_nights(sim, options, [])


@pytest.mark.long
@pytest.mark.parametrize(
    ("path", "mutation"),
    [
        ("connectors.files.source.full_paths:infer_root", replace_result("'/'")),
        (
            "connectors.files.source.finished_files:FinishedFiles.with_full_paths",
            prepend("self._stored = {key: value for key, value in self._stored.items() if _is_name(key)}"),
        ),
        ("named_jobs.continuation:is_continued", replace_result("False")),
    ],
    ids=["ignores the root", "forgets the first of three jobs", "lets the earlier job read"],
)
def test_model_finds_a_planted_bug_in_continuing(path: str, mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    function, code = mutant(f"palm.{path}", mutation)
    monkeypatch.setattr(function, "__code__", code)
    with pytest.raises((AssertionError, pytest.fail.Exception), match="a row is repeated|DID NOT RAISE"):
        for seed in range(20):
            play_with_changes(seed)


_CURRENT_FILES = "filter(self._layout.is_job_file, self._layout.list_data_files())"
PLANTED_BUGS = {
    "deletes the files of later jobs": (
        "sink.replacement:Replacement.old_files",
        replace_result(f"[name for name in {_CURRENT_FILES} if self._job.token not in name]"),
        "deleted wrongly",
    ),
    "deletes foreign files": ("sink.folder_layout:FolderLayout.is_job_file", replace_result("True"), "deleted wrongly"),
    "deletes other partitions": (
        "sink.folder_layout:FolderLayout.partition_of",
        replace_result("''"),
        "deleted wrongly",
    ),
    "replaces without a result": (
        "sink.replacement:_reason_to_keep",
        replace_result("''"),
        "deleted wrongly",
    ),
    "deletes before it publishes": (
        "sink.replacement:Replacement._run_plan",
        prepend("remove_all(self._location, replaced)"),
        "deleted before",
    ),
    "forgets to delete after a crash": (
        "sink.replacement:Replacement._resume_plan",
        prepend("if self._state.load_plan(): self._state.save_plan([])"),
        "is left",
    ),
    "escapes nothing": ("sink.partitioning:escape", replace_result("text"), "DuckDB reads|a row is missing"),
    "uses a cursor of names": (
        "source.finished_files:FinishedFiles.compare",
        prepend("listing = [file for file in listing if _key_of(file.name) >= max(self._stored, default=b'')]"),
        "a row is missing",
    ),
}
"""Each bug's function in `palm.connectors.files`, its mutation, and the words of the check that must find it."""


@pytest.mark.parametrize("bug", sampled(PLANTED_BUGS, ["deletes before it publishes"]))
def test_model_finds_a_planted_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path, mutation, symptom = PLANTED_BUGS[bug]
    function, code = mutant(f"palm.connectors.files.{path}", mutation)
    monkeypatch.setattr(function, "__code__", code)
    with pytest.raises(AssertionError, match=symptom):
        for seed in range(40):
            play(Options(seed % 4 < 2, seed % 4 >= 2, is_partitioned=seed % 2 == 0, direct=False), seed)
