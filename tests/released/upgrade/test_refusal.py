"""A process that is recognizably older than the previous release is refused, with both releases and the step to take.

Instances state their release from 0.14.0 on. Those up to 0.7.0 lack a feature that 0.16.0 always announces, and so do
clients up to 0.2.0.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import palm
from tests.released.trees import COMMITS, PREVIOUS, released, script_of
from tests.support.cluster import Cluster, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

SERVER = """
import os, pathlib
import palm

class Work(palm.RegisteredServer):
    def who(self, payload):
        pathlib.Path(__file__).with_name(f"ran-{os.getpid()}").touch()
        return b"%d" % os.getpid()
"""
UNNAMED = "a release of PALM older than 0.16.0"

OLD_INSTANCES = pytest.mark.parametrize(
    ("release", "named"),
    [
        pytest.param(COMMITS["0.1.0"], UNNAMED, id="0.1.0", marks=pytest.mark.long),
        pytest.param(COMMITS["0.3.0"], UNNAMED, id="0.3.0", marks=pytest.mark.long),
        pytest.param(COMMITS["0.7.0"], UNNAMED, id="0.7.0"),
        pytest.param(COMMITS["0.14.0"], "PALM 0.14.0", id="0.14.0", marks=pytest.mark.long),
        pytest.param(COMMITS["0.15.0"], "PALM 0.15.0", id="0.15.0"),
    ],
)


def refusal(named: str) -> str:
    return f"runs {named}, which cannot work with PALM {palm.__version__}: stop it, or upgrade it to 0.16.0 first"


@pytest.fixture
def deployment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.chdir(tmp_path)
    Path("work.py").write_text(SERVER)
    with cluster() as made:
        yield made


def serve(deployment: Cluster, script: str, name: str = "work") -> Running:
    instance = deployment.start("run", "work.py:Work", "--name", name, script=script)
    instance.wait_for("serves at")
    return instance


def pids_that_ran() -> set[int]:
    return {int(file.name.removeprefix("ran-")) for file in Path().glob("ran-*")}


@OLD_INSTANCES
def test_client_sends_nothing_to_an_old_instance(
    deployment: Cluster, released: str, named: str, run_folder: Path
) -> None:
    """A call fails while that is the only instance. One of the previous release then gets all calls."""
    serve(deployment, released)
    with palm.Client(deployment.endpoint, timeout=60) as client, pytest.raises(palm.PalmError) as raised:
        client.call("work.who", b"")
    assert refusal(named) in str(raised.value) and raised.value.definite

    previous = serve(deployment, script_of(PREVIOUS, run_folder))
    with palm.Client(deployment.endpoint, timeout=60) as client:
        pids = [*(client.call("work.who", b"") for _ in range(20)), *client.map([b""] * 200, "work.who")]
    assert pids == [b"%d" % previous.pid] * 220
    assert pids_that_ran() == {previous.pid}


@OLD_INSTANCES
def test_instance_starts_only_once_the_old_one_of_its_server_has_stopped(
    deployment: Cluster, released: str, named: str
) -> None:
    old = serve(deployment, released)
    refused = deployment.start("run", "work.py:Work", "--name", "work")
    assert refused.wait() != 0
    assert refusal(named) in refused.output and "serves at" not in refused.output
    other = serve(deployment, "", name="other")

    def registered() -> list[int]:
        return [instance["pid"] for instance in json.loads(deployment.palm("ps", "--json").stdout)]

    assert sorted(registered()) == sorted([old.pid, other.pid]), "an operator must be able to find the old process"
    old.interrupt()
    assert old.wait() == 0
    wait_until(lambda: registered() == [other.pid], 60, lambda: str(registered()))
    new = serve(deployment, "")
    assert deployment.palm("call", "work.who", "x").stdout == b"%d" % new.pid


@pytest.mark.parametrize("release", [pytest.param(COMMITS["0.1.0"], marks=pytest.mark.long), COMMITS["0.2.0"]])
def test_old_client_is_refused_before_its_call_runs(deployment: Cluster, released: str) -> None:
    """Such a client waits for another instance, and shows the reason when it times out."""
    serve(deployment, "")
    call = deployment.start("call", "work.who", "x", "--timeout", "10", script=released)
    assert call.wait(120) == 1 and refusal(UNNAMED) in call.output, call.output
    assert pids_that_ran() == set()
