"""The pytest plugin's reports on simulator tests: explanations of failures, and warnings about weak tests."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path

import pytest

from palm.errors import PalmError
from palm.sim.timeline.explain import Explanation, explain, idle_instances
from palm.sim.timeline.page import failure_page
from palm.testing.pytest_items import node_argument
from palm.testing.recorder import Recording, write_scenario

FOUND_DIRECTORY = Path("scenarios", "found")


def scripted_failure(recording: Recording, item: pytest.Item, seed: int | None, error: str) -> list[str]:
    """Return report lines that explain the last simulation of a failed test, and save that simulation as an HTML report
    and a scenario file.
    """
    options = [] if seed is None else ["--palm-seed", str(seed)]
    command = shlex.join(["pytest", node_argument(item), *options])
    explanation, name = explain(recording.timeline), f"{file_stem(item)}-{recording.trace_hash[:8]}"
    lines = [explanation.as_text(), ""] if recording.timeline.steps else []
    lines += [f"replay: {command}", f"trace {recording.trace_hash}"]
    if recording.timeline.steps:
        lines.append(write_page(explanation, item, name, error, command))
    if recording.timeline.has_model:  # a scenario would make the calls one after another, and so show a correct run
        return lines
    plugin = [] if item.config.pluginmanager.has_plugin("palm") else ["-p", "palm.pytest_plugin"]
    first_line = error.partition("\n")[0]
    about = f"The steps of {item.nodeid} before it failed: {first_line:.200}"
    try:
        file = write_scenario(
            recording, name, about, item.config.rootpath / FOUND_DIRECTORY, [item.nodeid, *options, *plugin]
        )
    except (PalmError, ValueError, OSError) as problem:
        return [*lines, f"not written as a scenario: {problem}"]
    return [*lines, f"what it did: palm simulate {shlex.quote(os.path.relpath(file))} --html run.html"]


def weak_test_reasons(recording: Recording) -> list[str]:
    """Return the reasons why a test that passed may be too weak to reveal bugs. This function is for tests that inject
    their own faults.
    """
    asked_for_faults = recording.faults or recording.steps or recording.scheduled
    if not asked_for_faults or not recording.timeline.executions:
        return []
    reasons = [f"{name} got no work" for name in sorted(idle_instances(recording.timeline, recording.workers))]
    return [*reasons, "no fault touched a message"] if recording.had_no_effective_fault else reasons


def file_stem(item: pytest.Item) -> str:
    return re.sub(r"[^a-z0-9]+", "-", item.nodeid.partition("::")[2].lower()).strip("-")[:80]


def write_page(explanation: Explanation, item: pytest.Item, name: str, error: str, command: str) -> str:
    file = item.config.rootpath / FOUND_DIRECTORY / f"{name}.html"
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(failure_page(explanation, item.nodeid, error, command), encoding="utf-8", errors="replace")
    except OSError as problem:
        return f"no report was written: {problem}"
    return f"report: {os.path.relpath(file)}"
