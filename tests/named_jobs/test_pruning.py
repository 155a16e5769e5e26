"""`prune` on real journals, with more old failures than one call can rewrite."""

from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

from palm.journal.urls import open_journal
from palm.named_jobs import pruning
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_inputs import load_chunk

JOB, CHUNKS = SimpleNamespace(id=1, prefix="job:"), 10
PAYLOADS = [b"first", b"\0'%s?\xff", b"good", b"last"]
FAILED = (0, 1, 3)


@pytest.fixture(params=["sqlite", "postgresql"])
def journal(request, tmp_path):
    """Has old chunks of inputs and of windows' results, each with successes and failures."""
    url = f"{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")
    with closing(open_journal(url)) as journal:
        with journal.transaction() as tx:
            tx.execute(
                "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, "
                "updated_at) VALUES ('palm', 'job', '', '', '[]', '[]', '', 'stopped', 0, 0)"
            )
            for start in range(0, 4 * CHUNKS, 4):
                inputs, emitted = pack(("", PAYLOADS)), pack([("good", b"", False), ("bad", b"", True)])
                tx.execute("INSERT INTO palm_inputs VALUES (1, ?, ?, 0, NULL, ?)", [start, start + 4, inputs])
                tx.execute("INSERT INTO palm_results VALUES (1, ?, 1, ?)", [start, pack(([start + 2], [b"result"]))])
                tx.execute("INSERT INTO palm_emitted VALUES (1, ?, 0, 1, ?)", [start, emitted])
                failures = [(start + offset, b"") for offset in FAILED]
                tx.executemany("INSERT INTO palm_failures VALUES (1, ?, 'failed', 'failed', ?)", failures)
        yield journal


def prune(journal):
    """Prune once, and return how many inputs and how many results of windows are left of those that succeeded."""
    with journal.transaction() as tx:
        pruning.prune(JOB, 4 * CHUNKS, 1, tx)
    with journal.transaction(read_only=True) as tx:
        emitted = [id for (data,) in tx.execute("SELECT data FROM palm_emitted") for id, _, _ in unpack(data)]
        assert emitted.count("bad") == CHUNKS
        return len(tx.execute("SELECT 1 FROM palm_results")), emitted.count("good")


def test_rewriting_stops_in_time_and_later_calls_finish_it(journal, monkeypatch):
    clock = count(step=pruning.MAX_REWRITE_S / 4.5)  # there is time for four rows
    monkeypatch.setattr(pruning, "time", SimpleNamespace(monotonic=clock.__next__))
    assert [prune(journal) for _ in range(3)] == [(6, 6), (2, 2), (0, 0)]
    with journal.transaction(read_only=True) as tx:
        chunks = [load_chunk(tx, 1, "", start) for (start,) in tx.execute("SELECT start FROM palm_inputs")]
    kept = {sequence: payload for one in chunks for sequence, payload in zip(one.sequences, one.payloads, strict=True)}
    assert kept == {start + offset: PAYLOADS[offset] for start in range(0, 4 * CHUNKS, 4) for offset in FAILED}
