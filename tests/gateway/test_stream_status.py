"""`palm jobs show` and the gateway's metrics show that a stream on real processes is behind."""

from __future__ import annotations

import json
import socket
import time
from contextlib import closing
from pathlib import Path

import pytest

from palm import NamedJobs
from palm.cli.main import main
from palm.journal.urls import open_journal
from tests.gateway.conftest import gateway
from tests.gateway.test_prometheus import assert_on_scrapes, scrape
from tests.released.trees import COMMITS, PREVIOUS, copy_for_release, script_of
from tests.support import behind_stream
from tests.support.behind_stream import LATE_S, NAME, START
from tests.support.cluster import START_S, Cluster, Running, cluster, wait_until
from tests.support.tools import require

SCRIPT = behind_stream.__file__


def feed(made: Cluster, url: str, count: int, script: str = SCRIPT) -> Running:
    """Start the stream, and return when it has committed all of its events."""
    with closing(open_journal(url)) as journal:
        jobs = NamedJobs(journal)
        jobs.list()  # creates the tables
        owner = made.start(url, str(count), script=script)
        wait_until(lambda: [job.ledger.delivered for job in jobs.list()] == [count - 1], START_S, lambda: owner.output)
    return owner


def show(url: str, capsys: pytest.CaptureFixture[str], *options: str) -> str:
    assert main(["jobs", "show", NAME, "--journal", url, *options]) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_command_and_metrics_show_a_stalled_stream(kind: str, tmp_path: Path, capsys, request) -> None:
    url = f"sqlite:///{tmp_path}/journal.db" if kind == "sqlite" else request.getfixturevalue("postgres_url")
    with cluster() as made:
        made.serve(script=f"{SCRIPT}:Sorter")
        address, owner = gateway(made, "--journal", url).url, feed(made, url, 100)
        text, entry = show(url, capsys), json.loads(show(url, capsys, "--json"))
        labels = f'{{name="{NAME}",stage="sorter.keep",position="0"}}'
        watermark = f"palm_stream_watermark_seconds{labels}"
        wait_until(lambda: scrape(address).get(watermark) == f"{START + 89}.0", START_S, str, every_s=0.3)
        metrics = scrape(address)
        owner.wait_for("--late` replays them")

    assert f"owner  process {owner.pid} on {socket.gethostname()} (client feeder)" in text
    assert "sorter.keep: watermark 2023-11-14T22:14:49Z (" in text and " h behind), 11 waiting, 1 late" in text
    assert entry["owner"] == {"host": socket.gethostname(), "pid": owner.pid, "client": "feeder"}
    [stage] = entry["stages"]
    assert (stage["watermark"], stage["waiting"], stage["late"]) == (START + 89, LATE_S + 1, 1)
    assert stage["delay_s"] == pytest.approx(time.time() - START, abs=3600)
    assert float(metrics[f"palm_stream_watermark_delay_seconds{labels}"]) == pytest.approx(stage["delay_s"], abs=3600)
    assert [metrics[f"palm_stream_{state}_events{labels}"] for state in ("waiting", "late")] == ["11.0", "1.0"]
    assert any(name.startswith("palm_stream_owner") and f'pid="{owner.pid}"' in name for name in metrics)

    require("prometheus")
    firing = 'count(ALERTS{alertname="PalmWatermarkStalled",alertstate="firing"}) or vector(0)'
    assert_on_scrapes(tmp_path, metrics, metrics, firing, {"10m": 0, "20m": 1})


@pytest.mark.long
def test_status_of_a_stored_stream_stays_true_through_its_upgrades(run_folder: Path, tmp_path: Path, capsys) -> None:
    url, uncounted = f"sqlite:///{tmp_path}/journal.db", COMMITS["0.7.0"]  # it stored no owner and no count
    for count, release in (4, PREVIOUS), (6, uncounted), (7, ""), (8, PREVIOUS), (9, ""):
        with cluster() as made:
            command = script_of(release, run_folder)
            script = copy_for_release(SCRIPT, command, tmp_path / str(count)) if release else SCRIPT
            made.start("run", f"{script}:Sorter", script=command).wait_for("serves at")
            owner = feed(made, url, count, script)
            entry = json.loads(show(url, capsys, "--json"))
            assert [(stage["waiting"], stage["is_waiting_exact"]) for stage in entry["stages"]] == [(count - 1, True)]
            assert (entry["owner"] and entry["owner"]["pid"]) == (None if release == uncounted else owner.pid)
            owner.kill()
