"""The HTML report of a run, without a browser: its data columns, its summary and its escaping."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from shutil import copy
from typing import Any

import pytest

from palm.cli.main import main
from palm.lab.report import FrameLog, page
from palm.lab.report.columns import columns
from palm.lab.report.page import json_for_script
from palm.lab.report.summary import summarize
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import Scenario, parse
from palm.sim.history import EntryKind

ROOT = Path(__file__).parents[2]
FAULTY_SCENARIO = """
palm: scenario/1
name: troubled
about: Lines are counted while a link is cut, another holds frames, and an instance dies.
clock: {limit: 60s, settle: 20s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one]}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], instances: 2}
links:
  - {between: "* <-> *", delay: 50ms}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 350, payload: words}, rate: 50/s}
script:
  - {id: gone, at: 2500ms, do: cut, link: "one -> two", for: 1s}
  - {id: waits, at: 4s, do: hold, link: "one -> three", for: 1s}
  - {id: die, at: 6s, do: crash, who: "count[1]", memory: lost}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
"""
LIGHT_SCENARIO = FAULTY_SCENARIO.replace("count: 350", "count: 70").replace("50/s", "10/s")


@pytest.fixture(scope="module")
def scenario() -> Scenario:
    return parse(FAULTY_SCENARIO, str(ROOT / "troubled.yaml"))


@pytest.fixture(scope="module")
def recorded(scenario: Scenario) -> tuple[Result, FrameLog]:
    frame_log = FrameLog()
    return run(scenario, 7, frame_log=frame_log), frame_log


@pytest.fixture(scope="module")
def report_data(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> dict[str, Any]:
    table: dict[str, Any] = json.loads(json.dumps(columns(scenario, *recorded)))
    return table


@pytest.mark.long
def test_frame_log_does_not_change_the_trace(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> None:
    assert run(scenario, 7).trace_hash == recorded[0].trace_hash


def test_columns_match_the_history(recorded: tuple[Result, FrameLog], report_data: dict[str, Any]) -> None:
    """Every entry appears in order, with its time, kind, job and sequence number."""
    events = report_data["events"]
    rows = zip(accumulate(events["at"]), events["kind"], events["job"], accumulate(events["sequence"]), strict=True)
    kinds, jobs = report_data["kinds"]["events"], [job["name"] for job in report_data["jobs"]]
    assert [(at, kinds[kind], jobs[job] if job >= 0 else "", sequence) for at, kind, job, sequence in rows] == [
        (entry.at, entry.kind.value, entry.job, entry.sequence) for entry in recorded[0].history.entries
    ]


def test_every_message_appears_in_the_frames_that_carried_it(report_data: dict[str, Any]) -> None:
    """A message goes from the client through both stages, and returns as a result."""
    frames = report_data["frames"]
    lanes = [lane["server"] for lane in report_data["lanes"]]
    kinds = report_data["kinds"]["frames"]
    hops: dict[int, list[tuple[str, str, str]]] = {}
    sequences = iter(accumulate(frames["sequence"]))
    for row, carries in enumerate(frames["carries"]):
        for _ in range(carries):
            hop = kinds[frames["kind"][row]], lanes[frames["from"][row]], lanes[frames["to"][row]]
            hops.setdefault(next(sequences), []).append(hop)
    assert sorted(hops) == list(range(350))
    route = [("message", "client@edge", "clean"), ("message", "clean", "count"), ("result", "count", "client@edge")]
    assert all(set(route) <= set(seen) for seen in hops.values())
    assert [seen for seen in hops.values() if seen == route], "most messages went their way once"


def test_lost_held_and_broken_frames_are_marked(report_data: dict[str, Any]) -> None:
    """A frame is broken if its destination died while it was in transit."""
    fates = {report_data["kinds"]["fates"][fate] for fate in report_data["frames"]["fate"]}
    assert {"sent", "cut", "held", "broken"} <= fates


def test_faults_name_the_affected_processes(report_data: dict[str, Any], recorded: tuple[Result, FrameLog]) -> None:
    """A link fault names both ends, and a crash names the victim."""
    lanes = [lane["name"] for lane in report_data["lanes"]]
    lanes_by_fault = {fault["title"]: [lanes[lane] for lane in fault["lanes"]] for fault in report_data["faults"]}
    assert lanes_by_fault["gone: cut"] == ["clean[0]", "count[0]"] and lanes_by_fault["waits: hold"] == [
        "clean[0]",
        "count[1]",
    ]
    assert lanes_by_fault["die: crash"] == list(recorded[1].targets["die"]) and len(lanes_by_fault["die: crash"]) == 1


def test_summary_is_chronological_and_has_figures(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> None:
    """Each line gives the subject, fault, time, duration and effect, and the last gives the verdict."""
    result, frame_log = recorded
    lines = summarize(scenario, result, frame_log)
    texts = [line.text for line in lines]
    assert texts[0].startswith(
        "The cluster has 1 instance of clean, 2 instances of count. edge sends 350 messages of main"
    )
    cut = next(text for text in texts if "(gone)" in text)
    assert cut.startswith(
        f"At 2.500 s one -> two was cut for 1.000 s (gone): {result.history.touched['gone']} frames were lost"
    )
    held = f"were held for 1.000 s (waits): {result.history.touched['waits']} frames were held."
    assert any(f"frames on one -> three {held}" in text for text in texts)
    (victim,) = frame_log.targets["die"]
    assert any(f"{victim} crashed, and was down for 2.000 s (die)" in text for text in texts)
    assert not any(f"{victim} crashed." in text for text in texts), "a scripted crash is reported once"
    assert [line.at for line in lines] == sorted(line.at for line in lines)
    assert texts[-1].endswith("checks hold.") or "inconclusive" in texts[-1] or "broken" in texts[-1]


def test_summary_describes_registry_faults() -> None:
    """The registry is named as a subject, although it is not an instance."""
    script = """script:
  - {id: die, at: 1s, do: crash, who: registry}
  - {id: back, at: 3s, do: restart, who: registry}
  - {id: short, at: 5s, do: registry.compact}
