"""`palm dlq` lists, shows, replays and purges dead letters."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from palm import Client, DeadLettered
from palm.cli.main import main
from palm.core.message import StageInput
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.messaging.dead_letters.journal_store import JournalDeadLetterStore
from palm.wire.metadata import encode_metadata
from tests.gateway.conftest import gateway
from tests.support.cluster import Cluster, cluster, palm

FRAGILE = """
import os
from palm import RegisteredServer, run_server

class Sick(RegisteredServer):
    def measure(self, message):
        if not message and not os.path.exists("{mended}"):
            os._exit(70)
        if message == b"bad":
            raise ValueError("bad")
        return b"%d" % len(message)

run_server(Sick, "sick")
"""


CLEAN = str(Path(__file__).parents[2] / "examples" / "text" / "clean.py")


@pytest.fixture
def folder(tmp_path: Path) -> str:
    return str(tmp_path / "letters")


@pytest.fixture
def sick(tmp_path: Path) -> Iterator[Cluster]:
    script = tmp_path / "sick.py"
    script.write_text(FRAGILE.format(mended=tmp_path / "mended"))
    with cluster() as real_cluster:
        real_cluster.serve(script=str(script))
        yield real_cluster


def dlq(real_cluster: Cluster, *argv: str) -> subprocess.CompletedProcess[bytes]:
    return real_cluster.palm("dlq", *argv)


def test_dead_letter_is_listed_shown_and_replayed(sick: Cluster, folder: str, tmp_path: Path) -> None:
    """This works from another process after the client has exited, even if a later stage crashed. A delivered letter is
    removed.
    """
    sick.serve(script=CLEAN)
    for _ in range(3):
        sick.serve(script=str(tmp_path / "sick.py"))
    with Client(sick.endpoint, timeout=60, dead_letters=folder) as client:
        job = client.job([b"one", b"", b"three"], ["clean.line", "sick.measure"], errors="yield", headers={"a": "b"})
        results = list(client.submit(job))
        assert sorted(r for r in results if isinstance(r, bytes)) == [b"3", b"5"]
        assert [type(r) for r in results if not isinstance(r, bytes)] == [DeadLettered]
        assert [letter.sequence for letter in job.dead_letters] == [1]
    offline = ["--dlq", folder]
    [entry] = json.loads(palm("dlq", "ls", "--json", *offline).stdout)
    assert entry["route"] == ["clean.line", "sick.measure"] and (entry["sequence"], entry["bytes"]) == (1, 0)
    assert "3 instances of sick died while they had this message" in entry["evidence"]
    details = json.loads(palm("dlq", "show", str(entry["id"]), "--json", *offline).stdout)
    assert details["payload"] == {"text": ""} and details["evidence"] == entry["evidence"]
    assert details["headers"] == {"a": "b"}
    (tmp_path / "mended").touch()
    store = DeadLetterStore(folder, "palm")
    assert store.stage_inputs(store.all()) == {entry["id"]: StageInput(1, b"")}
    replayed = dlq(sick, "replay", str(entry["id"]), *offline)
    assert (replayed.returncode, replayed.stdout) == (0, b"0\n"), replayed.stderr
    assert json.loads(palm("dlq", "ls", "--json", *offline).stdout) == []


def test_replay_resumes_or_names_the_command_that_forces_it(
    sick: Cluster, folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shell and the gateway agree. Letters 1 and 2 have their stage's input, and the others are old."""
    monkeypatch.setenv("PALM_DLQ", folder)  # `--all` includes the default file, which other tests use
    journal, route = f"sqlite:///{tmp_path}/the journal.db", ["sick.measure", "sick.measure"]
    store = JournalDeadLetterStore(journal, folder, "palm")
    letters = [DeadLetter(n, b"long enough", route, "3 instances of sick died") for n in range(5)]
    store.save("me", 1, letters, stage_inputs=dict.fromkeys([0, 1], StageInput(1, b"abc")))
    assert len(store.all()) == 5
    with httpx.Client(base_url=gateway(sick, "--journal", journal).url, timeout=60, trust_env=False) as http:
        assert http.post("/dead-letters/1/replay").json() == {"results": 1, "first": "3", "route": "sick.measure"}
        refusal = http.post("/dead-letters/3/replay")
        assert refusal.status_code == 409
        assert http.post("/dead-letters/4/replay?resume=false").json()["first"] == "2"
    completed = dlq(sick, "replay", "--all", "--journal", journal)
    assert (completed.returncode, completed.stdout) == (1, b"3\n"), completed.stderr
    assert [stored.id for stored in store.all()] == [3, 5]
    for text in refusal.json()["detail"], completed.stderr.decode():
        assert sick.palm(*shlex.split(re.findall("`palm (.*?)`", text)[-1])).stdout == b"2\n"
    assert store.all() == []


