"""Servers in other languages in the simulator, where a real process runs the functions of each simulated one."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import psutil
import pytest

from palm import DeadLettered, HandlerFailed, MessageFailed
from palm.core.kinds import traits_of
from palm.errors import BadRequest
from palm.net.children.blocking_worker import BlockingWorker
from palm.process.in_simulator import simulated
from palm.process.palm_command import environment
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.server.other_languages import server_class
from palm.testbed.run import run_real
from palm.testing import simulate
from palm.wire.worker_messages import FunctionDescription, ServerDescription
from tests.languages import features
from tests.languages.conftest import JAVA_COMMAND
from tests.support.examples import sampled
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.tools import require

HERE = Path(__file__).parent
KINDS = ("parts", "fork", "meet", "total")
SERVERS = (*KINDS, "totals", "options")


@pytest.fixture(params=["java", "node"])
def programs(request: pytest.FixtureRequest) -> dict[str, list[str]]:
    """The commands for `odd`, and for the servers of Kinds.java or kinds.mjs."""
    if request.param == "java":
        java = [*JAVA_COMMAND, "-cp", request.getfixturevalue("classes")]
        return {"odd": [*java, "Odd"], **{name: [*java, "Kinds", name] for name in SERVERS}}
    require("node")
    return {
        "odd": ["node", str(HERE / "odd.mjs")],
        **{name: ["node", str(HERE / "kinds.mjs"), name] for name in SERVERS},
    }


@pytest.mark.parametrize("programs", sampled(["java", "node"], in_ci=["node"]), indirect=True)
def test_functions_behave_as_on_real_processes(
    programs: dict[str, list[str]], capfd: pytest.CaptureFixture[str]
) -> None:
    """This covers results, errors, retries, batches, nested calls, `features`, and messages that kill their process."""
    odd = simulated(programs["odd"])
    with simulate(odd, name="odd", seed=7) as sim:
        sim.serve(odd, name="other")
        client = sim.client(timeout=60)
        assert list(client.map([b"two boats", b"", b"one"], "odd.words", ordered=True)) == [b"two", b"boats", b"one"]
        with pytest.raises(HandlerFailed, match="no such word: tar") as caught:
            client.call("odd.throws", b"tar")
        assert "odd." in caught.value.place.lower()
        assert client.call("odd.shaky", b"x") == b"x"
        assert client.call("odd.asks", b"tar") == b"tar HandlerFailed tar 4 a x 1 None 1"
        assert client.call("odd.watches", b"tar") == b"set a=tar, set a=tar!, set b=, delete a=, drop =, True, a"
        assert sorted(client.map([b"twice", b"none", b"x"], "odd.many"))[-2:] == [b"2", b"3"]
        for check in (*features.IN_EVERY_LANGUAGE, *features.WITH_CONCURRENT_CALLS):
            check(client)
        with pytest.raises(MessageFailed, match="more than 65536 results"):
            list(client.map([b""], "odd.floods"))  # the library stops an endless generator
        with pytest.raises(DeadLettered):
            client.call("odd.poison", b"die")
        sim.drain("other[0]")
        sim.run(5)
        assert "odd is closed" in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("programs", ["java"], indirect=True)
def test_all_server_kinds_behave_as_on_real_processes(programs: dict[str, list[str]]) -> None:
    """A scatter with a failing part, joined branches, and a reduction with a message that cannot be added all work.

    test_servers.py checks the same for JavaScript, on real processes.
    """
    with simulate(simulated(programs["odd"]), name="odd", seed=7) as sim:
        for name in KINDS:
            sim.serve(simulated(programs[name]), name=name)
        client = sim.client(timeout=60)
        assert client.call("parts.letters", b"a b!") == b"a-b(3 java.lang.IllegalArgumentException)"
        route = ["fork.sides", {"left": ["odd.echo"], "right": ["odd.words"]}, "meet.show", "total.add"]
        job = client.job([b"two boats", b"tar", b" ", b"t!"], route, errors="yield")
        error, *results = sorted(client.submit(job), key=lambda one: isinstance(one, bytes))
        assert sorted(map(bytes, results)) == [b" +-", b"two boats+two+boats|tar+tar"]
        assert isinstance(error, HandlerFailed) and error.text == "it cannot be added"
        features.branch_gets_its_results_before_an_error(client)


@pytest.mark.long
@pytest.mark.parametrize("programs", ["node"], indirect=True)
def test_frozen_ordered_sink_does_not_roll_the_store_back(programs: dict[str, list[str]]) -> None:
    """The instance freezes between its read and its write, and continues after the job has ended elsewhere."""
    with simulate(simulated(programs["totals"]), name="totals", instances=2, seed=1) as sim:
        client = sim.client(timeout=60)
        store = client.store("totals")
        store.put("ready", b"")
        sim.run(2)
        sim.when("mark", lambda name: sim.freeze(name, 40))
        assert sorted(client.map(range(1, 31), "totals.add", returns=int)) == list(range(1, 31))
        store.put("resume", b"")
        sim.run(60)
        assert json.loads(store.get("total") or "") == [30, 465]


def test_program_can_declare_every_option_of_a_python_class(programs: dict[str, list[str]]) -> None:
    """The options are validated by the same rules as in Python."""
    process = BlockingWorker(programs["options"], environment())
    process.kill()
    assert process.offers == ServerDescription(
        kind="SinkServer",
        name="options",
        functions=(
            FunctionDescription(
                "all",
                retries=2,
                backoff_s=0.25,
                timeout_s=1.5,
                at_most_once=True,
                concurrency=3,
                batch=4,
                callers=("billing",),
            ),
        ),
        attributes={
            "partial": "skip",
            "part_deadline": 0.5,
            "join": "order",
            "consume": True,
            "every": 7,
            "outputs": {"all": ("left", "right")},
            "max_payload_bytes": 1000,
        },
    )
    with pytest.raises(BadRequest, match="has at_most_once and retries=2"):
        server_class(process.offers)
    plain = process.offers.functions[0]._replace(retries=0)
    traits = traits_of(server_class(process.offers._replace(functions=(plain,)))())
    assert (traits.join, traits.consume, traits.max_payload_bytes) == ("order", True, 1000)


@pytest.fixture
def scenario_file(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The example scenario, or a copy whose function makes concurrent calls and uses the store."""
    require("node")
    example = HERE.parents[1] / "javascript/examples/words.yaml"
    if request.param == "example":
        return example
    program = json.dumps(f"exec: node {shlex.quote(str(HERE / 'concurrent.mjs'))}")
    (tmp_path / "words.yaml").write_text(example.read_text().replace("words.js", program))
    return tmp_path / "words.yaml"


@pytest.mark.long
@pytest.mark.parametrize("scenario_file", ["concurrent"], indirect=True)
def test_same_seed_gives_the_same_trace(scenario_file: Path) -> None:
    """This holds even if an instance dies during concurrent calls, and no process is left behind."""
    first, second = (run(load(scenario_file), 1) for _ in range(2))
    assert first.verdict is Verdict.HOLDS, first.checks
    assert first.trace_hash == second.trace_hash
    assert not [child for child in psutil.Process().children(recursive=True) if child.name().startswith("node")]


@pytest.mark.long
@pytest.mark.parametrize("scenario_file", ["example", "concurrent"], indirect=True)
def test_scenario_also_runs_on_real_processes(scenario_file: Path) -> None:
    """The scenario's fault kills an instance as its program starts the twentieth message."""
    with cheap_processes():
        result = run_real(load(scenario_file), str(scenario_file), 1, command=COMMAND)
    assert result.verdict is Verdict.HOLDS, result
