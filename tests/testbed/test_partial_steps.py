"""A real run names the steps that it has performed only in part."""

from types import SimpleNamespace

import pytest

from palm.cli.simulate.real import _show
from palm.scenario.checks.verdict import Verdict
from palm.scenario.scenario import load, parse
from palm.testbed.partial_steps import describe_partial_steps
from palm.testbed.run import run_real
from tests.support.real_runs import COMMAND, cheap_processes

SERVERS = """
import palm

class Plain(palm.RegisteredServer):
    def relay(self, payload):
        return self.call("parent.echo", payload)

class Parent(palm.RegisteredServer):
    @palm.function(process=True)
    def echo(self, payload):
        return payload
"""
SCENARIO = """
palm: scenario/1
name: partial
about: Faults that real processes perform in part, and others.
clock: {limit: 60s, settle: 10s}
world:
  hosts: {edge: , one: }
  servers:
    plain: {run: "servers.py:Plain", host: one}
    parent: {run: "servers.py:Parent", host: one}
load:
  - {id: main, client: edge, route: [plain.relay, parent.echo], messages: {count: 10, payload: words}, rate: 10/s}
script:
  - {id: ntp, when: {event: delivered}, do: jump-clock, who: plain, by: -3s}
  - {id: fast, after: {step: ntp}, do: drift, who: plain, ppm: 1000, for: 100ms}
  - {id: whole, after: {step: ntp}, do: freeze, who: plain, for: 100ms}
  - {id: half, after: {step: ntp}, do: freeze, who: parent, for: 100ms}
  - {id: load, after: {step: ntp}, do: busy, who: parent, by: 1ms, for: 100ms}
  - {id: thin, after: {step: ntp}, do: throttle, link: edge <-> one, rate: 1MB/s, for: 100ms}
expect:
  faults: may-miss
  finally: [{check: exactly-once, job: main}]
"""


def test_partial_steps_keep_the_verdict_and_get_a_note(tmp_path, capsys):
    (tmp_path / "servers.py").write_text(SERVERS)
    (file := tmp_path / "partial.yaml").write_text(SCENARIO)
    with cheap_processes():
        result = run_real(load(file), str(file), 1, command=COMMAND)
    _show(result, file.name, 1)
    assert result.verdict is Verdict.HOLDS
    clocks = "changed only PALM's own clocks, and not those that your code reads: test those with --world sim"
    assert [line for line in capsys.readouterr().out.splitlines() if line.startswith("note")] == [
        f"note    step ntp: jump-clock {clocks}",
        f"note    step fast: drift {clocks}",
        "note    step half: freeze did not affect the child processes of parent[0]",
        "note    step load: busy did not affect the child processes of parent[0]",
        "note    step thin: throttle limited each process separately, and not their sum",
        "note    step thin: throttle did not affect PALM's calls from the functions of plain",
    ]


@pytest.mark.parametrize(
    ("failed", "notes"), [(0, []), (1, ["step down: service.down reset new connections instead of refusing them"])]
)
def test_outage_of_a_database_gets_a_note_only_if_a_connection_failed(tmp_path, failed, notes):
    (tmp_path / "servers.py").write_text(SERVERS)
    text = SCENARIO.replace("world:", 'world:\n  services: {db: {url: "postgresql://db/shop"}}')
    text = text.replace("script:", "script:\n  - {id: down, at: 1s, do: service.down, service: db, for: 1s}")
    counts = {"down": failed}
    script = SimpleNamespace(intervals=lambda: {"down": ()}, target_names=dict, affected_counts=lambda: counts)
    collector = SimpleNamespace(parent_instances=set(), calling_servers=set())
    assert describe_partial_steps(parse(text, str(tmp_path / "down.yaml")), script, collector) == notes
