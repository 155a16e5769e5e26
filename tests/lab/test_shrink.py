"""Shrinking reduces a failing run to a file with the fewest faults, messages and nodes that break the same check."""

from __future__ import annotations

import re
from hashlib import blake2b
from pathlib import Path
from random import Random
from shutil import copytree
from typing import Iterator, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.errors import HarnessError, ScenarioError
from palm.lab.shrink import Target, Trials, failed_targets, find, shrink, variants
from palm.lab.shrink.candidates import Candidate, TrialResult
from palm.lab.shrink.ddmin import minimize
from palm.lab.shrink.nearest import describe_entry
from palm.lab.shrink.saving import write_found
from palm.lab.shrink.script import removable_faults, with_fixed_times, with_only, with_relative_times
from palm.scenario.actions.processes import Upgrade
from palm.scenario.checks.verdict import Verdict
from palm.scenario.document import quote, read, unquote, write
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, load, parse
from palm.scenario.script import At
from palm.scenario.sources import CodeRef
from palm.sim.history import Entry, EntryKind
from tests.support.examples import scaled
from tests.support.planted import planted

ROOT = Path(__file__).parents[2]
FILES = sorted(path for path in (ROOT / "scenarios").rglob("*.yaml") if "found" not in path.parts)

TWELVE_FAULTS = """
palm: scenario/1
name: twelve
about: Twelve faults, of which two matter where a message is not sent a third time.
runs: {seeds: {pinned: [5]}}
clock: {limit: 90s, settle: 30s}
world:
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [three], service: {lognormal: {p50: 2ms, p99: 10ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [one, two], service: {lognormal: {p50: 90ms, p99: 140ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words, clean.line], messages: {count: 300, payload: words}, rate: 15/s}
script:
  - {id: slow-there, at: 412ms, do: slow, link: "edge -> two", by: 17ms, for: 1913ms}
  - {id: jump, at: 1077ms, do: jump-clock, who: "count[1]", by: 1h}
  - {id: kill, at: 2217ms, do: crash, who: "count[0]"}
  - {id: kill-over, after: {step: kill, plus: 9312ms}, do: restart, who: "step:kill"}
  - {id: compact, at: 3311ms, do: registry.compact}
  - {id: drift, at: 4105ms, do: drift, who: "clean[0]", ppm: 200, for: 6s}
  - {id: twice, after: {step: drift, plus: 613ms}, do: twice, link: "two -> three", chance: 20%, for: 2s}
  - {id: hold, at: 6250ms, do: hold, link: "edge -> two", for: 231ms}
  - {id: kill-again, at: 2291ms, do: crash, who: "count[1]"}
  - {id: kill-again-over, after: {step: kill-again, plus: 2513ms}, do: restart, who: "step:kill-again"}
  - {id: busy, at: 11002ms, do: busy, who: "clean[0]", by: 9ms, for: 3s}
  - {id: lag, at: 11100ms, do: registry.lag-watch, by: 1s, for: 2s}
  - {id: shuffle, at: 12s, do: shuffle, link: "edge <-> one", chance: 10%, for: 2s}
  - {id: drop, at: 13301ms, do: registry.drop-watch}
expect:
  eventually:
    - {check: registered, servers: [clean, count], within: 10s, after: lag}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: latency, job: main, p99: 60s, outside: [kill, hold]}
"""