"""
    scenario = parse(LIGHT_SCENARIO.partition("script:")[0] + script, str(ROOT / "troubled.yaml"))
    frame_log = FrameLog()
    texts = " ".join(line.text for line in summarize(scenario, run(scenario, 7, frame_log=frame_log), frame_log))
    assert "At 1.000 s the registry crashed, and was down for 2.000 s (die)" in texts
    assert "the registry was restarted (back)" in texts
    assert re.search(r"the registry compacted its history \(short\): [1-9]\d* changes\.", texts)


def test_summary_explains_an_instance_that_exited_by_itself() -> None:
    """The instance starts while the registry is unreachable, gives up, and is restarted."""
    lost = """script:
  - {id: apart, at: 1s, do: cut, link: "three <-> registry", for: 9s}
  - {id: again, at: 2s, do: restart, who: "count[1]"}
"""
    scenario = parse(LIGHT_SCENARIO.partition("script:")[0] + lost, str(ROOT / "troubled.yaml"))
    frame_log = FrameLog()
    texts = [line.text for line in summarize(scenario, run(scenario, 7, frame_log=frame_log), frame_log)]
    assert "At 7.000 s count[1] exited without serving because it could not register." in texts


def test_summary_links_to_the_slowest_message(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> None:
    result, frame_log = recorded
    sent = {entry.sequence: entry.at for entry in result.history.entries if entry.kind is EntryKind.SENT}
    done = {entry.sequence: entry.at for entry in result.history.entries if entry.kind is EntryKind.DELIVERED}
    (line,) = [line for line in summarize(scenario, result, frame_log) if line.message is not None]
    assert line.message is not None and line.message[0] == "main"
    assert done[line.message[1]] - sent[line.message[1]] == max(done[one] - sent[one] for one in done)


def test_text_from_a_run_is_escaped(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> None:
    """Names and reasons that contain tags stay text, in the page and in its data."""
    evil = "</script><script>alert(1)</script><img src=x onerror=alert(2)>"
    result, frame_log = recorded
    hostile = replace(result, scenario=evil, checks=tuple(replace(one, why=evil) for one in result.checks))
    text = page(replace(scenario, about=evil), hostile, frame_log, f"palm simulate '{evil}'")
    assert "<script>alert" not in text and "<img" not in text
    assert text.count("<script") == 2 and text.count("</script>") == 2
    assert json.loads(json_for_script({evil: evil})) == {evil: evil} and "<" not in json_for_script({evil: evil})


def test_page_needs_no_network(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> None:
    """It has no external URLs, and its content security policy forbids loading any."""
    text = page(scenario, *recorded, "palm simulate troubled.yaml --seed 7")
    assert not re.search(r"""(?:src|href|url)\s*[=(]|@import|https?:|fetch\(|XMLHttpRequest|import\(""", text)
    assert "default-src 'none'" in text


def test_template_is_filled_in_one_pass(scenario: Scenario, recorded: tuple[Result, FrameLog]) -> None:
    """Every placeholder is replaced, and inserted text is not expanded again."""
    text = page(scenario, *recorded, "palm simulate {{data}}")
    assert text.count("{{") == text.count("{{data}}") == 1


def test_frames_beyond_the_limit_are_counted() -> None:
    """The report says how many it omits."""
    scenario, frame_log = parse(LIGHT_SCENARIO, str(ROOT / "troubled.yaml")), FrameLog(max_frames=10)
    result = run(scenario, 7, frame_log=frame_log)
    assert len(frame_log.frames) == 10 and frame_log.omitted > 100
    assert columns(scenario, result, frame_log)["omitted"] == frame_log.omitted


def write_scenario_files(folder: Path) -> Path:
    """Write the scenario and its servers into `folder`."""
    for name in ("clean.py", "count.py"):
        copy(ROOT / "examples" / "text" / name, folder)
    path = folder / "troubled.yaml"
    path.write_text(LIGHT_SCENARIO.replace("examples/text/", ""))
    return path


def test_html_option_writes_the_report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The usual output is still printed, and the page starts with the replay command."""
    path = write_scenario_files(tmp_path)
    out = tmp_path / "report.html"
    assert main(["simulate", str(path), "--seed", "7", "--html", str(out)]) == 0
    assert f"report  {out}" in capsys.readouterr().out
    body = out.read_text().partition("<body>")[2]
    assert re.sub(r"<[^>]+>", "", body).strip().splitlines()[0].startswith(f"palm simulate {path} --seed 7")


def test_html_option_requires_one_seed_and_a_writable_path(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write_scenario_files(tmp_path)
    assert main(["simulate", str(path), "--seeds", "1..3", "--html", str(tmp_path / "x.html")]) == 3
    assert "--seed N" in capsys.readouterr().err and not (tmp_path / "x.html").exists()
    assert main(["simulate", str(path), "--html", str(tmp_path / "none" / "x.html")]) == 3
    assert capsys.readouterr().err.count("\n") == 1


def test_summary_counts_the_messages_of_each_client_of_a_job() -> None:
    text = FAULTY_SCENARIO.partition("script:")[0].replace("count: 350", "count: 3").replace("50/s", "9/s, clients: 2")
    scenario, frame_log = parse(text, str(ROOT / "troubled.yaml")), FrameLog()
    html = page(scenario, run(scenario, 1, frame_log=frame_log), frame_log, "palm simulate")
    assert "Of 3 messages of main[0], 3 delivered" in html and "Of 3 messages of main[1], 3 delivered" in html
