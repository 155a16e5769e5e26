"""A job's outcomes, states and failed events are read in pages that are bounded in bytes, on real journals."""

import tracemalloc
from collections.abc import Iterable
from contextlib import closing
from random import Random

import pytest

from palm.core.route import parse_route
from palm.errors import MessageFailed
from palm.journal.urls import open_journal
from palm.named_jobs import page_limits
from palm.named_jobs.jobs import NamedJobs
from palm.named_jobs.records import pack, pack_error
from palm.named_jobs.streams.reading import StreamState
from palm.named_jobs.streams.stages import NO_WINDOW
from palm.named_jobs.streams.tables import TIMERS, StateTable

COUNT, SMALL_COUNT, LARGE_BYTES = 400, 100, 50_000
ERROR = pack_error(MessageFailed("failed"))


def value_of(index: int) -> bytes:
    return (b"%d" % index).ljust(0 if index < SMALL_COUNT else LARGE_BYTES)


@pytest.fixture(params=["sqlite", "postgresql"])
def journal(request, tmp_path, monkeypatch):
    monkeypatch.setattr(page_limits, "PAGE_BYTES", 10 * LARGE_BYTES)
    url = f"{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")
    with closing(open_journal(url)) as journal:
        with journal.transaction() as tx:
            tx.execute(
                "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, "
                "updated_at) VALUES ('palm', 'job', '', '', '[\"a.f\"]', '[]', '', 'stopped', 0, 0)"
            )
        yield journal


def assert_read_in_pages(values: Iterable[bytes]) -> None:
    tracemalloc.start()
    try:
        assert all(value == value_of(index) for index, value in zip(range(COUNT), values, strict=True))
        assert tracemalloc.get_traced_memory()[1] < COUNT * LARGE_BYTES / 4
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_outcomes_are_in_source_order_and_have_the_results_of_retries(journal, is_shuffled):
    sequences = Random(1).sample(range(COUNT), COUNT) if is_shuffled else list(range(COUNT))
    commits = [sequences[index : index + 8] for index in range(0, COUNT, 8)]
    rows = [([3, 200, COUNT], [b"rejected"] * 3), *((part, list(map(value_of, part))) for part in commits)]
    with journal.transaction() as tx:
        tx.execute("INSERT INTO palm_inputs VALUES (1, 0, ?, 0, NULL, ?)", [COUNT + 1, pack(("", [b""] * (COUNT + 1)))])
        tx.executemany("INSERT INTO palm_results VALUES (1, 0, ?, ?)", enumerate(map(pack, rows)))
        tx.execute("INSERT INTO palm_failures VALUES (1, ?, 'failed', 'failed', ?)", [COUNT, ERROR])
    jobs = NamedJobs(journal, "palm")
    assert_read_in_pages(outcome.results[0] for outcome in jobs.outcomes("job") if outcome.error is None)
    assert [(outcome.sequence, outcome.results) for outcome in jobs.outcomes("job") if outcome.error] == [(COUNT, [])]


def add_stage(tx, shape: str) -> None:
    tx.execute("INSERT INTO palm_stream_stages (job, stage, shape, watermark) VALUES (1, 0, ?, 0)", [shape])


def test_states(journal):
    with journal.transaction() as tx:
        add_stage(tx, NO_WINDOW)
        StateTable(1, 0).save(tx, [(0, b'"%03d"' % index, value_of(index)) for index in range(COUNT)])
    assert_read_in_pages(state for _, state in StreamState(journal, 1, parse_route("a.f")).states())


def test_failed_events(journal):
    with journal.transaction() as tx:
        add_stage(tx, TIMERS)
        tx.executemany(
            "INSERT INTO palm_stream_failures (job, stage, is_late, id, payload, error) VALUES (1, 0, 0, '', ?, ?)",
            [(value_of(index), ERROR) for index in range(COUNT)],
        )
    assert_read_in_pages(event.payload for event in StreamState(journal, 1, parse_route("a.f")).failed_events())
    assert_read_in_pages(outcome.payload for outcome in NamedJobs(journal, "palm").failures("job"))
