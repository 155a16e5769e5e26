"""A sample of the faults in `python -m tests.hosts`, on hosts that the tests create."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.hosts import faults
from tests.hosts.cluster import REGISTRY, SERVING, START_S, Cluster, cluster
from tests.support.cluster import wait_until

COUNT, STAGE_S = 100, "0.06"
"""A job lasts three seconds, with few messages."""
APPEND = """
import sys
from palm import Client
with Client(sys.argv[1]) as client:
    client.store("first").append(sys.argv[2].encode(), "key")
    print(client.store("first").get("key").decode())
"""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("STAGE_S", STAGE_S)
        with cluster(tmp_path_factory.mktemp("hosts")) as running:
            yield running


def test_job_under_a_fault_is_exact_and_leaves_nothing(deployment: Cluster) -> None:
    """The ledger adds up, each result arrives once, and no stale record or work remains after leases expire."""
    round = faults.run_with_fault(faults.leader_killed, deployment, COUNT)
    assert round.outcome.exact, round.outcome
    assert round.leftovers == []


@pytest.mark.parametrize(
    "fault",
    [faults.leader_packets_dropped, faults.caller_packets_dropped],
    ids=lambda fault: fault.__name__,
)
@pytest.mark.long
def test_partly_unreachable_leader_is_replaced(fault: Callable[[Cluster], None], deployment: Cluster) -> None:
    """The leader keeps its lease, so callers would wait out the partition if workers did not report it in etcd."""
    round = faults.run_with_fault(fault, deployment, COUNT)
    assert round.outcome.exact, round.outcome
    assert round.outcome.silence_s < faults.CUT_S - 2
    assert round.leftovers == []


@pytest.mark.long
def test_store_fails_over_if_its_primary_can_reach_only_etcd(deployment: Cluster, tmp_path: Path) -> None:
    """The partition lasts until another instance serves, and earlier writes survive."""
    deployment.complete()
    log = tmp_path / "log"

    def append(letter: str) -> int:
        with open(log, "wb") as file:
            writer = deployment.hosts["caller"].start_python("-c", APPEND, deployment.endpoints, letter, log=file)
            return writer.wait(START_S)

    assert append("a") == 0, log.read_text()
    wait_until(
        lambda: deployment.replica_count("first") == len(SERVING),
        START_S,
        lambda: f"{deployment.replica_count('first')} copies",
        every_s=0.3,
    )
    (primary,) = [str(instance["host"]) for instance in deployment.survey() if instance["role"] == "keeper"]
    registry = ", ".join(deployment.hosts[name].ip for name in REGISTRY)
    deployment.hosts[primary].drop_packets(f"in ip saddr != {{ {registry} }}", f"out ip daddr != {{ {registry} }}")
    try:
        assert append("b") == 0, log.read_text()
    finally:
        deployment.hosts[primary].heal()
    assert log.read_text() == "ab\n"
