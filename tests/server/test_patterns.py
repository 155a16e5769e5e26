"""Poison messages in a branch, and in the sink that joins the branches."""

from __future__ import annotations

import os
import random

import pytest

from palm import DeadLettered, RegisteredServer, SinkServer, SourceServer
from palm.testing import Simulation, simulate


class Split(SourceServer):
    def copy(self, message):
        return message


class Work(RegisteredServer):
    def tag(self, message):
        return message + b"t"

    def frail(self, message):
        if message.startswith(b"kill"):
            os._exit(70)
        return message + b"f"


class Zipped(SinkServer):
    join = "zip"

    def all(self, parts):
        return b"|".join(parts)

    def frail(self, parts):
        if parts[0].startswith(b"kill"):
            os._exit(70)
        return b"|".join(parts)


def supervise(sim: Simulation, *servers: str) -> None:
    """Restart dead instances within a second, as a supervisor would."""

    def restart_dead() -> None:
        for server in servers:
            for instance in sim.cluster.instances[server]:
                if not instance.is_up:
                    sim.restart(instance.name)
        sim.at(sim.now + 1.0, restart_dead)

    sim.at(1.0, restart_dead)


@pytest.mark.parametrize(
    ("branch", "sink", "killed"), [("work.frail", "zipped.all", "work"), ("work.tag", "zipped.frail", "zipped")]
)
def test_only_the_poison_message_is_lost_after_a_split(branch: str, sink: str, killed: str) -> None:
    """It is dead-lettered after three crashes, and all other messages are complete."""
    payloads = [b"kill" if number == 20 else b"%d" % number for number in range(30)]
    with simulate(Split, name="split", instances=2, seed=11, service_s=0.001) as sim:
        sim.serve(Work, name="work", instances=3, service_s=0.003)
        sim.serve(Zipped, name="zipped", instances=3, service_s=0.002)
        supervise(sim, "work", "zipped")
        job = sim.client().job(payloads, ["split.copy", [[branch], ["work.tag"]], sink], errors="yield")
        ends = list(sim.client().submit(job))
    [dead] = [end for end in ends if isinstance(end, DeadLettered)]
    assert dead.sequence == 20 and f"3 instances of {killed} died" in str(dead)
    letter = b"f" if branch == "work.frail" else b"t"
    whole = [b"%b%b|%bt" % (payload, letter, payload) for payload in payloads if payload != b"kill"]
    assert sorted(end for end in ends if isinstance(end, bytes)) == sorted(whole)


class Stamp(SourceServer):
    def copy(self, message):
        return b"%b:%d" % (message, random.getrandbits(32))


@pytest.mark.parametrize("victim", ["work", "zipped"])
def test_zip_never_mixes_two_executions_when_instances_die_amid_batches(victim: str) -> None:
    """A source dies too, so its messages run again while their other branch waits in the sink."""
    payloads = [b"%d" % number for number in range(80)]
    with simulate(Stamp, name="stamp", instances=2, seed=3) as sim:
        sim.serve(Work, name="work", instances=2)
        sim.serve(Zipped, name="zipped", instances=2)
        sim.when("handling", lambda name: (sim.crash(name), sim.crash("stamp[0]")), nth=40, who=victim)
        results = list(sim.client().map(payloads, ["stamp.copy", [["work.frail"], ["work.tag"]], "zipped.all"]))
        assert sim.count("crashed") == 2 and sim.count("redelivered")
    branches = [result.split(b"|") for result in results]
    assert all(first[:-1] == second[:-1] and first[-1:] + second[-1:] == b"ft" for first, second in branches)
    assert sorted(first.partition(b":")[0] for first, _ in branches) == sorted(payloads)
