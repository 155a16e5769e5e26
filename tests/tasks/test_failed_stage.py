"""A failed task keeps the input of its failed stage, and a replay starts there."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import palm
from palm.cli.main import main
from tests.released.trees import COMMITS, PREVIOUS, released
from tests.support.forking_cluster import forking_cluster

__all__ = ["released"]  # a fixture

BOOKING = str(Path(__file__).with_name("booking.py"))
ROUTE = ["desk.book", "desk.forward", "desk.confirm"]


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def client(request, tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/journal.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")
    monkeypatch.setenv("PALM_JOURNAL", url)
    with palm.Client() as opened:
        yield opened


@pytest.fixture
def real(client):
    with forking_cluster() as started:
        yield started


def fail_and_fix(client, folder, route=ROUTE):
    folder.mkdir()
    task = client.enqueue(route, bytes(folder), id=folder.name, headers={"token": "s3cret"})
    with pytest.raises(palm.HandlerFailed):
        task.result(timeout=60)
    (folder / "log").unlink()
    (folder / "fixed").touch()


def calls_of_replay(client, folder):
    client.task(folder.name).results(timeout=60)
    return sorted((folder / "log").read_text().split())


def test_input_is_shown_and_a_replay_starts_with_it(client, real, tmp_path, capsys):
    real.serve(script=BOOKING)
    fail_and_fix(client, tmp_path / "plain")
    fail_and_fix(client, tmp_path / "joint", ["desk.book_two", "desk.forward", "desk.confirm"])
    fail_and_fix(client, tmp_path / "resumed")
    fail_and_fix(client, tmp_path / "split", ["desk.book_two", "desk.confirm"])

    assert main(["tasks", "show", "plain", "--json"]) == main(["tasks", "show", "plain"]) == 0
    as_json, text = capsys.readouterr().out.split("\n", 1)
    shown, ticket = json.loads(as_json), f"{tmp_path}/plain|7"
    assert shown["failed_stage"] == {"index": 2, "function": "desk.confirm", "inputs": [{"text": ticket}]}
    assert shown["header_names"] == ["token"] and "s3cret" not in as_json + text
    assert f"input  b'{ticket}'" in text and "headers  token" in text

    assert main(["tasks", "replay", "--no-resume", "plain"]) == 0
    assert main(["tasks", "replay", "--all", "--no-safe"]) == 1
    assert "--no-resume --no-safe joint`" in capsys.readouterr().err and client.task("joint").info().state == "failed"
    assert calls_of_replay(client, tmp_path / "plain") == ["book", "confirm7"]
    assert calls_of_replay(client, tmp_path / "resumed") == ["confirm7"]
    assert calls_of_replay(client, tmp_path / "split") == ["confirm7", "confirm8"]


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_replay_by_the_previous_release_starts_at_the_first_stage(client, real, released, tmp_path):
    real.serve(script=BOOKING)
    fail_and_fix(client, tmp_path / "task")
    subprocess.run([sys.executable, released, "tasks", "replay", "task"], check=True)
    assert calls_of_replay(client, tmp_path / "task") == ["book", "confirm7"]


@pytest.mark.long
@pytest.mark.parametrize("release", [COMMITS[version] for version in ("0.3.0", "0.4.0", "0.5.0", "0.12.0", "0.15.0")])
def test_stored_failure_is_resumed_only_if_its_input_is_known(client, real, release, released, tmp_path, capsys):
    old = real.start("run", BOOKING, script=released)
    old.wait_for("serves at")
    fail_and_fix(client, tmp_path / "single", "desk.confirm")
    fail_and_fix(client, tmp_path / "pipeline")
    old.interrupt()
    assert old.wait() == 0
    real.serve(script=BOOKING)
    assert main(["tasks", "replay", "--all", "--safe", "--json"]) == (release != COMMITS["0.15.0"])
    assert calls_of_replay(client, tmp_path / "single") == ["confirm"]
    if release == COMMITS["0.15.0"]:
        assert calls_of_replay(client, tmp_path / "pipeline") == ["confirm7"]
    else:
        assert list(json.loads(capsys.readouterr().out)["unsafe"]) == ["pipeline"]
        assert main(["tasks", "replay", "--resume", "pipeline"]) == 1
        assert "`palm tasks replay --no-resume pipeline`" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_previous_worker_runs_tasks_after_run_now_and_a_safe_replay(client, real, released, tmp_path):
    real.start("run", BOOKING, script=released).wait_for("serves at")
    fail_and_fix(client, tmp_path / "single", "desk.confirm")
    fail_and_fix(client, tmp_path / "pipeline")
    client.enqueue("desk.forward", b"clean up", after="single", when="ended").result(timeout=60)
    delayed = client.enqueue("desk.forward", b"late", delay=3600)
    assert main(["tasks", "run-now", delayed.id]) == 0 and delayed.result(timeout=60) == b"late"
    assert main(["tasks", "replay", "--all", "--safe", "--json"]) == 0
    assert calls_of_replay(client, tmp_path / "single") == ["confirm"]
    assert calls_of_replay(client, tmp_path / "pipeline") == ["confirm7"]
