"""A scenario's report says how many messages ran more than once. The servers' own notes are the reference."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.cli.main import main
from palm.scenario.expectations import Expect
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load
from palm.sim.history import EntryKind
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes
from tests.support.users_project import ROOT

SERVER = """
import asyncio
import os
import time

import palm


class Press(palm.RegisteredServer):
    def plain(self, text: str) -> str:
        self.mark(text)
        time.sleep(0.1)
        return text + "-plain"

    async def waiting(self, text: str) -> str:
        self.mark(text)
        await asyncio.sleep(0.3)
        return text + "-waiting"

    def split(self, text: str):
        self.mark(text)
        yield from (text + "-left", text + "-right")

    def fatal(self, text: str) -> None:
        if self.message.sequence == 2 and self.message.attempt == 1:
            os._exit(1)


def tasks(client):
    for task in [client.enqueue(ROUTE, str(number)) for number in range(8)]:
        task.result(timeout=90)


def named_job(client):
    client.run("all", [str(number) for number in range(8)], ROUTE)
"""
SCENARIO = """
palm: scenario/1
name: press
about: Messages run again after a crash.
clock: {limit: 120s}
world:
  hosts: {edge: , one: , two: }
  servers:
    press: {run: "press.py:Press", hosts: [one, two]}
"""
LOAD = "load: [{id: main, client: edge, route: ROUTE, messages: {count: 8, payload: numbers}, window: 1}]\n"
SENDERS = {
    "job": LOAD.replace("window: 1", "window: 8"),
    "calls": LOAD.replace("window: 1", "calls: true"),
    **{name: f"programs: [{{id: main, host: edge, run: 'press.py:{name}'}}]\n" for name in ("tasks", "named_job")},
}


def write(folder: Path, functions: list[str], rest: str) -> str:
    route = json.dumps([f"press.{function}" for function in functions])
    (folder / "press.py").write_text(SERVER.replace("ROUTE", route))
    (folder / "press.yaml").write_text(SCENARIO + rest.replace("ROUTE", route))
    return str(folder / "press.yaml")


@settings(max_examples=25, deadline=None)
@given(
    functions=st.lists(st.sampled_from(["plain", "waiting", "split"]), min_size=1, max_size=3),
    sender=st.sampled_from(sorted(SENDERS)),
    event=st.sampled_from(["mark", "handling", "answered"]),
    nth=st.integers(1, 20),
)
@example(functions=["waiting"], sender="tasks", event="mark", nth=3)
@example(functions=["split", "plain", "plain"], sender="job", event="mark", nth=20)
def test_count_equals_that_of_the_servers(tmp_path_factory, functions, sender, event, nth):
    script = f"script: [{{id: die, when: {{event: {event}, nth: {nth}}}, do: crash, who: that}}]"
    result = run(load(write(tmp_path_factory.mktemp("press"), functions, SENDERS[sender] + script)), 1)
    notes = Counter(entry.detail for entry in result.history.entries if entry.kind is EntryKind.MARK)
    assert notes and result.repeated == len({note.split("-")[0] for note, times in notes.items() if times > 1})


@pytest.mark.parametrize("name", ["durable/stream", "flow/zip", "scatter/leader-crash", "reduce/two-rounds"])
@pytest.mark.sample("durable/stream")
def test_nothing_is_repeated_without_faults(name):
    scenario = load(ROOT / f"scenarios/{name}.yaml")
    assert run(replace(scenario, script=(), expect=Expect()), 1).repeated == 0


def test_each_report_has_the_count(tmp_path, capsys):
    file, page = write(tmp_path, ["fatal"], LOAD), tmp_path / "run.html"
    assert main(["simulate", file, "--html", str(page)]) == 0
    assert "1 message ran more than once" in capsys.readouterr().out
    assert "1 message ran more than once" in page.read_text()
    main(["simulate", file, "--json"])
    assert json.loads(capsys.readouterr().out)["repeated"] == 1
    main(["simulate", file, "--seeds", "1..2", "--jobs", "1"])
    assert "2 messages ran more than once" in capsys.readouterr().out


@pytest.mark.long
def test_real_run_counts_a_message_that_its_killed_process_never_reported(tmp_path):
    file = write(tmp_path, ["fatal"], LOAD)
    with cheap_processes():
        assert run_real(load(file), file, 1, command=COMMAND).repeated == 1
