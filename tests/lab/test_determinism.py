"""The determinism guard runs a seed in two differently configured processes, and reports the first event that
differs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from palm.cli.main import main
from palm.errors import HarnessError
from palm.lab.determinism import DeterminismChecker
from palm.lab.trace_logger import Inspection, TraceLogger, stable_repr
from palm.scenario.scenario import load

SCENARIOS = Path(__file__).parents[2] / "scenarios"
ORDER_SENSITIVE = (
    "butterfly/workers",
    "calls/first-use",
    "chaos/two-stages",  # faults of processes, links and the registry
    "flow/ordered-sink-drains",
    "reduce/ran-twice",
    "scatter/leader-crash",
    "secure/leaders",
    "store/newcomer",
)
"""One scenario for each order-sensitive part of PALM. `nox -s sweep` runs all scenarios under the guard."""
FOR_CI = ("chaos/two-stages",)

SERVERS = """
import ctypes
from palm import RegisteredServer


class Words(RegisteredServer):
    def sorted_set(self, line):
        return b" ".join(sorted(set(line.split())))

    def order_of_a_set(self, line):
        words = set(line.split())
        out = []
        for word in words:
            out.append(word)
        return b" ".join(out)

    def address(self, line):
        where = id(line)
        return b"%d" % where

    def real_time(self, line):
        moment = (ctypes.c_long * 2)()
        ctypes.CDLL(None).clock_gettime(1, moment)
        seconds, rest = list(moment)
        return b"%d" % rest

    def drawn_by_a_library(self, line):
        number = ctypes.CDLL(None).rand()
        return b"%d" % number

    def cached_by_a_library(self, line):
        library = ctypes.CDLL(None)
        is_cached = library.getenv(b"WORDS_CACHED") != 0
        library.setenv(b"WORDS_CACHED", b"yes", 1)
        return b"%d" % is_cached

    def generated(self, line):
        for word in set(line.split()):
            yield word

    async def awaited(self, line):
        return b"%d" % id(line)
"""
SCENARIO = """
palm: scenario/1
name: guarded
about: A short job.
clock: {limit: 30s}
world:
  hosts: {edge: , one: }
  servers:
    words: {run: "words.py:Words", hosts: [one]}
load:
  - {id: main, client: edge, route: [words.FUNCTION], messages: {count: 20, payload: words}}
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "words.py").write_text(SERVERS)
    return tmp_path


@pytest.fixture(scope="module")
def checker() -> Iterator[DeterminismChecker]:
    """The pair of processes that most of these tests share."""
    with DeterminismChecker() as one:
        yield one


def scenario(folder: Path, function: str) -> Path:
    path = folder / "guarded.yaml"
    path.write_text(SCENARIO.replace("FUNCTION", function))
    return path


@pytest.mark.timeout(600)  # these are whole runs, possibly on a busy machine
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name not in FOR_CI)) for name in ORDER_SENSITIVE]
)
def test_scenario_is_deterministic_across_processes(name: str, checker: DeterminismChecker) -> None:
    """The processes differ in hash seed, memory addresses, time zone and real time."""
    path = SCENARIOS / f"{name}.yaml"
    found = checker.compare(path, load(path).runs.seeds.pinned[0])
    assert found.difference is None and found.events > 1000
    assert found.trace_hashes[0] == found.trace_hashes[1] != ""


@pytest.mark.sample("order_of_a_set-for word in words:-word is b'")
@pytest.mark.parametrize(
    ("function", "line", "message"),
    [
        ("order_of_a_set", "for word in words:", "word is b'"),
        ("real_time", "seconds, rest = list(moment)", "is "),
        ("drawn_by_a_library", "number = ctypes.CDLL(None).rand()", "number is "),
        ("cached_by_a_library", 'is_cached = library.getenv(b"WORDS_CACHED") != 0', "is_cached is False"),
        ("generated", "for word in set(line.split()):", "word is b'"),
    ],
)
def test_nondeterminism_is_traced_to_its_line(
    folder: Path, checker: DeterminismChecker, function: str, line: str, message: str
) -> None:
    """The first differing event is the function's first result, and the report names the step that caused it."""
    difference = checker.compare(scenario(folder, function), 7).difference
    assert difference is not None
    assert difference.one != difference.other and f"words[0]: Words.{function}" in difference.one
    assert difference.where.startswith(str(folder / "words.py")) and difference.where.endswith(line)
    assert message in difference.step


def test_sorting_a_set_restores_determinism(folder: Path, checker: DeterminismChecker) -> None:
    """This is the fix that the guard suggests."""
    assert checker.compare(scenario(folder, "sorted_set"), 7).difference is None


def test_nondeterministic_coroutine_is_traced_to_its_definition(folder: Path, checker: DeterminismChecker) -> None:
    """Its steps are not traced, so the report gives its location and both results."""
    difference = checker.compare(scenario(folder, "awaited"), 7).difference
    assert difference is not None and difference.one != difference.other
    line = SERVERS.splitlines().index("    async def awaited(self, line):") + 1
    assert difference.where == f"{folder / 'words.py'}:{line}"


def test_guard_command_exits_with_3_and_gives_the_location(
    folder: Path, checker: DeterminismChecker, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The output has the replay command, both events, the source location and a fix."""
    monkeypatch.setattr("palm.cli.simulate.guard.DeterminismChecker", lambda: nullcontext(checker))  # already running
    path = scenario(folder, "address")
    assert main(["simulate", str(path), "--guard"]) == 3
    first, second, *rest = capsys.readouterr().out.splitlines()
    assert first.startswith(f"palm simulate {path} --seed ") and second.startswith("DIFFERS")
    assert any("words.py" in line and line.endswith("where = id(line)") for line in rest)
    assert any("where is " in line for line in rest) and rest[-1].startswith("  why ")


def test_file_that_cannot_run_is_an_error(folder: Path, checker: DeterminismChecker) -> None:
    """Two runs that fail in the same way prove nothing."""
    path = scenario(folder, "address")
    (folder / "words.py").write_text(f"{SERVERS}\nraise RuntimeError('broken')")
    with pytest.raises(HarnessError, match="both runs of seed 7 failed: .*broken"):
        checker.compare(path, 7)


def test_guard_traces_both_arguments_of_a_reducer() -> None:
    """A reducer takes two payloads, unlike other functions."""
    lines: list[str] = []
    fold: Callable[..., bytes] = TraceLogger(lines.append, Inspection()).wrap("sums[0]", lambda one, other: one + other)
    assert fold(b"1", b"2") == b"12" and "(b'1', b'2')" in lines[0] and "b'12'" in lines[1]


def test_values_are_formatted_identically_in_every_process() -> None:
    """Sets are sorted, addresses are omitted, and long values are truncated."""
    assert stable_repr({b"b", b"a"}) == "{b'a', b'b'}"
    assert stable_repr([object(), {"k": (1, 2.5)}]) == "[<object>, {'k': (1, 2.5)}]"
    assert "0x" not in stable_repr(lambda: None) and len(stable_repr("x" * 1000)) < 300
    assert stable_repr(list(range(60))).endswith("... of 60]")
