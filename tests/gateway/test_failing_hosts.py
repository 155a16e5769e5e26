"""The dashboard names a host on which a function always fails while it works on the others."""

from __future__ import annotations

import socket
from collections import Counter

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import palm
from palm.core.message import FunctionCounts, Peer, Pong
from palm.gateway.live import snapshot
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.failing_hosts import failing_hosts
from palm.runtime.client.observer import Observer
from palm.runtime.client.survey import InstanceStatus
from palm.testing import Simulation
from palm.wire.monitoring import FunctionDetails, InstanceReport
from tests.core.nodes import published

KINDS = "OSError", "KeyError"
COUNTS = st.sampled_from([0, 0, 0, 1, 5, 9, 10, 30])
Runs = tuple[str, int, int, int]
"""An instance's host, its successes, and its failed runs of each kind."""


def status_of(runs: Runs, *, is_old: bool = False) -> InstanceStatus:
    """Half of the failed runs were retried, and some other runs have ended with an application error."""
    host, successes, *failures = runs
    retried = sum(failures) // 2
    failed = sum(failures) - retried
    counts = FunctionCounts("f", successes + failed + 20, failed, application_errors=20)
    by_kind = {} if is_old else dict(+Counter(dict(zip(KINDS, failures, strict=True))))
    report = InstanceReport(1, functions={"f": FunctionDetails(retried, failed_runs=by_kind)})
    instance = published(server="a", peer=Peer("p"), address="", functions=("f",), host=host)
    return InstanceStatus(instance, Pong(1), functions=(counts,), report=report)


def expected_hosts(instances: list[Runs]) -> set[str]:
    def total(column: int, host: str, *, is_there: bool) -> int:
        return sum(runs[column] for runs in instances if (runs[0] == host) == is_there)

    def is_failing(host: str) -> bool:
        own_kinds = [column for column in (2, 3) if not total(column, host, is_there=False)]
        failed = sum(total(column, host, is_there=True) for column in own_kinds)
        return failed >= 10 and total(1, host, is_there=True) == 0 and total(1, host, is_there=False) >= 10

    return set(filter(is_failing, "xyz"))


@given(st.lists(st.tuples(st.sampled_from("xyz"), COUNTS, COUNTS, COUNTS), max_size=4), st.sets(st.integers(0, 3)))
@example([("x", 0, 5, 0), ("x", 0, 5, 1), ("y", 5, 0, 1), ("z", 5, 0, 0)], set())
@example([("x", 0, 10, 0), ("x", 1, 0, 0), ("y", 10, 0, 0)], set())
@example([("x", 0, 10, 0), ("y", 10, 1, 0)], {1})
def test_exactly_the_hosts_that_meet_the_rule_are_named(instances: list[Runs], old: set[int]) -> None:
    """Errors of an unreported kind must never put the blame on a host."""
    assert {found.host for found in failing_hosts(map(status_of, instances))} == expected_hosts(instances)
    mixed = [status_of(runs, is_old=index in old) for index, runs in enumerate(instances)]
    assert {found.host for found in failing_hosts(mixed)} <= expected_hosts(instances)


def test_host_of_an_earlier_release_is_named_if_no_other_has_errors() -> None:
    [found] = failing_hosts(status_of(runs, is_old=True) for runs in [("x", 0, 10, 0), ("y", 10, 0, 0)])
    assert (found.host, found.failed_runs, found.successes_elsewhere) == ("x", 10, 10)


class Files(palm.RegisteredServer):
    def read(self, number: int) -> None:
        if socket.gethostname() == "web-3":
            raise FileNotFoundError("/mnt/reports")
        if number == 7:
            raise ValueError("a bad input")

    @palm.function(retries=5, backoff=0.1)
    def reread(self, number: int) -> None:
        self.read(0)


@pytest.mark.parametrize(("function", "as_tasks"), [("read", False), ("read", True), ("reread", True)])
def test_dashboard_blames_the_host_instead_of_the_function(function: str, as_tasks: bool) -> None:
    with Simulation(seed=1) as sim:
        sim.serve(Files, name="files", instances=3, hosts=["web-1", "web-2", "web-3"])
        client, totals = sim.client(), ClusterTotals()
        observer = Observer(client.connect())
        totals.record(client.operate(lambda engine: observer.observe()), sim.now)
        for first in range(0, 150, 5):
            if as_tasks:
                client.enqueue_many(f"files.{function}", range(first, first + 5))
            else:
                list(client.map(range(first, first + 5), f"files.{function}", errors="skip"))
            sim.run(1 if as_tasks else 20)  # a client avoids a failing instance for a while
        sim.run(5)
        observation = client.operate(lambda engine: observer.observe())
        totals.record(observation, sim.now)
    [problem] = snapshot(observation, totals)["problems"]
    # A simulated instance registers its own name as its host.
    assert problem["title"] == f"files.{function} fails on the host files[2]" and "/mnt/reports" in problem["cause"]
