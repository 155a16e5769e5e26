"""When a file job uses blocks, and what operators and other callers notice of them."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import json
import re
import statistics
import time
import weakref
from collections import Counter
from itertools import chain, count, pairwise

import pyarrow.parquet
import pytest

from palm import Files, Table
from palm.connectors.files.formats import raw_csv
from palm.core.text.names import SHIPPED
from palm.direct.worker.blocks import answers, queue
from palm.direct.worker.blocks.job import TURN_NS, BlockJob
from palm.errors import DeadLettered
from palm.named_jobs import outbox
from palm.named_jobs.blocks import dispatcher, sender, trials
from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.interim_answers import InterimQueue
from palm.named_jobs.job_types import JobTypes
from palm.runtime.client.observer import observe
from palm.runtime.run_queue import RunQueue
from palm.testing import Simulation
from tests.direct.fast_path import take_fast_path
from tests.direct.test_model_of_direct_jobs import supervise
from tests.named_jobs.block_servers import (
    FLAKY,
    LONGER,
    POISON,
    RAISES,
    REQUEST,
    SLOW,
    GuardedHotel,
    Hotel,
    KeyedHotel,
    TextHotel,
)
from tests.named_jobs.test_model_of_blocks import shrink_limits

ROWS = 3000
QUICK_S = 1e-5


@pytest.fixture
def sim():
    with Simulation(seed=1) as simulation:
        yield simulation


@pytest.fixture
def in_blocks(monkeypatch):
    """The sequence numbers of the rows that have succeeded in blocks."""
    sequences, on_answer = [], dispatcher.Dispatcher.on_answer

    def observed(self, answer):
        sequences.extend(sequence for results in answer.results for sequence in results.sequences())
        on_answer(self, answer)

    take_fast_path(monkeypatch)
    monkeypatch.setattr(dispatcher.Dispatcher, "on_answer", observed)
    monkeypatch.setattr(dispatcher, "HELD_BACK_AFTER_ROWS", 256)
    return sequences


@pytest.fixture
def in_pieces(monkeypatch):
    """Let a small file have several blocks of raw rows, which the workers of a flat function parse in pieces."""
    monkeypatch.setattr(raw_csv, "MAX_ROWS", 500)
    monkeypatch.setattr("palm.direct.worker.blocks.rows.PIECE_ROWS", 100)


def write_stays(sim, count=ROWS, nights=lambda id: 2, name="in.csv", **options):
    rows = (f"{id},a guest from afar,{nights(id)},19.99,2026-03-04\n" for id in range(count))
    (sim.folder / name).write_text("id,guest,nights,rate,day\n" + "".join(rows))
    return Files(sim.folder / name, **options)


def stored_source(sim):
    with sim.journal.transaction(read_only=True) as tx:
        return tx.execute("SELECT source FROM palm_jobs")[0][0]


def start(sim, source, route, **options):
    async def begin():
        running.append(asyncio.ensure_future(client.run("job", source, route, max_failures=None, **options)))

    client, running = sim.async_client(), []
    sim.complete(begin())
    return running[0]


@pytest.mark.parametrize(
    ("server", "function"),
    [(Hotel, "record"), (Hotel, "untyped"), (Hotel, "retried"), (Hotel, "coroutine"), (GuardedHotel, "record")],
)
def test_quick_function_gets_blocks_and_each_row_is_one_handling_event(sim, in_blocks, server, function):
    sim.serve(server, name="hotel", instances=2, service_s=QUICK_S)

    run = sim.client().run("job", write_stays(sim), f"hotel.{function}")

    assert run.ledger.delivered == sim.count("handling") == ROWS
    assert len(in_blocks) > ROWS / 2


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_other_formats_get_blocks(sim, in_blocks, suffix):
    rows = [{"id": id, "guest": "ann", "nights": 2} for id in range(ROWS)]
    (sim.folder / "in.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), sim.folder / "in.parquet")
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    assert sim.client().run("job", Files(sim.folder / f"in.{suffix}"), "hotel.plain").ledger.delivered == ROWS
    assert len(in_blocks) > ROWS / 4


@pytest.mark.parametrize(
    ("route", "options", "settings"),
    [
        ("hotel.plain", {"window": 5000}, {}),
        ("hotel.plain", {"deadline": 60}, {}),
        ("hotel.with_timeout", {}, {}),
        ("hotel.with_rate", {}, {}),
        (["hotel.repeat_guest", "hotel.plain"], {}, {}),
        ("hotel.plain", {}, {"shipped_jobs": False}),
        ("hotel.plain", {}, {"service_s": 0.002}),
    ],
)
def test_job_stays_row_by_row(sim, in_blocks, route, options, settings):
    sim.serve(Hotel, name="hotel", **{"service_s": 0} | settings)

    assert sim.client().run("job", write_stays(sim, 1500), route, **options).ledger.delivered == 1500
    assert not in_blocks


def test_keyed_server_gets_single_rows(sim, in_blocks):
    sim.serve(KeyedHotel, name="hotel", service_s=0)

    assert sim.client().run("job", write_stays(sim, 1500), "hotel.count").ledger.delivered == 1500
    assert not in_blocks


def test_source_other_than_files_stays_row_by_row(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=0)
    stays = [{"id": id, "guest": "ann", "nights": 2} for id in range(ROWS)]

    assert sim.client().run("job", stays, "hotel.plain").ledger.delivered == ROWS
    assert not in_blocks


@pytest.mark.parametrize("function", ["record", "untyped"])
def test_types_of_parquet_come_from_as_many_results_as_row_by_row(sim, in_blocks, monkeypatch, function):
    def count_first_results(server):
        into = Files(sim.folder / server / "{id}.parquet")
        sim.client().run(server, write_stays(sim, 12_000), f"{server}.{function}", into=into)
        return pyarrow.parquet.read_metadata(min((sim.folder / server).glob("*.parquet"))).num_rows

    monkeypatch.setattr(outbox, "MAX_OUTPUT_BYTES", 400_000)
    sim.serve(Hotel, name="rows", service_s=10 * QUICK_S)  # so that few results arrive with the last commit
    sim.serve(Hotel, name="blocks", service_s=QUICK_S)

    assert count_first_results("rows") <= count_first_results("blocks") < 12_000 and in_blocks


def test_workers_of_another_release_get_single_rows_and_the_job_is_not_marked(sim, in_blocks, monkeypatch):
    monkeypatch.setattr(sender, "RELEASE", "99.0.0")
    sim.serve(Hotel, name="hotel", service_s=0)

    sim.client().run("job", source := write_stays(sim), "hotel.plain")

    assert not in_blocks and stored_source(sim) == source.describe()


def test_slow_job_on_a_large_parquet_file_is_not_marked(sim, monkeypatch):
    shrink_limits(monkeypatch)
    monkeypatch.setattr(trials, "MAX_ROW_S", 0.0005)
    table = pyarrow.table({"id": range(300), "guest": ["ann"] * 300, "nights": [2] * 300})
    pyarrow.parquet.write_table(table, sim.folder / "in.parquet", row_group_size=50)
    sim.serve(Hotel, name="hotel", service_s=0.005)

    sim.client().run("job", source := Files(sim.folder / "in.parquet"), "hotel.plain")

    assert stored_source(sim) == source.describe()


def test_blocks_end_when_the_function_becomes_slow_and_return_when_it_is_quick_again(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=0)
    source = write_stays(sim, 30_000, lambda id: LONGER if 3000 <= id < 4000 else 2)

    assert sim.client().run("job", source, "hotel.plain").ledger.delivered == sim.count("handling") == 30_000
    assert {2999, 29_999} <= set(in_blocks) and 3999 not in in_blocks


@pytest.mark.parametrize("function", ["record", "untyped"])
def test_blocks_end_if_a_few_slow_rows_make_the_function_slow(sim, in_blocks, function):
    sim.serve(Hotel, name="hotel", service_s=0)
    source = write_stays(sim, 6000, lambda id: REQUEST if id >= 2000 and id % 500 == 499 else 2)

    assert sim.client().run("job", source, f"hotel.{function}").ledger.delivered == sim.count("handling") == 6000
    assert 1999 in in_blocks and 4400 not in in_blocks


@pytest.mark.parametrize(
    ("function", "service_us", "stays"), [("model", 35, True), ("model", 45, False), ("record", 25, False)]
)
def test_function_that_takes_a_model_has_more_time(sim, in_blocks, monkeypatch, function, service_us, stays):
    create = BlockJob.__init__

    def create_as_in_production(self, worker, block):
        with monkeypatch.context() as patch:  # simulated decoding takes no time, and so has no allowance
            invoker = worker.instance.invoker
            patch.setattr(invoker, "context", dataclasses.replace(invoker.context, begins=None))
            create(self, worker, block)

    monkeypatch.setattr(BlockJob, "__init__", create_as_in_production)
    sim.serve(Hotel, name="hotel", service_s=service_us / 1e6)

    sim.client().run("job", write_stays(sim, 9000), f"hotel.{function}")

    assert in_blocks and (len(in_blocks) > 7000) == stays


def test_one_delay_does_not_end_blocks(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    sim.when("handling", lambda name: sim.freeze(name, 0.2), nth=2000)

    sim.client().run("job", write_stays(sim), "hotel.plain")

    assert set(range(1500, ROWS)) <= set(in_blocks)


@pytest.mark.parametrize("function", ["record", "untyped"])
def test_other_rows_end_while_one_is_stuck(sim, in_blocks, function):
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)
    running = start(sim, write_stays(sim, nights=lambda id: SLOW if id == 2000 else 2), f"hotel.{function}")

    sim.run(15)
    assert sim.client().named_jobs.info("job").ledger.delivered == ROWS - 1 and 1999 in in_blocks
    sim.run(10)
    assert running.result().ledger.delivered == sim.count("handling") == ROWS


@pytest.mark.parametrize("delayed", [2, 3, 12])
@pytest.mark.parametrize("function", ["record", "retried"])
@pytest.mark.usefixtures("in_pieces")
def test_each_row_runs_once_if_its_request_is_overdue_during_parsing(sim, in_blocks, monkeypatch, function, delayed):
    pieces, parse = [], queue.BlockRows

    def parse_slowly(piece):
        if isinstance(piece.content.rows, RawRows):
            pieces.append(piece)
            time.sleep(len(pieces) == delayed)
        return parse(piece)

    monkeypatch.setattr(queue, "BlockRows", parse_slowly)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    run = sim.client().run("job", write_stays(sim, 9000), f"hotel.{function}")

    assert run.ledger.delivered == sim.count("handling") == 9000
    assert pieces[0].first in in_blocks and pieces[delayed - 1].first not in in_blocks


@pytest.mark.usefixtures("in_pieces")
def test_turn_continues_across_pieces_and_has_one_block_of_results(sim, in_blocks, monkeypatch):
    counts, on_answer = [], dispatcher.Dispatcher.on_answer

    def observed(self, answer):
        counts.append([results.count for results in answer.results])
        on_answer(self, answer)

    monkeypatch.setattr(dispatcher.Dispatcher, "on_answer", observed)
    monkeypatch.setattr(raw_csv, "MAX_ROWS", 2000)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    sim.client().run("job", write_stays(sim, 16_000), "hotel.record")

    assert set(map(len, counts)) == {1} and statistics.median(chain(*counts)) > 0.9 * TURN_NS / 1e9 / QUICK_S


@pytest.mark.usefixtures("in_pieces")
@pytest.mark.parametrize("priority", [0, 1])
def test_row_gets_its_own_payload_back_if_it_ends_after_its_piece(sim, in_blocks, monkeypatch, priority):
    pairs = []

    def observed(results, payload, types):
        pairs.append((json.loads(results[0])["id"], json.loads(payload)["id"]))
        return results

    monkeypatch.setattr(answers, "with_digits", observed)
    monkeypatch.setattr(JobTypes, "may_lose_digits", lambda *_: True)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    source = write_stays(sim, 10_000, nights=lambda id: "many" if id % 500 > 250 else FLAKY if id % 50 == 0 else 2)
    options = {"into": Files(sim.folder / "{id}.jsonl"), "priority": priority, "max_failures": None}

    assert sim.client().run("job", source, "hotel.retried_untyped", **options).ledger.delivered == 20 * 251
    assert len(pairs) == len(in_blocks) > 1000 and all(result == payload for result, payload in pairs)


@pytest.mark.usefixtures("in_pieces")
def test_context_variable_that_a_generators_decorator_sets_reaches_no_other_row(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    run = sim.client().run("job", write_stays(sim, nights=lambda id: id % 100), "hotel.decorated")

    named = [outcome.sequence for outcome in run.outcomes() if json.loads(outcome.results[0])["guest"]]
    assert named == list(range(0, ROWS, 100)) and set(named) & set(in_blocks)


def test_parquet_file_has_the_results_of_blocks_in_order_and_no_dictionary_of_ids(sim, in_blocks):
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)

    sim.client().run("job", write_stays(sim, 12_000), "hotel.record", into=Files(sim.folder / "out/{id}.parquet"))

    file = max(map(pyarrow.parquet.ParquetFile, (sim.folder / "out").iterdir()), key=lambda one: one.metadata.num_rows)
    ids = file.read()["id"].to_pylist()
    assert in_blocks != sorted(in_blocks) and ids == sorted(ids)
    assert not file.metadata.row_group(0).column(0).has_dictionary_page


def test_row_that_waits_for_a_retry_runs_as_often_as_a_single_row(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    source = write_stays(sim, nights=lambda id: {2000: FLAKY, 2500: RAISES}.get(id, 2))

    run = sim.client().run("job", source, "hotel.retried", max_failures=1)

    [failure] = run.failures()
    assert failure.sequence == 2500 and "3 tries" in str(failure.error)
    assert 2000 in in_blocks and sim.count("handling") == ROWS + 3


@pytest.mark.parametrize("function", ["record", "untyped", "retried", "coroutine"])
@pytest.mark.usefixtures("in_pieces")
def test_finished_blocks_are_freed_without_the_garbage_collector(sim, in_blocks, monkeypatch, function):
    blocks, parse = [], queue.BlockRows

    def observed(piece):
        blocks.append(weakref.ref(rows := parse(piece)))
        return rows

    monkeypatch.setattr(queue, "BlockRows", observed)
    monkeypatch.setattr(raw_csv, "MAX_CHARS", 8000)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    gc.disable()
    try:
        sim.client().run("job", write_stays(sim, 9000), f"hotel.{function}")
        kept = sum(block() is not None for block in blocks)
    finally:
        gc.enable()

    assert kept <= 4 < len(blocks) - 2  # threads keep the context of their last call


@pytest.mark.usefixtures("in_pieces")
def test_poison_row_is_isolated(sim, in_blocks):
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)
    supervise(sim, "hotel", 2)
    source = write_stays(sim, nights=lambda id: POISON if id == 2500 else 2)

    run = sim.client().run("job", source, "hotel.record", max_failures=1)

    [failure] = run.failures()
    assert failure.sequence == 2500 and isinstance(failure.error, DeadLettered)
    assert run.ledger.delivered == ROWS - 1 and in_blocks


@pytest.mark.parametrize("fault", ["crash", "drain"])
@pytest.mark.usefixtures("in_pieces")
def test_crash_repeats_at_most_one_answer_and_a_drain_nothing(sim, in_blocks, fault):
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)
    sim.when("handling", getattr(sim, fault), nth=4500)

    assert sim.client().run("job", write_stays(sim, 6000), "hotel.plain").ledger.delivered == 6000
    assert sim.count("handling") - 6000 <= (TURN_NS / 1e9 / QUICK_S if fault == "crash" else 0)


def test_worker_that_is_cut_off_runs_only_the_turns_that_were_requested(sim, in_blocks, monkeypatch):
    turn_rows = 50
    monkeypatch.setattr(queue, "TURN_NS", round(turn_rows * QUICK_S * 1e9))
    monkeypatch.setattr(queue, "TURNS_PER_REQUEST", 2)
    monkeypatch.setattr(raw_csv, "MAX_ROWS", 200)
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)
    sim.when("handling", lambda name: sim.cut(f"* <-> {name}", 60), nth=4500)

    assert sim.client().run("job", write_stays(sim, 8000), "hotel.plain").ledger.delivered == 8000
    assert turn_rows < sim.count("handling") - 8000 <= sender.BLOCKS_PER_WORKER * 2 * (turn_rows + 1)


@pytest.mark.parametrize("lost", [{0}, {3, 4, 5}, set(range(4, 40, 9))], ids=str)
def test_lost_interim_answers_repeat_no_call(sim, in_blocks, monkeypatch, lost):
    numbers, add = count(), InterimQueue._add
    monkeypatch.setattr(InterimQueue, "_add", lambda *arguments: next(numbers) in lost or add(*arguments))
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)

    run = sim.client().run("job", write_stays(sim, 16_000), "hotel.plain")

    assert run.ledger.delivered == sim.count("handling") == 16_000 and next(numbers) > min(lost)


@pytest.mark.parametrize("function", ["record", "untyped"])
@pytest.mark.usefixtures("in_pieces")
def test_drain_waits_for_a_slow_row(sim, in_blocks, function):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    supervise(sim, "hotel", 1)
    running = start(sim, write_stays(sim, 8000, lambda id: SLOW if id == 5100 else 2), f"hotel.{function}")

    sim.run(0.3)
    sim.drain("hotel[0]")
    sim.run(50)

    assert running.result().ledger.delivered == sim.count("handling") == 8000 and 5100 in in_blocks


@pytest.mark.parametrize("after_s", [0.3, 0.7, 1.2, 4])
@pytest.mark.usefixtures("in_pieces")
def test_cancellation_reaches_a_slow_row(sim, in_blocks, after_s):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    caller = sim.client()
    running = start(sim, write_stays(sim, 8000, lambda id: SLOW if id == 5100 else 2), "hotel.until_cancelled")

    sim.run(after_s)
    running.get_loop().call_soon(running.cancel)
    began = sim.now
    caller.call("hotel.ping", b"")

    assert sim.now - began < 1 and len(in_blocks) > 1000


@pytest.mark.parametrize("priority", [0, 1])
@pytest.mark.parametrize("slow_from", [2500, 3300, 4100])
@pytest.mark.usefixtures("in_pieces")
def test_row_keeps_its_count_of_tries_if_blocks_end(sim, in_blocks, monkeypatch, priority, slow_from):
    def nights(id):
        return RAISES if id % 20 == 0 else LONGER if id >= slow_from else 2

    monkeypatch.setattr("palm.direct.worker.blocks.job.MAX_SLOW_TURNS", 3)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    source = write_stays(sim, 5000, nights)

    run = sim.client().run("job", source, "hotel.retried_untyped", priority=priority, max_failures=None)

    assert run.ledger.failed == 250 and sim.count("handling") == 5000 + 2 * 250 and in_blocks


@pytest.mark.parametrize("is_preempted", [False, True])
@pytest.mark.usefixtures("in_pieces")
def test_row_that_waits_for_a_retry_holds_up_no_other_block(sim, in_blocks, monkeypatch, is_preempted):
    def finish_slowly(self, accepted, *arguments, **options):
        """On a busy machine, any request may take longer than its estimate."""
        return finish(self, accepted, *arguments, **options) or is_preempted and accepted.function == SHIPPED

    finish = RunQueue.finish
    monkeypatch.setattr(RunQueue, "finish", finish_slowly)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    source = write_stays(sim, 9000, lambda id: FLAKY if id % 2000 == 1999 else 2)

    start(sim, source, "hotel.retried_later")
    sim.run(3)

    assert sim.client().named_jobs.info("job").ledger.delivered == 9000 - 4 and 8999 in in_blocks


@pytest.mark.parametrize("function", ["record", "untyped", "coroutine"])
def test_block_needs_one_request_for_several_answers(sim, in_blocks, monkeypatch, function):
    requests, on_request = [], queue.BlockQueue.on_request
    monkeypatch.setattr(queue.BlockQueue, "on_request", lambda *arguments: requests.append(on_request(*arguments)))
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    sim.client().run("job", write_stays(sim, 16_000), f"hotel.{function}")

    assert sim.count("handling") == 16_000 and len(in_blocks) / len(requests) > 2 * TURN_NS / 1e9 / QUICK_S


@pytest.mark.usefixtures("in_pieces")
def test_answers_are_10_ms_apart_although_parsing_takes_time(sim, in_blocks, monkeypatch):
    times, parse, send = [], queue.BlockRows, queue.BlockQueue.send

    def parse_slowly(piece):
        time.sleep(0.0009)
        return parse(piece)

    def observed(self, message, answer, **options):
        times.append(sim.now)
        return send(self, message, answer, **options)

    monkeypatch.setattr(queue, "BlockRows", parse_slowly)
    monkeypatch.setattr(queue.BlockQueue, "send", observed)
    monkeypatch.setattr(raw_csv, "MAX_ROWS", 2000)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    sim.client().run("job", write_stays(sim, 16_000), "hotel.plain")

    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert len(gaps) > 20 and statistics.quantiles(gaps)[-1] <= 0.01


@pytest.mark.parametrize("fault", ["crash", "drain", "freeze"])
def test_job_waits_as_long_for_its_only_worker_as_one_that_goes_row_by_row(sim, in_blocks, fault, monkeypatch):
    monkeypatch.setattr(raw_csv, "MAX_ROWS", 200)  # so that some rows have not been sent
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    def stop(name):
        if fault == "freeze":
            sim.freeze(name, 50)
        else:
            getattr(sim, fault)(name)
            sim.at(sim.now + 50, lambda: sim.restart(name))

    sim.when("handling", stop, nth=2500)

    assert sim.client(timeout=5).run("job", write_stays(sim, 4000), "hotel.plain").ledger.delivered == 4000


def test_job_continues_on_workers_that_refuse_blocks(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    def replace(name):
        sim.crash(name)
        specs = sim.cluster._specs
        specs["hotel"] = dataclasses.replace(specs["hotel"], takes_shipped=False)
        sim.at(sim.now + 1, lambda: sim.restart(name))

    sim.when("handling", replace, nth=2000)

    assert sim.client().run("job", write_stays(sim), "hotel.plain").ledger.delivered == ROWS
    assert in_blocks and ROWS - 1 not in in_blocks


def test_text_from_a_worker_with_a_new_return_hint_is_not_stored_as_a_number(sim, in_blocks, monkeypatch):
    def deploy(name):
        sim.crash(name)
        sim.at(sim.now + 10, lambda: sim.serve(TextHotel, name="hotel", service_s=QUICK_S))  # after the first file

    shrink_limits(monkeypatch)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    sim.when("handling", deploy, nth=100)
    into = Files(sim.folder / "out/{id}.parquet")

    run = sim.client().run("job", write_stays(sim, 2000), "hotel.echo", into=into, max_failures=None)

    assert 1999 in in_blocks and [failure.sequence for failure in run.failures()] == [1999]
    assert set(pyarrow.parquet.read_table(sim.folder / "out")["nights"].to_pylist()) == {2, None}


@pytest.mark.usefixtures("in_pieces")
def test_call_waits_for_at_most_one_answer(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    caller = sim.client()
    caller.call("hotel.ping", b"")
    began = sim.now
    caller.call("hotel.ping", b"")
    idle_s, waits = sim.now - began, []
    running = start(sim, write_stays(sim, 8000), "hotel.plain")

    while not running.done():
        began, is_in_blocks = sim.now, bool(in_blocks)
        caller.call("hotel.ping", b"")
        waits += [sim.now - began] * is_in_blocks

    assert len(waits) > 3 and max(waits) < idle_s + 0.01


@pytest.mark.parametrize("function", ["record", "untyped"])
@pytest.mark.usefixtures("in_pieces")
def test_monitoring_counts_rows(sim, in_blocks, function):
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    source = write_stays(sim, nights=lambda id: RAISES if id == 2500 else 2)
    client = sim.client()

    client.run("job", source, f"hotel.{function}", max_failures=1)
    sim.run(12)

    seen = sim.client().operate(observe)
    [counts] = [counts for counts in seen.instances[0].functions if counts.ended]
    assert (counts.name, counts.ended, counts.failed) == (function, ROWS, 1)
    assert not re.search(r"\b_shipped", repr(seen)) and in_blocks


def test_job_number_and_sequence_identify_a_message_among_those_of_its_client(sim, in_blocks, monkeypatch):
    monkeypatch.setattr(raw_csv, "MAX_ROWS", 200)
    sim.serve(Hotel, name="hotel", instances=2, service_s=0)
    client, source = sim.client(), write_stays(sim)

    seen = [one.results[0].split() for name in "ab" for one in client.run(name, source, "hotel.job_of").outcomes()]

    assert len(set(map(tuple, seen))) == 2 * ROWS and len(in_blocks) > ROWS / 2
    assert len({job for job, _ in seen}) <= 6


@pytest.mark.usefixtures("in_pieces")
def test_sequence_of_a_message_is_that_of_its_outcome(sim, in_blocks):
    sim.serve(Hotel, name="hotel", instances=2, service_s=QUICK_S)
    sim.when("handling", sim.crash, nth=2500)  # its rows go singly, with gaps between them

    outcomes = sim.client().run("job", write_stays(sim, 6000), "hotel.job_of").outcomes()

    assert [int(one.results[0].split()[1]) for one in outcomes] == list(range(6000))
    assert 1000 < len(in_blocks) < 5500


def test_large_results_are_divided_among_answers_without_repeating_a_call(sim, in_blocks, monkeypatch):
    monkeypatch.setattr(answers, "FULL_ANSWER_BYTES", 1 << 20)
    sizes, on_answer = [], dispatcher.Dispatcher.on_answer
    monkeypatch.setattr(
        dispatcher.Dispatcher,
        "on_answer",
        lambda self, answer: (sizes.append(sum(len(one.data) for one in answer.results)), on_answer(self, answer)),
    )
    sim.serve(Hotel, name="hotel", service_s=0)

    run = sim.client().run("job", write_stays(sim, 1800), "hotel.repeat_guest")

    assert run.ledger.delivered == sim.count("handling") == 1800
    assert 1799 in in_blocks and max(sizes) <= 2 << 20


def test_rows_whose_answer_cannot_be_encoded_go_singly(sim, in_blocks, monkeypatch):
    def fail(cells, width):
        raise MemoryError

    monkeypatch.setattr(answers, "encode_fields", fail)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)

    run = sim.client().run("job", write_stays(sim), "hotel.plain")

    assert run.ledger.delivered == ROWS < sim.count("handling") and not in_blocks


def test_table_in_the_journal_rejects_single_rows_of_a_block(sim, in_blocks):
    with sim.journal.transaction() as tx:
        tx.execute("CREATE TABLE stays (id INTEGER PRIMARY KEY CHECK (id <> 2500), guest TEXT, nights INTEGER)")
    sim.serve(Hotel, name="hotel", service_s=0)

    run = sim.client().run("job", write_stays(sim), "hotel.batched", into=Table("stays"), max_failures=1)

    assert [failure.sequence for failure in run.failures()] == [2500] and 2500 in in_blocks
    with sim.journal.transaction(read_only=True) as tx:
        assert tx.execute("SELECT count(*) FROM stays") == [(ROWS - 1,)]


def test_stored_rows_keep_their_decimal_sign_after_their_file_is_gone(sim, in_blocks):
    rates = {2500: "1,250", 2990: "2,5"}
    rows = (f"{id};a guest from afar;1;{rates.get(id, '7,125')};2026-03-04\n" for id in range(12_000))
    (path := sim.folder / "in.csv").write_text("id;guest;nights;rate;day\n" + "".join(rows))
    sim.serve(Hotel, name="hotel", service_s=0)

    run = sim.client().run("job", Files(path), "hotel.record")
    path.unlink()

    rates_seen = Counter(json.loads(outcome.payload)["rate"] for outcome in run.outcomes())
    assert rates_seen == {"7.125": 11_998, "1.250": 1, "2.5": 1}
    with sim.journal.transaction(read_only=True) as tx:
        assert any(b"7,125" in data for (data,) in tx.execute("SELECT data FROM palm_inputs"))


def test_job_is_marked_in_the_journal_but_not_for_users(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=0)
    client = sim.client()

    client.run("job", source := write_stays(sim), "hotel.plain")

    assert stored_source(sim) != source.describe() == client.named_jobs.info("job").source
    assert client.run("job", source, "hotel.plain").ledger.sent == ROWS


def test_incremental_job_uses_blocks_and_can_be_continued(sim, in_blocks):
    sim.serve(Hotel, name="hotel", service_s=0)
    write_stays(sim, nights=lambda id: "many" if id == 2500 else 2, name="1.csv")
    client, into = sim.client(), Files(sim.folder / "out/{id}.jsonl")

    run = client.run("old", Files(sim.folder / "*.csv", incremental=True), "hotel.plain", into=into, max_failures=1)
    write_stays(sim, 5, name="2.csv")
    source = Files(sim.folder / "*.csv", incremental=True, continues="old")

    [failure] = run.failures()
    assert re.search("1.csv, line 2502: .* the next run reads it again", str(failure.error)) and in_blocks
    assert client.run("new", source, "hotel.plain", into=into).ledger.sent == 5
    assert "blocks" not in client.named_jobs.info("old").source


def test_pruning_keeps_the_failed_rows_of_a_block(sim, in_blocks):
    sim.serve(Hotel, name="hotel", instances=2, service_s=0)
    source = write_stays(sim, 12_000, lambda id: {2500: RAISES, 11_999: SLOW}.get(id, 2))

    run = sim.client().run("job", source, "hotel.record", keep=1, max_failures=1)

    [failure] = run.failures()
    assert json.loads(failure.payload)["id"] == 2500
    assert 2501 not in [outcome.sequence for outcome in run.outcomes()]


class SlowSink:
    def __init__(self, write_s):
        self.write_s = write_s
        self.outputs = {}

    def write(self, output):
        time.sleep(self.write_s)
        self.outputs[output.id] = [json.loads(payload)["id"] for payload in output.payloads]


def test_outbox_refers_to_blocks_which_outlast_pruning_and_a_crash_of_the_client(sim, in_blocks, monkeypatch):
    monkeypatch.setattr(outbox, "MAX_OUTPUT_BYTES", 50_000)
    sim.serve(Hotel, name="hotel", service_s=QUICK_S)
    source, sink, client = write_stays(sim, 6000), SlowSink(30), sim.client()
    stored_bytes = {}

    def measure_and_crash():
        with sim.journal.transaction(read_only=True) as tx:
            for table in ("palm_outbox", "palm_results"):
                [(stored_bytes[table],)] = tx.execute(f"SELECT sum(length(data)) FROM {table}")
        sim.crash(client)

    sim.at(sim.now + 25, measure_and_crash)

    client.run("job", source, "hotel.plain", into=sink, keep=1)

    assert sorted(chain.from_iterable(sink.outputs.values())) == list(range(6000))
    assert sim.count("handling") == 6000 and stored_bytes["palm_outbox"] < stored_bytes["palm_results"] / 2
    assert max(map(len, sink.outputs.values())) < len(in_blocks) * 3 / 4


@pytest.mark.parametrize(("quick_answers", "pauses"), [(1, [1, 2, 4, 8]), (trials.MIN_QUICK_ANSWERS, [1, 1, 1, 1])])
def test_trials_become_rarer_unless_the_function_stays_quick(quick_answers, pauses):
    watched = trials.Trials(0)
    for pause in pauses:
        for _ in range(quick_answers):
            watched.on_quick()
        watched.on_slow()
        assert not watched.is_due_after(pause * trials.MIN_PAUSE_ROWS - trials.SAMPLE_ROWS, 0)
        assert watched.is_due_after(trials.SAMPLE_ROWS, 0)
