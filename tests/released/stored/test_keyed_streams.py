"""A keyed stream continues with the state and the outcomes that another release has stored."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.released.stored import keyed
from tests.released.stored.shutdown import shut_down
from tests.released.trees import PREVIOUS, copy_for_release, released, releases_from
from tests.support.cluster import Cluster, Running, cluster

__all__ = ["released"]  # a fixture


def serve(deployment: Cluster, script: str) -> Running:
    instance = deployment.start("run", f"{keyed.__file__}:Totals", "--name", "totals", script=script)
    instance.wait_for("serves at")
    return instance


def run_until(deployment: Cluster, folder: Path, stop: int, script: str) -> str:
    client = deployment.start(str(folder / "journal.db"), str(stop), script=script, fresh=True)
    assert client.wait() == 0, client.output
    return client.output


def check_outcomes(output: str) -> list[set[int]]:
    """Check the outcomes that the last run has printed, and return the processes that served each quarter of them."""
    outcomes = json.loads(output.splitlines()[-1])
    assert len(outcomes) == keyed.EVENTS
    totals, quarters = [0] * keyed.KEYS, [set(), set(), set(), set()]
    for number, (id, results) in enumerate(outcomes):
        if number % 500 == 250:
            assert not results
            continue
        totals[number % keyed.KEYS] += number
        [result] = results
        assert (result["id"], result["total"]) == (id, totals[number % keyed.KEYS])
        assert id.endswith(f"{number}")
        quarters[number // 1000].add(result["pid"])
    return quarters


@pytest.mark.parametrize("release", releases_from(2))
def test_stream_that_the_release_began_continues(released: str, tmp_path: Path) -> None:
    with cluster() as deployment:
        older = serve(deployment, released)
        run_until(deployment, tmp_path, 2000, copy_for_release(keyed.__file__, released, tmp_path / "old"))
        shut_down(deployment, older)
        newer = serve(deployment, "")
        output = run_until(deployment, tmp_path, keyed.EVENTS, keyed.__file__)
    assert check_outcomes(output) == [{older.pid}, {older.pid}, {newer.pid}, {newer.pid}]


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_previous_release_takes_turns_with_the_working_tree(released: str, tmp_path: Path) -> None:
    """Each quarter of the job has another combination of client and servers."""
    old_client = copy_for_release(keyed.__file__, released, tmp_path / "old")
    with cluster() as deployment:
        newer = serve(deployment, "")
        run_until(deployment, tmp_path, 1000, old_client)
        older = serve(deployment, released)
        run_until(deployment, tmp_path, 2000, keyed.__file__)
        newer.interrupt()
        assert newer.wait() == 0
        run_until(deployment, tmp_path, 3000, keyed.__file__)
        output = run_until(deployment, tmp_path, keyed.EVENTS, old_client)
    assert check_outcomes(output) == [{newer.pid}, {newer.pid, older.pid}, {older.pid}, {older.pid}]
