"""An instance and a client of release 0.1.0, taken from the git history, in one cluster with the current release."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from palm import Client
from tests.support.cluster import LETTERS, cluster

RELEASE = "c6dcf6d"
ROOT = Path(__file__).parents[2]


@pytest.fixture
def released(tmp_path: Path) -> str:
    """A script that runs that release's `palm` command."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", RELEASE, "palm"], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the history here does not have the release: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    script = tmp_path / "released.py"
    script.write_text("import runpy\nrunpy.run_module('palm', run_name='__main__')\n")
    return str(script)


@pytest.mark.long
def test_long_waiting_message_on_an_older_release_is_answered_once(released: str) -> None:
    """The older instance mistakes the query for its held messages for a heartbeat, gets duplicates, and recognizes
    them. An older client is also served by a current instance.
    """
    with cluster() as made:
        older = made.start("run", LETTERS, "--name", "older", script=released)
        made.serve("--name", "newer")
        older.wait_for("serves at")
        with Client(made.endpoint) as client:
            results = client.map([b"3.1", b"3.2", b"0"], ["newer.echo", "older.nap"])
            assert next(results) == b"3.1"
            called = made.start("call", "newer.echo", "hello", script=released)
            assert called.wait() == 0 and called.said == "hello"
            assert sorted(results) == [b"0", b"3.2"]
            assert client.call("older.echo", b"still here") == b"still here"
            assert list(client.stream("older.echo", b"at the end")) == [b"at the end"]
        seen = json.loads(made.palm("ps", "--json").stdout)
        assert {one["server"]: bool(one["duplicates"]) for one in seen} == {"newer": True, "older": True}, seen
