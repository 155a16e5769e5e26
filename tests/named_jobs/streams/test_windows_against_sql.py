"""Windows over files count what GROUP BY counts."""

import json
import sqlite3
from contextlib import closing
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from palm import Files, Window, WindowedServer
from palm.connectors.files.source import file_source
from palm.testing import simulate
from tests.connectors.generation import generated


class Hits(WindowedServer):
    window = Window(10, late=3, idle=1)

    def key(self, hit: dict) -> str:
        return hit["page"]

    def time(self, hit: dict) -> int:
        return hit["at"]

    def add(self, one: dict, other: dict) -> dict:
        return one | {"count": one["count"] + other["count"]}


LOGS = st.lists(st.tuples(st.integers(0, 60), st.sampled_from("ab")), max_size=25).map(sorted)


@generated(12)
@given(st.lists(LOGS, min_size=2, max_size=4), st.integers(1, 20), st.floats(0, 0.5), st.booleans())
def test_files_of_the_same_hours_are_counted_in_full(logs, batch, crash_at_s, has_late_event):
    """Each file is in order of time. An event that is far behind in its own file is still late."""
    with simulate(Hits, name="hits", service_s=0.01) as sim, mock.patch.object(file_source, "BATCH_RECORDS", batch):
        logs = [[*logs[0], (70, "a")], *logs[1:]]
        for number, log in enumerate(logs):
            hits = log + [(0, "a")] * (has_late_event and number == 0)
            lines = [json.dumps({"at": at, "page": page, "count": 1}) for at, page in hits]
            (sim.folder / f"{number}.jsonl").write_text("\n".join(lines))
        client = sim.client()
        sim.at(crash_at_s, lambda: sim.crash(client))
        run = client.run("job", Files(sim.folder / "*.jsonl"), "hits.add", returns=dict, max_failures=None)
        windows = [result for outcome in run.outcomes() for result in outcome.results]
        assert run.stream.late == has_late_event
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE hits (at, page)")
        database.executemany("INSERT INTO hits VALUES (?, ?)", [hit for log in logs for hit in log])
        expected = database.execute("SELECT at / 10 * 10, page, count(*) FROM hits GROUP BY 1, 2 ORDER BY 1, 2")
        assert [(one["start"], one["key"], one["value"]["count"]) for one in windows] == expected.fetchall()
