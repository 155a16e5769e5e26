"""Runs examples/embed from Parquet to Parquet with the real model, which is downloaded on first use."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import numpy
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from examples.embed.meaning import Meaning
from examples.embed.search import embed_files, search
from palm import Client
from palm.direct.client.sizing import RUN_S
from tests.support.cluster import cluster, wait_until

SERVER = Path(__file__).parents[2] / "examples/embed/meaning.py"
SLOW_S = 600
"""Enough to load torch and the model on a busy machine."""

PEOPLE = ["baker", "teacher", "farmer", "doctor", "painter", "lawyer", "driver", "singer"]
THINGS = ["bread", "a book", "apples", "a coat", "a chair", "stamps", "a bicycle", "cheese"]
TEXTS = [f"The {who} bought {what} on day {day}." for who, what, day in product(PEOPLE, THINGS, range(64))]
TEXTS[3000] = "The lighthouse keeper lit his lantern at dusk."

UNFINISHING_SERVER = f"""
import runpy, threading, time, pyarrow

class Meaning(runpy.run_path({str(SERVER)!r})["Meaning"]):
    def embed(self, table: pyarrow.Table) -> pyarrow.Table:
        ids = table["id"].to_pylist()
        if 0 in ids:
            time.sleep({RUN_S})
        if {len(TEXTS) - 1} in ids:
            threading.Event().wait()
        return super().embed(table)
"""
"""Uses up a whole turn, so that a file is written, and never finishes the job, however fast the machine is."""


@pytest.mark.long
@pytest.mark.timeout(3 * SLOW_S)
def test_vectors_equal_those_of_a_plain_loop_after_a_kill(tmp_path: Path) -> None:
    pytest.importorskip("sentence_transformers", reason="needs `pip install sentence-transformers`")
    model = Meaning().model
    texts, vectors, journal = tmp_path / "texts.parquet", tmp_path / "vectors", tmp_path / "jobs.db"
    pq.write_table(pa.table({"id": range(len(TEXTS)), "text": TEXTS}), texts)
    (unfinishing := tmp_path / "unfinishing.py").write_text(UNFINISHING_SERVER)

    with cluster() as made, Client(made.endpoint, journal=journal, ready_timeout=SLOW_S) as client:
        worker = made.start("run", str(unfinishing), "--allow-files", str(tmp_path))
        client.call("meaning.vector", "warm up", timeout=SLOW_S)
        arguments = ["--in", str(texts), "--chunk", "256", "--out", f"{vectors}/{{id}}.parquet", "--direct"]
        job = made.start("job", "meaning.embed", "--name", "embed", "--journal", str(journal), *arguments)
        wait_until(lambda: any(vectors.glob("*.parquet")), SLOW_S, lambda: "no file was written")
        job.kill()
        worker.kill()
        assert 0 < len(pq.read_table(vectors)) < len(TEXTS)

        made.start("run", str(SERVER), "--allow-files", str(tmp_path))
        client.call("meaning.vector", "warm up", timeout=SLOW_S)  # a job waits only a minute for its types
        ledger = embed_files(client, texts, vectors).ledger
        assert search(client, vectors, "a lamp that guides ships at night", count=1) == [TEXTS[3000]]

    assert ledger.sent == ledger.delivered == len(TEXTS) // 256
    table = pq.read_table(vectors).sort_by("id")
    assert table["text"].to_pylist() == TEXTS and table["vector"].type == pa.list_(pa.float32(), 384)
    expected = [model.encode(TEXTS[start : start + 256]) for start in range(0, len(TEXTS), 256)]
    written = table["vector"].combine_chunks().flatten().to_numpy()
    # The number of threads changes the order of torch's additions.
    numpy.testing.assert_allclose(written, numpy.concatenate(expected).ravel(), atol=1e-6)
