"""Java and JavaScript throw and catch application errors, and their released clients see a HandlerFailed."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import ApplicationError, Client, HandlerFailed
from palm.process.in_simulator import simulated
from palm.testing import simulate
from tests.gateway.blog import Blog, NoSuchPosting
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_application_errors import BLOG, STATUSES
from tests.languages.conftest import HERE, JAVA_COMMAND, compile_programs
from tests.released.trees import PREVIOUS
from tests.support.cluster import cluster
from tests.support.tools import require

DETAILS = {"slug": "añ\n🙂", "seen": [1, 2.5, None, True], "__proto__": {}}


@pytest.fixture(params=["node", "java"])
def program(request: pytest.FixtureRequest) -> list[str]:
    if request.param == "node":
        return [require("node"), str(HERE / "answers.mjs")]
    return [*JAVA_COMMAND, "-cp", request.getfixturevalue("classes"), "Answers"]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    journal = f"--journal=sqlite:///{tmp_path_factory.mktemp('journal')}/journal.db"
    with cluster() as made:
        for name in "Blog", "Front":
            made.serve(journal, script=f"{BLOG}:{name}")
        yield gateway(made, journal)


def failure_of(client: Client, function: str, **request: object) -> HandlerFailed:
    with pytest.raises(HandlerFailed) as caught:
        client.call(f"answers.{function}", request)
    return caught.value


def check_answers(client: Client) -> None:
    for details in DETAILS, None, "", 0, False, "é" * 8191:
        error = failure_of(client, "get", status=410, details=details)
        assert isinstance(error, NoSuchPosting), "the nearest base that Python knows"
        assert (error.kind, error.text, error.status, error.details) == ("NoSuchDraft", "no such article", 410, details)
    kinds = {"plain": ("ApplicationError", 400), "namesake": ("WaitTimeout", 403), "carried": ("NoSuchPosting", 404)}
    for function, expected in kinds.items():
        error = failure_of(client, function)
        assert (error.kind, error.status, error.definite, error.cause) == (*expected, True, None)
    first, error, last = client.map([b"a", b"", b"b"], "answers.batched", ordered=True, errors="yield")
    assert (first, error.status, last) == (b"a", 404, b"b")
    outcomes = client.map([b"a", b"", b"b"] * 10, "answers.refuses", ordered=True, errors="yield")
    assert [getattr(outcome, "text", outcome) for outcome in outcomes] == [b"a", "1", b"b"] * 10, "each has run alone"
    assert [failure_of(client, name).text for name in ("byDefault", "listed", "unlisted")] == ["1", "3", "1"]
    request = {"status": 401, "details": DETAILS}
    assert json.loads(client.call("answers.catches", request)) == ["NoSuchPosting", "no such article", 401, DETAILS]
    error = failure_of(client, "passOn", **request)
    assert (error.text, error.status, error.details, error.cause) == ("no such article", 401, DETAILS, None)


def check_ordinary_failures(client: Client) -> None:
    for status in -1, 0, 200, *range(399, 453), 499, 500:
        error = failure_of(client, "get", status=status)
        assert isinstance(error, ApplicationError) == (status in STATUSES)
        assert status in STATUSES or f"status is {status};" in error.text
    relayed = failure_of(client, "relay", status=401)
    assert (relayed.kind, relayed.cause) == ("HandlerFailed", None)
    too_deep = json.loads("[" * 201 + "]" * 201)
    for error, text in (
        (relayed, "blog.get raised NoSuchPosting: no such article"),
        (failure_of(client, "wrapped"), "bug"),
        (failure_of(client, "unwritable"), "details are not JSON"),
        (failure_of(client, "get", status=404, details="x" + "é" * 8191), "16385 bytes"),
        (failure_of(client, "get", status=404, details=too_deep), "200 levels"),
    ):
        assert not isinstance(error, ApplicationError) and text in error.text
        assert error is relayed or "answers." in error.place.lower()


def test_simulated_server_throws_and_catches(program: list[str]) -> None:
    with simulate(simulated(program), name="answers", seed=7) as sim:
        sim.serve(Blog, name="blog")
        check_answers(sim.client(timeout=60))
        check_ordinary_failures(sim.client(timeout=60))


@pytest.mark.long
def test_real_server_throws_and_catches_and_logs_only_faults(program: list[str]) -> None:
    with cluster() as made, Client(made.endpoint, timeout=60) as client:
        made.serve(script=f"{BLOG}:Blog")
        running = made.serve(script=f"exec: {shlex.join(program)}")
        check_answers(client)
        assert "ERROR" not in running.output and "WARNING" not in running.output
        check_ordinary_failures(client)
        running.wait_for("ERROR")


@pytest.mark.long
@pytest.mark.parametrize(("status", "details"), [(401, DETAILS), (404, None), (409, "text")])
def test_client_catches_it_from_calls_streams_jobs_and_tasks(
    program: list[str], served: Served, status: int, details: object
) -> None:
    request = json.dumps({"status": status, "details": details})
    answer = ["NoSuchPosting", "no such article", status, details]
    for route, expected in ("blog.get", answer), ("front.relay", ["HandlerFailed"]):
        printed = subprocess.check_output([*program, served.url, route, request], timeout=120)
        assert list(map(json.loads, printed.splitlines())) == [expected] * 5


@pytest.mark.long
def test_previous_clients_do_not_take_it_for_the_gateways_own_status(
    served: Served, classes: str, tmp_path: Path
) -> None:
    command = [require("git"), "-C", HERE.parents[1], "archive", PREVIOUS, "java/src/main", "javascript"]
    archive = subprocess.run(command, capture_output=True)
    if archive.returncode:
        pytest.skip(f"the history here does not have the release: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    jackson = classes.partition(":")[2]
    path = compile_programs(jackson, tmp_path, *tmp_path.rglob("*.java"), HERE / "released/Statuses.java")
    for client in (
        [*JAVA_COMMAND, "-cp", path, "io.palm.Statuses", served.url],
        [require("node"), HERE / "released/statuses.mjs", served.url, (tmp_path / "javascript").as_uri()],
    ):
        printed = subprocess.check_output(client, text=True, timeout=120).splitlines()
        assert printed == (["HandlerFailed NoSuchPosting true"] * 3 + ["cancelled: false"]) * 4