def test_commands_send_headers_and_a_replay_repeats_them(folder: str, tmp_path: Path) -> None:
    script = tmp_path / "guarded.py"
    script.write_text(
        "import palm\n"
        "class Who(palm.RegisteredServer):\n"
        "    def user(self, message: bytes) -> str:\n"
        "        return self.message.headers['user']\n"
        "palm.run_server(Who, 'who')\n"
    )
    (tmp_path / "in").write_text("x\n")
    letters = [DeadLetter(n, b"", "who.user", "died") for n in range(3)]
    DeadLetterStore(folder, "palm").save("me", 1, letters, lambda n: encode_metadata({"user": f"u{n}"}))
    with cluster() as made:
        made.serve(script=str(script))
        assert made.palm("call", "who.user", "x", "--header", "user: a=b").stdout == b"a=b"
        assert made.palm("job", "who.user", "--in", str(tmp_path / "in"), "--header", "user=a:b").stdout == b"a:b\n"
        assert dlq(made, "replay", "3", "--header", "user=new", "--dlq", folder).stdout == b"new\n"
        assert dlq(made, "replay", "--all", "--dlq", folder).stdout == b"u0\nu1\n"


def test_dlq_option_rejects_a_file(tmp_path: Path) -> None:
    """The error says that a directory is expected."""
    file = tmp_path / "dead-letters.sqlite3"
    file.write_bytes(b"")
    completed = palm("dlq", "ls", "--dlq", str(file))
    assert (completed.returncode, completed.stdout) == (1, b"")
    assert f"{file} is a file: --dlq expects the dead-letter directory" in completed.stderr.decode()


def test_replay_keeps_letters_that_fail_again(sick: Cluster, folder: str) -> None:
    """Delivered letters are removed, and the exit code reports the failures."""
    letters = DeadLetterStore(folder, "palm")
    dead_letters = [DeadLetter(n, payload, "sick.measure", "died") for n, payload in enumerate([b"good", b"bad"])]
    letters.save("a-client", 1, dead_letters)
    assert len(letters.all()) == 2
    completed = dlq(sick, "replay", "--all", "--json", "--dlq", folder)
    report = json.loads(completed.stdout)
    good, bad = 1, 2
    assert completed.returncode == 1 and report["delivered"] == [good] and report["results"] == [{"text": "4"}]
    assert "ValueError" in report["failed"][str(bad)]
    assert [stored.id for stored in letters.all()] == [bad]


def test_purge_removes_the_named_letters(folder: str, capfd: pytest.CaptureFixture[str]) -> None:
    """The command needs ids or `--all`, and says so if both are missing."""
    letters = DeadLetterStore(folder, "palm")
    letters.save("a-client", 1, [DeadLetter(n, b"x", ["a.f", "b.g"], "died") for n in range(3)])

    def offline(*argv: str) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(argv, main(["dlq", *argv, "--dlq", folder]), *capfd.readouterr())

    assert offline("purge").returncode == 1
    assert json.loads(offline("purge", "2", "--json").stdout) == {"removed": 1}
    assert "a.f -> b.g  died" in offline("ls").stdout
    assert offline("show", "3", "--payload").stdout == "x"
    assert "no dead letter 2" in offline("show", "2").stderr
    assert offline("purge", "--all").returncode == 0
    assert "no dead letters" in offline("ls").stderr


def test_replay_deletes_each_letter_once_and_cleans_up_once(
    sick: Cluster, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Letters with their own headers are replayed one by one, so work for all letters after each would be quadratic."""
    store, deleted, clean_ups = DeadLetterStore(folder, "palm"), [], []
    letters = [DeadLetter(number, b"x", "sick.measure", "died") for number in range(20)]
    store.save("me", 1, letters, lambda number: encode_metadata({"request": str(number)}))
    delete = DeadLetterStore.delete
    monkeypatch.setattr(DeadLetterStore, "delete", lambda self, ids: deleted.append(ids) or delete(self, ids))
    monkeypatch.setattr(DeadLetterStore, "clean_up", lambda self: clean_ups.append(self))
    assert main(["dlq", "replay", "--all", "--dlq", folder, "--etcd", sick.endpoint]) == 0
    assert deleted == [[id] for id in range(1, 21)] and len(clean_ups) == 1 and store.all() == []
