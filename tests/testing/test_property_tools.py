"""The toolkit for users' property tests: faults as values, strategies that shrink well, and the state machine."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path
from typing import Callable

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import run_state_machine_as_test

from palm import RegisteredServer
from palm.testing import inject_faults, rules, simulate
from palm.testing.faults import Crash, Cut, Fault, Freeze, RegistryDown
from palm.testing.machine import SETTINGS, PalmMachine
from palm.testing.strategies import LONGEST_S, Topology, fault_scripts, payloads, topologies

ROOT = Path(__file__).parents[2]
NAMES = ["shout[0]", "shout[1]"]
FAULTS: list[Fault] = [
    Crash(at=0.5, who="shout[0]", back_after=3.0),
    Freeze(at=0.5, who="shout[0]", lasts=12.0),
    Cut(at=0.5, between="client <-> shout[0]", lasts=4.0),
    RegistryDown(at=0.5, lasts=4.0),
]


class Shout(RegisteredServer):
    def up(self, payload: bytes) -> bytes:
        return payload.upper()


def run_with_faults(script: list[Fault]) -> str:
    """Return the trace hash of thirty messages under a fault script."""
    with simulate(Shout, name="shout", instances=2, seed=7, service_s=0.1) as sim:
        inject_faults(sim, script)
        lines = [b"line %d" % n for n in range(30)]
        assert Counter(sim.client().map(lines, "shout.up")) == Counter(map(bytes.upper, lines))
        sim.run(15)
        return sim.trace_hash


@pytest.fixture(scope="module")
def trace_without_faults() -> str:
    return run_with_faults([])


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: type(fault).__name__)
def test_fault_changes_the_trace_and_loses_no_message(fault: Fault, trace_without_faults: str) -> None:
    assert run_with_faults([fault]) != trace_without_faults


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: type(fault).__name__)
def test_fault_repr_is_valid_code(fault: Fault) -> None:
    """What Hypothesis prints can be pasted into a test."""
    assert eval(repr(fault)) == fault


@settings(max_examples=50, deadline=None)
@given(fault_scripts(NAMES, max_faults=4, within_s=10))
def test_generated_scripts_respect_their_bounds(script: tuple[Fault, ...]) -> None:
    """The bounds cover the count, order, times and targets."""
    assert len(script) <= 4 and list(script) == sorted(script, key=lambda fault: fault.at)
    for fault in script:
        duration = fault.back_after if isinstance(fault, Crash) else fault.lasts
        assert 0 <= fault.at <= 10 and 1 <= duration <= LONGEST_S
        assert getattr(fault, "who", NAMES[0]) in NAMES


@pytest.mark.parametrize(
    ("wanted", "smallest"),
    [
        (lambda script: len(script) > 0, (Crash(at=0.0, who="shout[0]", back_after=1.0, after_message=1),)),
        (
            lambda script: any(isinstance(one, Cut) and one.at > 2 for one in script),
            (Cut(at=3.0, between="client -> shout[0]", lasts=1.0, after_message=1),),
        ),
        (
            lambda script: any(isinstance(one, Freeze) and one.lasts >= 10 for one in script),
            (Freeze(at=0.0, who="shout[0]", lasts=10.0, after_message=1),),
        ),
    ],
)
@pytest.mark.long
def test_scripts_shrink_to_one_simple_fault(
    wanted: Callable[[tuple[Fault, ...]], bool], smallest: tuple[Fault, ...]
) -> None:
    """The fault is of the simplest kind, and as early and short as possible, in whole seconds."""
    quiet = settings(max_examples=2000, deadline=None, database=None, derandomize=True)
    assert find(fault_scripts(NAMES), wanted, settings=quiet) == smallest


def test_payloads_and_topologies_shrink_to_the_simplest() -> None:
    """These are one empty message, and one instance that answers immediately."""
    quiet = settings(deadline=None, database=None, derandomize=True, phases=[Phase.generate, Phase.shrink])
    assert find(payloads(), lambda drawn: True, settings=quiet) == [b""]
    plain = Topology(instances=1, service_s=0.0, delay_s=0.0001)
    assert find(topologies(), lambda drawn: True, settings=quiet) == plain
    assert find(topologies(), lambda drawn: drawn.names("x")[-1] == "x[2]", settings=quiet).instances == 3


@settings(max_examples=15)
@given(payloads(), topologies(), st.data(), st.integers(0, 2**32))
def test_generated_worlds_lose_nothing(lines: list[bytes], topology: Topology, data: st.DataObject, seed: int) -> None:
    """All three strategies are combined, as a user would."""
    script = data.draw(fault_scripts(topology.names("shout"), max_faults=2))
    with topology.simulate(Shout, name="shout", seed=seed) as sim:
        inject_faults(sim, script)
        assert Counter(sim.client().map(lines, "shout.up")) == Counter(map(bytes.upper, lines))


class ShoutUnderFire(PalmMachine):
    server, route = Shout, "shout.up"

    def expected(self, payload: bytes) -> bytes:
        return payload.upper()


TestShoutUnderFire = ShoutUnderFire.TestCase
TestShoutUnderFire.settings = settings(SETTINGS, max_examples=15)


class WrongUnderFire(ShoutUnderFire):
    """A machine that expects results that the server does not give."""

    def expected(self, payload: bytes) -> bytes:
        return payload + b"!"


def test_machine_with_a_wrong_expectation_fails() -> None:
    """This shows that the machine checks the results."""
    machine = WrongUnderFire()
    machine.begin(7)
    machine.send([b"x"])
    with pytest.raises(AssertionError, match=r"\[b'x'\] gave \[b'X'\], not \[b'x!'\]"):
        machine.teardown()


class Doubles(RegisteredServer):
    def double(self, number: int) -> int:
        return 2 * number


def test_machine_sends_valid_payloads_to_a_typed_function() -> None:
    """Random bytes are not numbers, so every message would fail and nothing would be checked."""
    checked = Counter[str]()

    class Machine(PalmMachine):
        server, route, payload = Doubles, "doubles.double", st.integers(0, 99)

        def expected(self, payload: int) -> bytes:
            return b"%d" % (2 * payload)

        def judge(self, sent: list[rules.Sent], results: list[list[bytes]]) -> None:
            super().judge(sent, results)
            checked["results"] += sum(map(len, results))
            checked["failed"] += sum(one.job.ledger.failed for one in sent)

    run_state_machine_as_test(Machine, settings=settings(SETTINGS, max_examples=5, derandomize=True))
    assert checked["results"] > 0 == checked["failed"]


def test_machine_waits_for_a_freeze_to_end_before_checking() -> None:
    """Another instance does the work meanwhile, and the frozen one learns that only after it resumes."""
    machine = ShoutUnderFire()
    machine.begin(0)
    # each takes half a second, so that the first instance holds the message when it freezes
    for index in (0, 1, *[0] * 6):
        machine.crash(index)
    machine.restart(0)
    machine.send([b""])
    machine.freeze(0, 20.0)
    machine.teardown()


def test_final_check_fails_only_while_messages_are_in_flight() -> None:
    with simulate(Shout, name="shout", seed=7, service_s=1.0) as sim:
        client = sim.client()
        sent = [rules.send(client, "shout.up", [b"a", b"b"])]
        rules.advance(sim, 1.5)
        rules.ledger_is_exact(sent)
        with pytest.raises(AssertionError, match="some messages have not finished"):
            rules.nothing_is_open(sim, sent)
        assert rules.drain(sim, sent) == [[b"A", b"B"]]
        rules.advance(sim, 10)
        rules.nothing_is_open(sim, sent)


def test_testing_package_exports_everything() -> None:
    package = importlib.import_module("palm.testing")
    assert [name for name in package.__all__ if getattr(package, name, None) is None] == []
    assert package.PalmMachine is PalmMachine and package.fault_scripts is fault_scripts


def test_plugin_entry_point_is_valid() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    module = importlib.import_module(project["entry-points"]["pytest11"]["palm"])
    assert module.palm_sim and module.pytest_collect_file


def test_plugin_imports_nothing_heavy(tmp_path: Path) -> None:
    """pytest loads the plugin for every project in an environment that has PALM."""
    (tmp_path / "test_other.py").write_text("import sys\ndef test_it():\n    print('LOADED', *sorted(sys.modules))\n")
    env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-s", "-p", "no:cacheprovider", "test_other.py"]
    # Load the plugin by name, as its entry point would, however PALM was installed here.
    command += ["-p", "palm.pytest_plugin"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    loaded = set(done.stdout.partition("LOADED")[2].split("\n")[0].split())
    assert {name for name in loaded if name.startswith("palm")} == {"palm", "palm.pytest_plugin"}
    heavy = {"asyncio", "google.protobuf", "greenlet", "grpc", "hypothesis", "msgspec", "simpy", "yaml", "zmq"}
    assert not heavy & loaded


@given(payloads(min_size=2, max_size=3, max_bytes=1), topologies(max_instances=1), fault_scripts(NAMES, max_faults=1))
def test_strategies_keep_their_limits(job, topology, script):
    assert len(job) in (2, 3) and max(map(len, job)) <= 1
    assert topology.instances == 1 and len(script) <= 1
