"""A file job gives the same results, failures, ids, types and ledger in blocks as it does row by row."""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
from datetime import date
from decimal import Decimal
from itertools import count
from random import Random

import pyarrow.parquet
import pytest

from palm import Files
from palm.connectors.files.formats import raw_csv, raw_json_lines, raw_parquet
from palm.connectors.files.formats.csv_rows import CsvRows
from palm.connectors.files.sink.record_folder import RecordFolder
from palm.errors import ClientClosed
from palm.named_jobs.blocks import dispatcher, trials
from palm.named_jobs.interim_answers import InterimQueue
from palm.testing import Simulation
from tests.direct.fast_path import take_fast_path
from tests.direct.test_model_of_direct_jobs import read_folder, supervise
from tests.named_jobs import block_servers as servers
from tests.support.examples import sampled
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

FUNCTIONS = ["record", "plain", "arguments", "model", "generator", "untyped", "text", "retried", "coroutine", "batched"]
FUNCTIONS += ["retried_untyped", "decorated"]
SINKS = [*["{id}.parquet"] * 4, "{id}.jsonl", "{id}.csv", "all.parquet", "all.csv"]
GUESTS = ["ann", "bo b", "", "zoë", "a,b", 'say "hi"', "'=1", "1.250", "two\nlines", "id"]
UNREADABLE_PIECE = "x\n" * 150
DAMAGE = [
    "\n",
    ",,,,\n",
    UNREADABLE_PIECE,
    '1,"open,2\n',
    "1,a,many,2,2026-01-01\n",
    "\ufeff",
    '1,5" disk,1,2,2026-01-01\n',
    "\r",
]


def shrink_limits(patch):
    """Let a few hundred rows take all the paths of a large job."""
    for module in ("text", "line_formats"):
        patch.setattr(f"palm.connectors.files.formats.{module}.SAMPLE_BYTES", 1024)
    patch.setattr("palm.connectors.files.source.file_source.SAMPLE_RECORDS", 8)
    patch.setattr("palm.named_jobs.commit.CHUNK_MESSAGES", 64)
    patch.setattr("palm.direct.worker.blocks.calls.PORTION_ROWS", 16)
    patch.setattr("palm.direct.worker.blocks.rows.PIECE_ROWS", 12)
    patch.setattr(raw_csv, "MAX_ROWS", 40)
    patch.setattr(raw_json_lines, "MAX_ROWS", 40)
    patch.setattr(raw_parquet, "MIN_GROUP_ROWS", 20)
    patch.setattr(trials, "SAMPLE_ROWS", 8)
    patch.setattr(trials, "MAX_ROW_S", 1)
    patch.setattr(trials, "MIN_PAUSE_ROWS", 16)
    patch.setattr(dispatcher, "HELD_BACK_AFTER_ROWS", 16)


def generate_rows(rng, ids):
    oddness = rng.choice([0, 0.01, 0.1])
    rows = []
    for _ in range(rng.choice([5, 150, 400])):
        special = [servers.RAISES, servers.DROPPED, servers.FLAKY, servers.ODD]
        nights = rng.choice(special) if rng.random() < oddness else rng.randrange(9)
        guest = rng.choice(GUESTS if rng.random() < oddness else GUESTS[:2])
        rate = rng.choice(["1.250", "0.125", None] if rng.random() < oddness else ["19.99", "7"])
        day = date(2026, 3, rng.choice([4, 25]))
        rows.append({"id": next(ids), "guest": guest, "nights": nights, "rate": rate and Decimal(rate), "day": day})
    return rows


