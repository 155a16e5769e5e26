"""HTTP clients get the same statuses and effects from real processes as on releases 0.4.0 to 0.15.0."""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from tests.released.test_programs_against_releases import NEWER, OLDER, RECENT
from tests.released.test_together import SCRIPT
from tests.released.trees import tree_of
from tests.support.cluster import Cluster, cluster, wait_until

pytestmark = pytest.mark.long

BANK = Path(__file__).with_name("bank.py")
CALLS = [("divide", "2"), ("divide", "0"), ("divide", "x"), ("missing", "1"), ("crash", "1"), ("crash_once", "1")]
CALLS += [("hang", "1")]


def script_of(release: str, run_folder: Path) -> str:
    """Return a script that runs this release's `palm` command, or "" for the working tree."""
    if not release:
        return ""
    (script := tree_of(release, run_folder) / "bank_command.py").write_text(SCRIPT)
    return str(script)


def start(deployment: Cluster, script: str, accounts_script: str) -> Callable[[str, str], http.client.HTTPConnection]:
    """Start the servers and a gateway, and return a function that sends a call without waiting for its answer."""
    accounts = deployment.start("run", f"{BANK}:Accounts", "--name", "accounts", script=accounts_script)
    bank = deployment.start("run", f"{BANK}:Bank", "--name", "bank", script=script)
    gateway = deployment.start("gateway", "--port", "0", script=script)
    *_, line = (process.wait_for("serves at") for process in (accounts, bank, gateway))
    address = line.partition("serves at http://")[2].split()[0].rstrip("/")

    def send(route: str, payload: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(address, timeout=100)
        connection.request("POST", f"/call/{route}", payload.encode())
        return connection

    return send


def answer_of(connection: http.client.HTTPConnection) -> tuple[int, object]:
    with closing(connection):
        response = connection.getresponse()
        body = json.load(response)
    return response.status, body if response.status == 200 else [body.get(key) for key in ("error", "kind", "definite")]


def wait_for(effect: Path) -> None:
    wait_until(effect.exists, 60, lambda: f"{effect.name} is not among {list(effect.parent.iterdir())}")


def disconnect_during(send, route: str, folder: Path) -> None:
    folder.mkdir()
    with closing(send(route, str(folder))):
        wait_for(folder / "started")
    (folder / "left").touch()


def test_statuses_are_as_released_and_a_disconnect_stops_no_transfer(run_folder: Path, tmp_path: Path) -> None:
    answers, effects = {}, {}
    for release in (OLDER, NEWER, *RECENT, ""):
        with cluster() as deployment:
            script, folder = script_of(release, run_folder), tmp_path / (release or "now")
            send = start(deployment, script, script)
            answers[release] = [answer_of(send(f"accounts.{function}", number)) for function, number in CALLS]
            answers[release] += [answer_of(send("bank.relay", " ".join(call))) for call in CALLS]
            disconnect_during(send, "bank.transfer", folder)
            for effect in ("debited", "ended"):
                wait_for(folder / effect)
            effects[release] = sorted(path.name for path in folder.iterdir())
    assert answers[""] == answers[NEWER] and "credited" in effects[""]
    for release in (OLDER, *RECENT):
        assert (answers[""], effects[""]) == (answers[release], effects[release]), release


@pytest.mark.parametrize("release", [OLDER, NEWER, ""])
def test_released_server_ignores_the_request_to_stop(release: str, run_folder: Path, tmp_path: Path) -> None:
    with cluster() as deployment:
        send, folder = start(deployment, "", script_of(release, run_folder)), tmp_path / "audit"
        disconnect_during(send, "bank.audit", folder)
        if release:
            disconnect_during(send, "accounts.debit", tmp_path / "pause")
            wait_for(tmp_path / "pause/debited")  # takes a second, in which several requests arrive
            (folder / "enough").touch()
        wait_for(folder / ("finished" if release else "JobCancelled"))
        assert not any(instance["bad_frames"] for instance in json.loads(deployment.palm("ps", "--json").stdout))