@pytest.mark.long
def test_twelve_faults_shrink_to_the_two_that_matter(tmp_path: Path) -> None:
    """With the planted bug, a message is lost when both instances die holding it. The shrunk file reproduces the same
    trace with the bug, and passes without it.
    """
    file = tmp_path / "scenarios" / "twelve.yaml"
    file.parent.mkdir()
    file.write_text(TWELVE_FAULTS.replace("examples/", "../examples/"))
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    scenario = load(file)
    assert run(scenario, 5).verdict is Verdict.HOLDS and len(removable_faults(read(TWELVE_FAULTS, "twelve"))) == 11
    with planted("only-twice"):
        found = find(file, run(scenario, 5), jobs=1, seconds=600)
        assert not found.shrunk.is_exhausted and found.shrunk.runs < 150  # about a minute's work
        repeated = load(found.file)
        result = run(repeated, repeated.runs.seeds.pinned[0])
    assert found.target == Target("exactly-once", "main") in failed_targets(result)
    assert result.trace_hash == found.result.trace_hash
    assert removable_faults(read(found.file.read_text(), "found")) == ["kill", "kill-again"]
    assert found.shrunk.after.messages <= 3 and found.shrunk.after.processes <= 2
    assert not any(isinstance(step.trigger, At) for step in repeated.script)
    assert found.nearest is not None and found.nearest.change in ("without kill", "without kill-again")
    assert run(repeated, 5).verdict is Verdict.HOLDS


# -- building blocks --------------------------------------------------------------------------------------------------


@given(st.lists(st.integers(0, 40), unique=True, max_size=24), st.randoms(use_true_random=False))
def test_ddmin_returns_a_minimal_failing_subset(items: list[int], random: Random) -> None:
    """It finds exactly the required items, within the number of attempts that the paper proves."""
    needed = set(random.sample(items, random.randint(0, min(3, len(items)))))
    tries = 0

    def first(selections: Sequence[Sequence[int]]) -> int | None:
        nonlocal tries
        for number, selection in enumerate(selections):
            tries += 1
            if needed <= set(selection):
                return number
        return None

    assert set(minimize(items, first)) == needed
    assert tries <= len(items) ** 2 + 3 * len(items) + 1


@pytest.mark.parametrize("path", FILES, ids=[str(path.relative_to(ROOT / "scenarios")) for path in FILES])
def test_rewritten_file_has_the_same_tree(path: Path) -> None:
    """The result also parses as a scenario."""
    tree = read(path.read_text(), str(path))
    repeated = write(tree)
    assert read(repeated, str(path)) == tree
    parse(repeated, str(path))


@given(st.text().filter(lambda text: not any("\ud800" <= one <= "\udfff" for one in text)))
def test_any_text_survives_quoting(text: str) -> None:
    """This holds however YAML would interpret the unquoted text."""
    word = quote(text)
    assert unquote(word) == text
    assert read(f"key: [{word}, x]", "file") == {"key": [word, "x"]}


def test_restart_is_removed_only_with_its_crash() -> None:
    """A repair is not a fault, so it is kept or removed with its fault. So is a step that waits for a removed one."""
    tree = read(TWELVE_FAULTS, "twelve")
    ids = removable_faults(tree)
    assert "kill-over" not in ids and "lag" not in ids  # a check refers to the end of lag
    left = with_only(tree, ["kill", "jump"])
    assert [unquote(step["id"]) for step in left["script"]] == ["jump", "kill", "kill-over", "lag"]
    assert left["expect"]["finally"][2]["outside"] == ["kill"]
    parse(write(left), str(ROOT / "twelve.yaml"))


def test_relative_and_absolute_triggers_convert_without_changing_times() -> None:
    """A trigger on a step becomes the time at which it fired, and vice versa. Repairs keep their triggers."""
    tree = read(TWELVE_FAULTS, "twelve")
    started = {"slow-there": 412_000_000, "drift": 4_105_000_000, "twice": 4_718_000_000, "kill": 2_217_000_000}
    steps = {unquote(step["id"]): step for step in with_fixed_times(tree, started)["script"]}
    assert steps["twice"]["at"] == "4718ms" and "after" in steps["kill-over"]
    steps = {unquote(step["id"]): step for step in with_relative_times(tree, started)["script"]}
    assert steps["drift"]["after"] == {"step": "slow-there", "plus": "3693ms"} and steps["slow-there"]["at"] == "412ms"


