"""A run whose server reaches a real service from C is inconclusive."""

import socket

import pytest

from palm.lab.faults.plan import plan_search
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load

SERVER = """
import _socket, ctypes, os, struct, palm

libc = ctypes.CDLL(None)

def connect_in_c():
    descriptor = libc.socket(2, 1, 0)
    assert libc.connect(descriptor, struct.pack("=H", 2) + struct.pack("!H4B8x", {port}, 127, 0, 0, 1), 16) == 0
    return descriptor

class Shop(palm.RegisteredServer):
    def order(self, number: int):
        if number == 0:
            self.enqueue("shop.later", 0, delay=5)

    def later(self, number):
        {body}
"""
SCENARIO = """
palm: scenario/1
name: blind
about: A task bypasses the simulator.
clock: {{limit: 30s}}
world:
  hosts: {{edge: , one: }}
  env: {{OUT: "{{folder}}/out"}}
  servers: {{shop: {{run: "shop.py:Shop", host: one}}}}
load: [{{id: main, client: edge, route: [shop.order], messages: {{count: {count}, payload: numbers}}}}]
expect: {{{expect}}}
"""


@pytest.fixture
def scenario_with(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as service:

        def write(body, expect="", count=1):
            port = service.getsockname()[1]
            (tmp_path / "shop.py").write_text(SERVER.format(port=port, body=body.format(port=port)))
            (tmp_path / "blind.yaml").write_text(SCENARIO.format(expect=expect, count=count))
            return load(tmp_path / "blind.yaml")

        yield write


@pytest.mark.parametrize("count", [1, 600])
@pytest.mark.parametrize(
    "body",
    ["self.kept = connect_in_c()", "libc.close(connect_in_c())", "_socket.socket().connect(('127.0.0.1', {port}))"],
)
def test_each_run_that_reaches_a_real_service_is_inconclusive(body, count, scenario_with):
    scenario = scenario_with(body, count=count)
    for result in run(scenario, 1), run(scenario, 2):
        assert result.verdict is Verdict.INCONCLUSIVE
        assert "real connection to 127.0.0.1" in result.checks[-1].why
        assert result.checks[-1].why.endswith('set `expect: {allow_blind: ["real-service"]}`')


def test_key_accepts_a_real_service(scenario_with):
    result = run(scenario_with("libc.close(connect_in_c())", "allow_blind: [real-service]"), 1)
    assert result.verdict is Verdict.HOLDS and [spot.cause for spot in result.blind_spots] == ["real-service"]


@pytest.mark.parametrize(
    ("body", "causes"),
    [
        ("f = libc.creat(os.environ['OUT'].encode(), 0o600); libc.write(f, b'x', 1); libc.close(f)", {"unseen-writes"}),
        ("with open(os.environ['OUT'], 'w') as file: file.write('x')", set()),
    ],
)
def test_files_written_from_c_are_listed_and_leave_the_verdict(body, causes, scenario_with):
    scenario = scenario_with(body)
    for result in run(scenario, 1), run(scenario, 2):
        assert result.verdict is Verdict.HOLDS and {spot.cause for spot in result.blind_spots} == causes


@pytest.mark.parametrize("files", [1, 300])
def test_search_sees_files_written_from_c_although_they_become_too_many_to_compare(files, scenario_with):
    write = "f = libc.creat(f\"{{os.environ['OUT']}}{{n}}\".encode(), 0o600); libc.write(f, b'x', 1); libc.close(f)"
    scenario = scenario_with(f"import time\n        for n in range({files}): {write}; time.sleep(0.001)")
    assert {spot.cause for spot in plan_search(scenario, 1).blind_spots} == {"unseen-writes"}
