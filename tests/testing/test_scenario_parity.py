"""A test can do what a scenario file can do, and its seeds and generated faults change what happens."""

from __future__ import annotations

import socket
import time
from collections import Counter

import pytest
from hypothesis import given, settings

from palm import RegisteredServer
from palm.errors import BadRequest, StartFailed
from palm.scenario.actions import ACTIONS
from palm.scenario.run.simulation import run
from palm.scenario.scenario import parse
from palm.testing import Crash, RegistryDown, Simulation, fault_scripts, inject_faults, simulate
from palm.testing.faults import Fault

NAMES = ["echo[0]", "echo[1]"]


class Echo(RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        self.mark("echoing")
        return payload

    def version(self, _: bytes) -> bytes:
        return b"old"

    def hour(self, _: bytes) -> int:
        return int(time.time() // 3600)

    def keep(self, key: str) -> str:
        self.store.put(key, b"kept")
        return key

    def host(self, _: bytes) -> str:
        return socket.gethostname()

    async def later(self, payload: bytes) -> bytes:
        return payload


class NewEcho(Echo):
    def version(self, _: bytes) -> bytes:
        return b"new"


class Broken(Echo):
    def on_start(self) -> None:
        raise KeyError("config")


def numbers(count: int) -> list[bytes]:
    return [b"%d" % n for n in range(count)]


def test_seeds_change_the_timing_and_the_order_of_tasks() -> None:
    ends, orders = set(), set()
    for seed in range(6):
        with simulate(Echo, name="echo", seed=seed) as sim:
            list(sim.client().map(numbers(5), "echo.later"))
            ends.add(sim.now)
            orders.add(tuple(one.payload for one in sim.timeline.executions))
    assert len(ends) == 6 and len(orders) > 3


SHORT_SCENARIO = """
palm: scenario/1
name: short
about: Ten messages that take no time.
clock: {limit: 60s, settle: 30s}
world: {hosts: {edge: {}, one: {}, two: {}}, servers: {count: {run: "examples/text/count.py:Count", hosts: [one, two]}}}
load: [{id: main, client: edge, route: [count.words], messages: {count: 10, payload: words}}]
"""


def test_seeds_change_the_timing_of_a_scenario_unless_it_states_its_links() -> None:
    def last_deliveries(text: str) -> set[int]:
        histories = [run(parse(text), seed).history for seed in (1, 2, 3)]
        return {max(one.at for one in history.entries if one.kind.value == "delivered") for history in histories}

    assert len(last_deliveries(SHORT_SCENARIO)) == 3
    assert len(last_deliveries(SHORT_SCENARIO + 'links: [{between: "* <-> *", delay: 1ms}]')) == 1


def test_chaos_reaches_a_job_that_is_over_in_milliseconds() -> None:
    scenario = parse(SHORT_SCENARIO + "chaos: {mix: {crash: 1}, until: 20s, budget: {total: 1}}")
    kinds = Counter(entry.kind.value for seed in range(4) for entry in run(scenario, seed).history.entries)
    assert kinds["handling"] > kinds["delivered"] == 40


def test_a_fault_after_a_message_makes_it_run_again() -> None:
    with simulate(Echo, name="echo") as sim:
        sim.run(30)
        inject_faults(sim, [Crash(at=0, who="echo[0]", back_after=1, after_message=1)])
        assert sim.client().call("echo.echo", b"x") == b"x"
        assert sim.count("handling") == 2


def test_a_generated_fault_spares_new_clients_and_the_last_replica() -> None:
    with simulate(Echo, name="echo") as sim:
        outage = RegistryDown(at=0, lasts=30, after_message=1)
        inject_faults(sim, [outage, Crash(at=0, who="echo[0]", back_after=1, after_message=3)])
        sim.client().call("echo.echo", b"x")
        assert not sim.cluster.registry.is_up
        client = sim.client()
        client.call("echo.keep", "a")
        client.call("echo.keep", "b")
        assert client.store("echo").list() == ["a", "b"]


@pytest.mark.long
@settings(max_examples=15)
@given(fault_scripts(NAMES, max_faults=6))
def test_a_correct_server_survives_every_generated_script(script: tuple[Fault, ...]) -> None:
    with simulate(Echo, name="echo", instances=2, service_s=0.5) as sim:
        inject_faults(sim, script)
        assert sorted(sim.client().map(["a", "b", "c"], "echo.keep")) == [b"a", b"b", b"c"]


def test_both_versions_serve_during_an_upgrade() -> None:
    with simulate(Echo, name="echo", instances=3) as sim:
        client = sim.client()
        rollout = sim.upgrade("echo", NewEcho)
        client.call("echo.version", b"")
        sim.run(1)
        assert set(client.map(numbers(30), "echo.version")) == {b"old", b"new"}
        rollout.wait()
        assert set(client.map(numbers(30), "echo.version")) == {b"new"}


def test_an_upgrade_continues_when_the_draining_instance_is_killed() -> None:
    with simulate(Echo, name="echo", instances=2, service_s=3) as sim:
        results = sim.client().map(numbers(4), "echo.echo")
        sim.at(1.5, lambda: sim.crash("echo[0]"))
        sim.run(1)
        sim.upgrade("echo", NewEcho).wait()
        assert sorted(results) == numbers(4)
        assert set(sim.client().map(numbers(4), "echo.version")) == {b"new"}


def test_an_upgrade_stops_at_a_version_that_does_not_start() -> None:
    with simulate(Echo, name="echo", instances=2) as sim:
        with pytest.raises(StartFailed, match=r"upgrade of echo\[0\] failed.*config"):
            sim.upgrade("echo", Broken)
        assert sim.client().call("echo.version", b"") == b"old"


LINK = {"link": "client <-> echo[0]", "seconds": 1}
WHO = {"who": "echo[0]"}
KEYS: dict[str, dict[str, object]] = {
    **dict.fromkeys(["cut", "hold"], LINK),
    **dict.fromkeys(["lose", "twice", "shuffle"], {**LINK, "chance": 0.2}),
    **dict.fromkeys(["crash", "drain", "restart", "registry.expire"], WHO),
    **dict.fromkeys(["freeze", "read-only", "disk-full"], {**WHO, "seconds": 1}),
    **dict.fromkeys(["registry.down", "registry.forget", "registry.lose-quorum", "registry.refuse"], {"seconds": 1}),
    **dict.fromkeys(["cancel", "revoke"], {"job": "job-0"}),
    "slow": {**LINK, "by": 0.01},
    "throttle": {**LINK, "rate": 10_000},
    "reset": {"link": "client <-> echo[0]"},
    "busy": {**WHO, "by": "5ms", "seconds": 1},
    "drift": {**WHO, "ppm": -300},
    "jump-clock": {**WHO, "by": -3600},
    "upgrade": {**WHO, "to": "examples/upgrade/greet.py:Old"},
    "scale": {"server": "echo", "to": 3},
    "point": {"name": "echoing", "effect": "wait", "by": 0.1},
    **dict.fromkeys(["service.down", "service.lose-replies"], {"service": "bank", "seconds": 1}),
    "service.slow": {"service": "http://bank", "by": 0.1, "seconds": 1},
    "intercept": {"effect": "COMMIT", "fault": "crash"},
    "client.crash": {"client": "client-0"},
    "client.freeze": {"client": "client-0", "seconds": 1},
    **dict.fromkeys(["journal.down", "journal.full", "journal.lose-commits"], {"seconds": 1}),
    "journal.standby-down": {"seconds": 1, "then": "promote"},
    "registry.lag-watch": {"by": 1, "seconds": 1},
}


def test_every_action_of_a_scenario_can_be_injected() -> None:
    with Simulation(registry={"members": 3, "auth": {"token": 60}}, can_be_secure=True, durable=True) as sim:
        sim.http("http://bank", lambda environ, start_response: [])
        sim.serve(Echo, name="echo", instances=2)
        list(sim.client().map(numbers(2), "echo.echo"))
        for action in ACTIONS:
            sim.inject(action, id=action.replace(".", "-"), **KEYS.get(action, {}))  # type: ignore[arg-type]  # seconds
            sim.run(0.1)
        assert len(sim.history.active) == len(ACTIONS)


def test_injected_steps_wait_for_their_triggers() -> None:
    with simulate(Echo, name="echo", instances=2, service_s=0.1) as sim:
        death = sim.inject("crash", who="that", when={"event": "handling", "server": "echo", "nth": 2})
        sim.inject("restart", who=f"step:{death}", after={"step": death, "plus": 2})
        client = sim.client()
        assert sorted(client.map(numbers(4), "echo.echo")) == numbers(4)
        assert (sim.count("crashed"), sim.count("started")) == (1, 2)
        sim.run(2)
        assert sim.count("started", who="echo") == 3
        before = client.call("echo.hour", b"", returns=int)
        sim.inject("jump-clock", who="echo", by=7200)
        assert client.call("echo.hour", b"", returns=int) == before + 2


def test_hosts_zones_and_scaling() -> None:
    with Simulation() as sim:
        sim.add_host("one", zone="a")
        sim.add_host("two", zone="b")
        sim.serve(Echo, name="echo", instances=2, hosts=["one", "two"])
        sim.serve(Echo, name="other")
        sim.run(1)
        sim.inject("crash", who="zone:a")
        sim.scale("other", 2)
        sim.crash("other[0]")
        assert sim.client().call("echo.host", b"") == b"two"
        assert sim.client().call("other.host", b"") == b"other[1]"


def test_the_checks_of_a_scenario_judge_a_test() -> None:
    with simulate(Echo, name="echo", service_s=0.1) as sim:
        list(sim.client().map(numbers(3), "echo.echo"))
        sim.check("exactly-once", job="job-0")
        sim.check("at-most-once", job="job-0")
        sim.check("latency", job="job-0", p50=1)
        with pytest.raises(AssertionError, match="latency is broken"):
            sim.check("latency", job="job-0", p50=0.05)


@pytest.mark.parametrize(
    ("action", "keys", "message"),
    [
        ("crush", WHO, "did you mean 'crash'"),
        ("crash", {"who": "ecko[0]"}, "no server 'ecko' .did you mean 'echo'"),
        ("cut", {"link": "client -> ecko[0]"}, "no host 'ecko"),
        ("freeze", WHO, "'for'"),
        ("secure", {}, "can_be_secure=True"),
    ],
)
def test_a_mistake_in_an_injected_step_is_named(action: str, keys: dict[str, str], message: str) -> None:
    with simulate(Echo, name="echo") as sim, pytest.raises(BadRequest, match=message):
        sim.inject(action, seconds=None, **keys)


@pytest.mark.parametrize("seed", range(3))
def test_a_short_job_reaches_every_instance(seed: int) -> None:
    with simulate(Echo, name="echo", instances=2, seed=seed) as sim:
        assert set(sim.client().map(numbers(6), "echo.host")) == {b"echo[0]", b"echo[1]"}


def test_seed_0_uses_the_instances_in_order() -> None:
    """A test that kills `echo[0]` in the middle of a short job expects it to be handling messages."""
    with simulate(Echo, name="echo", instances=4) as sim:
        client = sim.client()
        assert client.call("echo.host", b"") == b"echo[0]"