@settings(max_examples=scaled(20))
@given(st.sampled_from(FILES), st.randoms(use_true_random=False))
def test_every_reduction_strategy_terminates(path: Path, random: Random) -> None:
    """No sequence of reductions repeats a scenario, and each eventually runs out."""
    simplifiers = [variants.fewer_messages, variants.fewer_nodes, variants.fewer_settings]
    simplifiers += [variants.earlier_events, variants.rounder_times, variants.shorter_times]
    tree = read(path.read_text(), str(path))
    seen = {write(tree)}
    for _ in range(10_000):
        found = [one for simplify in simplifiers for one in simplify(tree)]
        if not found:
            return
        tree = random.choice(found)
        assert write(tree) not in seen
        seen.add(write(tree))
    raise AssertionError("it goes on and on")


@pytest.mark.parametrize(
    ("entry", "description"),
    [
        (
            Entry(1_204_000_000, EntryKind.HANDLING, "main", 17, "count", "count[1]", 2),
            "at 1.204 s: message 17 of main handling at count[1], attempt 2",
        ),
        (
            Entry(5 * 10**9, EntryKind.CRASHED, server="count", instance="count[1]", detail="ab"),
            "at 5.000 s: crashed count[1] (ab)",
        ),
    ],
)
def test_event_is_described_in_words(entry: Entry, description: str) -> None:
    """The description gives the time, the event and its subject."""
    assert describe_entry(entry) == description


# -- the search -------------------------------------------------------------------------------------------------------


def _pseudo_random_result(candidate: Candidate, file: str, seed: int, target: Target) -> TrialResult:
    """Decide from a hash of the text whether a candidate breaks. The original scenario always does."""
    digest = blake2b(f"{seed}/{candidate.text}".encode(), digest_size=2).digest()
    return TrialResult(fails=digest[0] < 100 or candidate.text == WHOLE, trace_hash=digest.hex())


WHOLE = write(read(TWELVE_FAULTS, "twelve"))


@pytest.mark.long
@settings(max_examples=scaled(8))
@given(st.integers(0, 2**32))
def test_shrinking_never_returns_a_passing_scenario(seed: int) -> None:
    """However erratic the failure, the result was seen to break and is no larger than the original."""
    target, file = Target("exactly-once", "main"), str(ROOT / "twelve.yaml")
    with Trials(file, seed, target, run=_pseudo_random_result, max_runs=100) as runs:
        shrunk = shrink(TWELVE_FAULTS, file, runs)
        assert shrunk is not None
        assert _pseudo_random_result(Candidate(text=shrunk.text), file, seed, target).fails
    parse(shrunk.text, file)
    assert shrunk.after.faults <= 12 and shrunk.after.messages <= 300 and shrunk.after.processes <= 3


@pytest.mark.long
def test_shrinking_does_not_switch_to_an_easier_check() -> None:
    """A p99 of 1 ns always breaks, but the target check needs its crash, so the crash stays."""
    path = ROOT / "scenarios" / "registered" / "worker-crash.yaml"
    text = path.read_text().replace("    - {check: drained, job: main}", "    - {check: latency, job: main, p99: 1ns}")
    text = text.replace("  sometimes:", "  never:")
    broken = failed_targets(run(parse(text, str(path)), 3))
    wanted = Target("never redelivered", "")
    assert broken[0] == Target("latency", "main") and wanted in broken
    with Trials(str(path), 3, wanted, seconds=600) as runs:
        shrunk = shrink(text, str(path), runs)
    assert shrunk is not None and shrunk.after.faults == 1 and shrunk.after.messages == 1
    assert failed_targets(run(parse(shrunk.text, str(path)), 3)) == [wanted]


FEW = """
palm: scenario/1
name: few
about: Two instances can do what one alone cannot.
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: , one: , two: }
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], service: {fixed: 30ms}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 100, payload: words}, rate: 50/s}
script:
  - {id: kill, at: 1s, do: crash, who: "clean[1]"}
  - {id: jump, at: 1500ms, do: jump-clock, who: "clean[0]", by: 1h}
expect:
  finally: [{check: goodput, job: main, least: 45/s}]
"""