def encode_csv(rng, rows, delimiter):
    ending, date_format = rng.choice(["\n", "\r\n"]), rng.choice(["%Y-%m-%d", "%Y-%m-%d", "%d/%m/%Y"])
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    ambiguous_from = rng.randrange(len(rows))
    lines = []
    for number, row in enumerate([None, *rows]):
        cells = list(rows[0])
        if row is not None:
            rate = str(row["rate"] or "").replace(".", "," if delimiter == ";" else ".")
            day = row["day"].strftime(date_format if number > ambiguous_from else "%Y-%m-%d")
            cells = [row["id"], row["guest"], row["nights"], rate, day]
        csv.writer(text := io.StringIO(), delimiter=delimiter, quoting=quoting).writerow(cells)
        lines.append(text.getvalue().removesuffix("\r\n") + ending)
    for _ in range(rng.choice([0, 1, 4]) if len(lines) > 60 else 0):
        damage = rng.choice([*DAMAGE, lines[0]])
        lines.insert(rng.randrange(55, len(lines) + 1), damage.replace(",", delimiter))
    text = "".join(lines)
    return (text.rstrip() if rng.random() < 0.2 else text).encode(rng.choice(["utf-8"] * 4 + ["utf-8-sig", "utf-16"]))


def write_input(rng, folder):
    folder.mkdir()
    ids = count()
    for number, suffix in enumerate([".csv", *rng.sample([".csv", ".csv.gz", ".tsv", ".jsonl", ".parquet"], 2)]):
        rows, path = generate_rows(rng, ids), folder / f"{number}{suffix}"
        if suffix == ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=40)
        elif suffix == ".jsonl":
            lines = [json.dumps(row, default=str) + "\n" for row in rows]
            lines.insert(rng.randrange(1, len(lines)), rng.choice(["", "\n", "{broken\n"]))
            path.write_text("".join(lines))
        else:
            content = encode_csv(rng, rows, "\t" if suffix == ".tsv" else rng.choice(",,;"))
            path.write_bytes(gzip.compress(content) if suffix.endswith(".gz") else content)


def observe(patch):
    def note(owner, name, describe):
        original = getattr(owner, name)

        def observed(*arguments):
            value = original(*arguments)
            for state in describe(value, *arguments):
                reach(state)
            return value

        patch.setattr(owner, name, observed)

    def describe_answer(_, __, answer):
        return [*["results"][: len(answer.results)], *["unreadable"][: len(answer.unreadable)]]

    note(dispatcher.Dispatcher, "on_answer", describe_answer)
    note(CsvRows, "read_unparsed", lambda text, *_: ["raw rows"] if text else [])
    note(raw_json_lines.RawJsonLinesReader, "read", lambda rows, _: ["raw rows of JSON Lines"] if rows else [])
    note(raw_parquet.RawParquetReader, "read", lambda rows, _: ["raw rows of Parquet"] if rows else [])
    note(RecordFolder, "write_with_blocks", lambda is_written, *_: ["tables"] if is_written else [])


def summarize(run, out):
    def describe(error):
        """If two sinks reject a result, the error names whichever was first."""
        return error and (type(error), re.sub(r"\b[0-9a-f]{8,}\b|attempt \d+|/(rows|blocks)/[^']*", "", str(error)))

    outcomes = [
        (one.sequence, one.id.rpartition(":")[2], one.payload, one.results, describe(one.error))
        for one in run.outcomes()
    ]
    assert [one.sequence for one in run.failures()] == [one[0] for one in outcomes if one[-1]]
    return run.ledger, outcomes, [read_folder(str(folder)) for folder in sorted(out.glob("*"))]


