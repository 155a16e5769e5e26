"""A run's trace does not depend on the directory that holds its code."""

from palm.scenario.run.simulation import run
from palm.scenario.scenario import parse

APP = """
import palm

class Broken(palm.RegisteredServer):
    def fail(self, message):
        raise ValueError("no")

def main(client):
    try:
        client.enqueue("broken.fail", b"").result()
    except palm.HandlerFailed:
        return
    raise AssertionError("the task did not fail")
"""
SCENARIO = """
palm: scenario/1
name: broken
about: A function raises, so its traceback crosses the network.
clock: {limit: 10s}
world: {hosts: {edge: , one: }, servers: {broken: {run: "app.py:Broken", host: one}}}
load: [{id: main, client: edge, route: [broken.fail], messages: {count: 2, payload: words}}]
programs: [{id: task, host: edge, run: "app.py:main"}]
"""


def test_tracebacks_in_frames_do_not_change_the_trace_hash(tmp_path):
    results = []
    for folder in (tmp_path / "here", tmp_path / "elsewhere"):
        folder.mkdir()
        (folder / "app.py").write_text(APP)
        results.append(run(parse(SCENARIO, str(folder / "broken.yaml")), 3))
    assert results[0].trace_hash == results[1].trace_hash and results[0].ledger.failed == 2