@pytest.mark.long
def test_overloaded_world_is_not_a_smaller_failure() -> None:
    """One instance would be too slow even without faults, so the second instance and the crash both stay. The result
    does not depend on the number of search processes.
    """
    file = str(ROOT / "few.yaml")
    found = []
    for jobs in (1, 2):
        with Trials(file, 1, Target("goodput", "main"), jobs=jobs, seconds=600) as runs:
            found.append(shrink(FEW, file, runs))
    shrunk, other = found
    assert shrunk is not None and (shrunk.after.faults, shrunk.after.processes) == (1, 2)
    assert other is not None and (other.text, other.result) == (shrunk.text, shrunk.result)
    tree = read(shrunk.text, file)
    assert removable_faults(tree) == ["kill"]
    assert run(parse(write(with_only(tree, [])), file), 1).verdict is Verdict.HOLDS


@pytest.mark.long
def test_shrinking_keeps_a_surviving_instance() -> None:
    """If only one instance remained, its crash would break any check."""
    file = str(ROOT / "few.yaml")
    text = FEW.replace("check: goodput, job: main, least: 45/s", "check: exactly-once, job: main")
    text = text.replace('at: 1s, do: crash, who: "clean[1]"', "when: {event: handling, nth: 50}, do: crash, who: that")
    with planted("acknowledge-before-work"):
        with Trials(file, 1, Target("exactly-once", "main"), seconds=600) as runs:
            shrunk = shrink(text, file, runs)
    assert shrunk is not None and (shrunk.after.faults, shrunk.after.processes) == (1, 2)
    assert run(parse(shrunk.text, file), 1).verdict is Verdict.HOLDS


def test_failure_that_does_not_reproduce_is_an_error(tmp_path: Path) -> None:
    """The error suggests `--guard`, and no file is written."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    file, text = tmp_path / "few.yaml", FEW.replace("count: 100", "count: 5")
    broken = run(parse(text.replace("45/s", "1000/s"), str(file)), 5)
    file.write_text(text.replace("45/s", "1/s"))
    with pytest.raises(HarnessError, match="goodput of main did not fail again with seed 5: .*--guard"):
        find(file, broken, jobs=1, seconds=60)
    assert not (tmp_path / "found").exists()


def test_exception_in_a_custom_check_fails_only_that_candidate(tmp_path: Path) -> None:
    """The check raises without a certain step, so that step is kept."""
    (tmp_path / "checks.py").write_text("def jumped(history):\n    return 'it did' if history.active['jump'] else ''\n")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    text = FEW.replace("{check: goodput, job: main, least: 45/s}", "{check: custom, run: 'checks.py:jumped'}")
    text, file = text.replace("count: 100", "count: 1"), str(tmp_path / "few.yaml")
    with Trials(file, 1, Target("custom", "jumped"), seconds=600) as runs:
        shrunk = shrink(text, file, runs)
    assert shrunk is not None and removable_faults(read(shrunk.text, file)) == ["jump"]
    with pytest.raises(HarnessError, match=r"check jumped raised KeyError: 'jump' \(.*checks.py:2\)"):
        run(parse(write(with_only(read(shrunk.text, file), [])), file), 1)


def test_cached_runs_do_not_outlive_their_search(tmp_path: Path) -> None:
    """The same scenario passes after the user has fixed the check."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    text = FEW.replace("{check: goodput, job: main, least: 45/s}", "{check: custom, run: 'checks.py:own'}")
    candidate = Candidate(text=text.replace("count: 100", "count: 1"))
    for complaint in ("wrong", ""):
        (tmp_path / "checks.py").write_text(f"def own(history):\n    return {complaint!r}\n")
        with Trials(str(tmp_path / "few.yaml"), 1, Target("custom", "own"), seconds=600) as runs:
            assert bool(runs.first_failing([candidate])) == bool(complaint)