def compare(function, seed, *, with_faults, service_s=None):
    rng = Random(seed)
    server = rng.choice([servers.Hotel] * 3 + [servers.GuardedHotel])
    sinks = rng.sample(SINKS, rng.choice([0, 1, 1, 1, 2]))
    options = {"headers": rng.choice([None, {"tenant": "a"}]), "priority": rng.choice([0, 0, 0, 1])}
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=seed) as sim:
        shrink_limits(patch)
        if rng.random() < 0.7:
            take_fast_path(patch)
        write_input(rng, sim.folder / "in")
        instances = rng.choice([1, 2, 3])
        sim.serve(server, name="rows", instances=instances, service_s=1e-5, shipped_jobs=False)
        sim.serve(server, name="blocks", instances=instances, service_s=service_s or rng.choice([0, 1e-5]))
        supervise(sim, "blocks", instances)
        clients, long_freezes_s = [sim.client()], [12, 40]  # together, less than a job waits for its only server

        def run(name):
            into = [Files(sim.folder / name / f"{index}/{sink}") for index, sink in enumerate(sinks)]
            while True:
                try:
                    source = Files(sim.folder / "in/*")
                    return clients[-1].run(name, source, f"{name}.{function}", into=into, max_failures=None, **options)
                except ClientClosed:
                    clients.append(sim.client())

        def inject(fault, target):
            reach("a fault")
            if fault in ("client", "touch"):
                sim.crash(clients[-1])
            for path in (sim.folder / "in").iterdir() if fault == "touch" else ():
                path.write_bytes(path.read_bytes())
            if fault == "cut":
                sim.cut(f"* <-> {target}", rng.choice([0.3, 12]))
            elif fault == "freeze":
                sim.freeze(target, rng.choice([1, long_freezes_s.pop()]))
            elif fault in ("crash", "drain"):
                getattr(sim, fault)(target)

        def run_in_blocks():
            ledger, outcomes, outputs = summarize(run("blocks"), sim.folder / "blocks")
            outcomes = [(*one[:-1], one[-1] and (one[-1][0], one[-1][1].replace("blocks", "rows"))) for one in outcomes]
            return ledger, outcomes, outputs

        expected = summarize(run("rows"), sim.folder / "rows")
        observe(patch)
        for _ in range(rng.choice([1, 2]) if with_faults else 0):
            fault = rng.choice(["crash", "drain", "freeze", "cut", "client", "touch"])
            nth = rng.randrange(20, max(21, expected[0].sent))
            sim.when("handling", lambda target, fault=fault: inject(fault, target), nth=nth, who="blocks")
        assert run_in_blocks() == expected
        if not with_faults:
            assert sim.count("handling", who="blocks") >= sim.count("handling", who="rows")

        if expected[0].failed:
            for name in ("rows", "blocks"):
                clients[-1].named_jobs.retry(name)
            assert run_in_blocks() == summarize(run("rows"), sim.folder / "rows")


@pytest.mark.reaches("results", "raw rows")
@pytest.mark.parametrize("function", sampled(FUNCTIONS, ["record", "model", "generator", "untyped", "retried"]))
@random_examples(3)
def test_blocks_equal_single_rows(function, seed):
    compare(function, seed, with_faults=False)


@pytest.mark.reaches("a fault", "results", "raw rows")
@pytest.mark.parametrize("function", sampled(FUNCTIONS, ["plain", "arguments"]))
@random_examples(6)
def test_blocks_equal_single_rows_under_faults(function, seed):
    compare(function, seed, with_faults=True)


@pytest.mark.reaches("a lost answer", "a repeated answer", "a late answer")
@pytest.mark.parametrize("function", sampled(["generator", "retried_untyped", "model"], ["generator"]))
@random_examples(4)
def test_blocks_equal_single_rows_whatever_happens_to_interim_answers(function, seed):
    rng, add, late = Random(seed), InterimQueue._add, []

    def add_unreliably(*arguments):
        fate = rng.choice(["a lost answer", "a repeated answer", "a late answer", "an answer"])
        reach(fate)
        if fate == "a late answer":
            late.append(arguments)
        elif fate != "a lost answer":
            for answer in [*late, arguments, *[arguments] * (fate == "a repeated answer")]:
                add(*answer)
            late.clear()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(InterimQueue, "_add", add_unreliably)
        patch.setattr("palm.direct.worker.blocks.queue.TURN_NS", 50_000)
        compare(function, seed, with_faults=True, service_s=1e-5)


@pytest.mark.reaches("a fault", "tables")
def test_tables_of_blocks_equal_single_rows_under_faults():
    """Only one random example in five converts a block to a table, so these seeds are chosen."""
    for seed in 3, 5, 13:
        compare("plain", seed, with_faults=True)


@pytest.mark.reaches("a fault", "raw rows of Parquet", "raw rows of JSON Lines")
def test_raw_rows_of_json_equal_single_rows_under_faults(monkeypatch):
    """Few random examples have a large Parquet or JSON Lines file, so these seeds are chosen."""
    monkeypatch.setattr("palm.named_jobs.queues.MAX_BACKLOG", 64)  # so that blocks begin before the file is read
    for seed in 23, 26, 30, 32:
        compare("model", seed, with_faults=True)
