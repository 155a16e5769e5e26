"""A job's rows and positions in the formats of old releases are upgraded when they are opened."""

from __future__ import annotations

import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

import palm
from palm.connectors.files.source import file_source
from palm.errors import PalmError
from palm.journal.urls import open_journal
from palm.named_jobs import records
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.streams.events import LATER_WINDOWS
from palm.testing import Simulation, simulate
from tests.connectors.test_reading_files import read
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, script_of
from tests.support import sliding_stream
from tests.support.cluster import cluster
from tests.support.sliding_stream import EVENTS, NAME, ROUTE, Lists

FIRST_WINDOWS = [(5, [12, 7]), (10, [12])]
REPLAYED_WINDOW = (0, [7])


def windows_in(jobs: palm.NamedJobs) -> list[tuple[float, list[int]]]:
    results = [json.loads(result) for outcome in jobs.outcomes(NAME) for result in outcome.results]
    return [(result["start"], result["value"]) for result in results]


def store_in_oldest_format(sim: Simulation) -> None:
    with sim.journal.transaction() as tx:
        tx.execute("UPDATE palm_stream_stages SET partitions = NULL, reopened_until = NULL")
        for number, error in tx.execute("SELECT number, error FROM palm_stream_failures"):
            name, text, attributes = unpack(error)
            del attributes[LATER_WINDOWS]
            tx.execute(
                "UPDATE palm_stream_failures SET error = ? WHERE number = ?", [pack((name, text, attributes)), number]
            )


def test_replay_adds_late_events_of_the_oldest_format_only_to_the_windows_that_they_missed():
    events = [[12], [7], [-20], [8], [9], [6]]
    with simulate(Lists, name="lists") as sim:
        client = sim.client()
        late = [str(outcome.error) for outcome in client.run(NAME, events, ROUTE, max_failures=None).failures()]
        store_in_oldest_format(sim)
        assert [str(outcome.error) for outcome in client.named_jobs.failures(NAME)] == late
        assert client.named_jobs.retry(NAME, late=True) == 5
        client.run(NAME, events, ROUTE, max_failures=None)
        first = [(5, [12, 7, 8, 9, 6]), (10, [12])]
        assert windows_in(client.named_jobs) == [*first, (-25, [-20]), (-20, [-20]), (0, [7, 8, 9, 6])]


def test_restart_does_not_read_all_late_events(monkeypatch):
    """Reading them takes minutes if there are millions, and a claim holds the journal's write lock."""
    events, loaded = [[12], *[[7]] * 500], []
    with simulate(Lists, name="lists") as sim:
        client = sim.client()
        assert client.run(NAME, events, ROUTE, max_failures=None).stream.late == 500
        with sim.journal.transaction() as tx:
            tx.execute("UPDATE palm_jobs SET state = 'stopped'")
        monkeypatch.setattr(records, "unpack", lambda packed: loaded.append(packed) or unpack(packed))
        client.run(NAME, events, ROUTE, max_failures=None)
    assert len(loaded) < 100


def test_file_position_with_a_query_string_continues(monkeypatch):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            start = int(self.headers.get("Range", "0").removeprefix("bytes=").partition("-")[0])
            body = b"a\nb\nc\n"[start:]
            self.send_response(206 if start else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    monkeypatch.setattr(file_source, "BATCH_RECORDS", 2)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/letters.txt?signature=1"
        first, position = read(palm.Files(url), batches=1)
        rest, _ = read(palm.Files(url), position | {"file": "letters.txt?signature=1"})
        server.shutdown()
    assert (first, rest) == ([b"a", b"b"], [b"c"])


def run_on_processes(release: str, url: str, run_folder: Path, folder: Path) -> None:
    """Run the job to its end with a server and a client of this release, or of the working tree."""
    command, script = script_of(release, run_folder), sliding_stream.__file__
    if release:
        script = copy_for_release(script, command, folder / release)
    with cluster() as made:
        made.start("run", f"{script}:Lists", script=command).wait_for("serves at")
        made.start(url, script=script).wait_for("finished")


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "last", "kind"),
    [
        ("0.3.0", "", "sqlite"),
        ("0.3.0", PREVIOUS, "sqlite"),
        ("0.7.0", "", "postgresql"),
        ("0.7.0", PREVIOUS, "postgresql"),
    ],
)
def test_stream_of_an_old_release_continues_after_the_upgrade(first, last, kind, run_folder, tmp_path, request):
    url = f"sqlite:///{tmp_path}/journal.db" if kind == "sqlite" else request.getfixturevalue("postgres_url")
    run_on_processes(COMMITS[first], url, run_folder, tmp_path)
    with closing(open_journal(url)) as journal:
        jobs = palm.NamedJobs(journal)
        [stage] = jobs.statuses(jobs.list())[NAME].stages
        [failure] = jobs.failures(NAME)
        assert (stage.late, windows_in(jobs)) == (1, FIRST_WINDOWS) and "only in 1 later" in str(failure.error)
        assert jobs.retry(NAME, late=True) == 1

        # This run claims the job, and then finds no server.
        with cluster() as made, palm.Client(made.endpoint, journal=url, timeout=2) as client, pytest.raises(PalmError):
            client.run(NAME, EVENTS, ROUTE, max_failures=None)

        run_on_processes(last, url, run_folder, tmp_path)
        assert windows_in(jobs) == [*FIRST_WINDOWS, REPLAYED_WINDOW] and not list(jobs.failures(NAME))