def test_found_file_adjusts_relative_paths(tmp_path: Path) -> None:
    """This covers servers, their upgrades, payload functions and expected results."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    copytree(ROOT / "scenarios" / "restart", tmp_path / "scenarios" / "restart")
    source = tmp_path / "scenarios" / "restart" / "schemas.yaml"
    found = write_found(source.read_text(), source, 3, Target("results", "noted"), "why", "ab" * 16)
    assert found.parent == tmp_path / "scenarios" / "found"
    original, relocated = (sorted(path.resolve() for path in files_of(load(path))) for path in (source, found))
    assert original == relocated and len(original) == 8
    assert [getattr(check, "expected", None) for check in load(found).expect.finally_][0]


def test_found_file_does_not_rewrite_numbers_as_paths(tmp_path: Path) -> None:
    source = ROOT / "scenarios" / "flow" / "ordered-sink-moves.yaml"
    text = source.read_text()
    scales = re.findall(r"do: scale, .*to: \d+}", text)
    found = write_found(text, tmp_path / source.name, 3, Target("exactly-once", "main"), "why", "ab" * 16)
    assert re.findall(r"do: scale, .*to: \d+}", found.read_text()) == scales != []


def files_of(scenario: Scenario) -> Iterator[Path]:
    yield from (server.run.file for server in scenario.world.servers.values())
    yield from (step.action.to.file for step in scenario.script if isinstance(step.action, Upgrade))
    yield from (job.messages.payload.file for job in scenario.load if isinstance(job.messages.payload, CodeRef))


def test_found_file_in_another_format_is_rejected_with_a_fix() -> None:
    """The format is checked first, because the rest of the file may differ too."""
    text = "palm: scenario/1\nfound: {format: 0, whatever: else}\nscrpt: []\n"
    with pytest.raises(ScenarioError, match="expected format 1, found the number 0 .*shrink its scenario again"):
        parse(text, "found.yaml")


PASSES_WITHOUT_BUG = [
    ("pressure/slow-sink", "window-ends-at-the-answer", Target("bounded", "main")),
    ("registered/answer-lost", "answer-not-repeated", Target("exactly-once", "main")),
    ("registry/disk-full", "refused-and-not-started-again", Target("registered", "count")),
]


@pytest.mark.long
@pytest.mark.parametrize(("name", "bug", "target"), PASSES_WITHOUT_BUG)
def test_shrunk_scenario_passes_once_the_planted_bug_is_removed(name: str, bug: str, target: Target) -> None:
    """Shrinking must end with a small scenario that exposes the bug, and not one with impossible expectations."""
    file = ROOT / "scenarios" / f"{name}.yaml"
    seed = load(file).runs.seeds.pinned[0]
    with planted(bug), Trials(str(file), seed, target, seconds=600) as runs:
        shrunk = shrink(file.read_text(), str(file), runs)
    assert shrunk is not None and not shrunk.is_exhausted
    assert shrunk.after.faults <= 2 and shrunk.after.processes <= 2 and shrunk.after.messages <= 65
    assert run(parse(shrunk.text, str(file)), seed).verdict is Verdict.HOLDS


def test_scenario_with_programs_and_no_load_is_shrunk(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(
        "import palm\n"
        "class Echo(palm.RegisteredServer):\n    def echo(self, message): return message\n"
        "def main(client): assert client.call('echo.echo', b'a') == b'b'\n"
    )
    text = """
palm: scenario/1
name: program
about: A program fails.
clock: {limit: 5s}
world: {hosts: {edge: , one: }, servers: {echo: {run: "app.py:Echo", host: one, instances: 2}}}
programs: [{id: main, host: edge, run: "app.py:main"}]
"""
    file = str(tmp_path / "program.yaml")
    with Trials(file, 1, Target("program", "main"), seconds=600) as trials:
        shrunk = shrink(text, file, trials)
    assert shrunk is not None and (shrunk.before.processes, shrunk.after.processes) == (2, 1)
