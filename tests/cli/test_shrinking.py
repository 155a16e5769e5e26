"""How `palm simulate` shrinks failing runs, including harness errors, and which files it writes."""

from __future__ import annotations

import json
from pathlib import Path
from shutil import copy

import pytest

from palm.cli.main import main

ROOT = Path(__file__).parents[2]
PATIENTLY = ["--jobs", "1", "--shrink-for", "600"]
"""On a busy machine, the default of one minute may end before shrinking is complete."""

CHECKS = """
def falls(history):
    deaths = sum(entry.kind.value == "crashed" for entry in history.entries)
    return "" if 1 / (1 - min(deaths, 1)) else "it cannot be"
"""
SMALL = """
palm: scenario/1
name: small
about: A job whose check falls over where somebody died.
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: , one: , two: }
  servers:
    clean: {run: "clean.py:Clean", hosts: [one, two]}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 6, payload: words}, rate: 2/s}
FAULTS
expect:
  finally: [{check: custom, run: "checks.py:falls"}]
"""
SCRIPT = """script:
  - {id: slow, at: 1s, do: slow, link: "edge <-> one", by: 2ms, for: 1s}
  - {id: jump, at: 1500ms, do: jump-clock, who: "clean[0]", by: 1h}
  - {id: kill, at: 2s, do: crash, who: "clean[1]"}
  - {id: over, after: {step: kill, plus: 2s}, do: restart, who: "clean[1]"}"""
CHAOS = "chaos: {mix: {crash: 1, jump-clock: 1}, swarm: false, budget: {total: 4, gap: 200ms}, until: 4s}"
ONE_HOST = SMALL.replace("[one, two]", "[one]").replace(", two: }", "}").replace("count: 6", "count: 1")
"""A scenario that leaves little to shrink."""
CRASHED = """expect:
  faults: may-miss
  never: [{seen: crashed}]
"""


@pytest.fixture
def small(tmp_path: Path) -> Path:
    copy(ROOT / "examples" / "text" / "clean.py", tmp_path)
    (tmp_path / "checks.py").write_text(CHECKS)
    path = tmp_path / "small.yaml"
    path.write_text(SMALL.replace("FAULTS", SCRIPT))
    return path


def found_files(path: Path) -> list[Path]:
    return sorted((path.parent / "found").iterdir()) if (path.parent / "found").exists() else []


@pytest.mark.long
def test_run_with_a_harness_error_is_shrunk(small: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """After a sweep, shrinking is automatic. It keeps only the necessary fault and message, and writes a file that
    fails the same way with exit code 3.
    """
    assert main(["simulate", str(small), "--seeds", "5..6", *PATIENTLY]) == 3
    output = capsys.readouterr()
    assert "check falls raised ZeroDivisionError: division by zero (" in output.out + output.err
    assert "shrunk  3 faults to 1, 6 messages to 1, 2 processes to 1" in output.out
    assert "FAILED  the simulator (ZeroDivisionError at checks.py:4)" in output.out
    assert "nearest passing run: without kill; " in output.out and "Traceback" not in output.out + output.err
    [found] = found_files(small)
    assert found.name.startswith("harness-") and "do: crash" in found.read_text()
    assert main(["simulate", str(found)]) == 3
    assert "ZeroDivisionError" in capsys.readouterr().err


def test_single_failing_run_is_not_shrunk_by_default(small: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The command prints one line and writes nothing."""
    assert main(["simulate", str(small), "--seed", "5"]) == 3
    assert capsys.readouterr().err.count("\n") == 1 and not found_files(small)


def test_run_that_cannot_start_is_not_shrunk(small: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """If the server file does not load, there is nothing to shrink, and the output says so."""
    server = small.parent / "clean.py"
    server.write_text(server.read_text() + "\n1 / 0\n")
    assert main(["simulate", str(small), "--seeds", "5..6", *PATIENTLY]) == 3
    output = capsys.readouterr()
    assert (
        "does not load: ZeroDivisionError" in output.out and "not shrunk: the scenario could not be run" in output.err
    )


def test_shrunk_chaos_run_keeps_only_the_smallest_file(small: Path, capsys: pytest.CaptureFixture[str]) -> None:
    small.write_text(ONE_HOST.replace("FAULTS", CHAOS).partition("expect:")[0] + CRASHED)
    assert main(["simulate", str(small), "--seed", "5", "--shrink", *PATIENTLY]) == 1
    assert "faults were saved as a scenario" not in capsys.readouterr().out
    [found] = found_files(small)
    assert found.name.startswith("never-crashed-") and "chaos:" not in found.read_text()


def test_unshrunk_chaos_run_is_saved_as_a_plain_scenario(small: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The saved scenario fails in the same way."""
    small.write_text(SMALL.replace("FAULTS", CHAOS).partition("expect:")[0] + CRASHED)
    assert main(["simulate", str(small), "--seed", "5"]) == 1
    assert "faults were saved as a scenario" in capsys.readouterr().out
    [found] = found_files(small)
    assert found.name == "small-5.yaml" and main(["simulate", str(found), "--seed", "5"]) == 1


def test_shrunk_harness_error_is_reported_as_json(small: Path, capsys: pytest.CaptureFixture[str]) -> None:
    small.write_text(ONE_HOST.replace("FAULTS", 'script: [{id: kill, at: 1s, do: crash, who: "clean[0]"}]'))
    assert main(["simulate", str(small), "--seed", "5", "--shrink", "--json", *PATIENTLY]) == 3
    report = json.loads(capsys.readouterr().out)
    assert report["check"] == "harness" and report["faults"] == 1 and Path(report["shrunk"]).exists()
