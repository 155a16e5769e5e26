"""Faults injected into hosts, processes and links during a job.

Each fault undoes itself, except that killed processes are restarted by the next round. The docstrings of the faults are
the row labels of the table that `python -m tests.hosts` prints.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from tests.hosts.cluster import REGISTRY, Cluster, Job, Outcome

CUT_S = 8.0
OUTAGE_S = 10.0
CLEANUP_TIMEOUT_S = 20.0  # a lease lasts 5 s, so anything left after this long is a leak


@dataclass(frozen=True, slots=True)
class Round:
    outcome: Outcome
    leftovers: list[str]  # the leftovers after leases have had time to expire


def run_with_fault(fault: Callable[[Cluster], None], cluster: Cluster, count: int) -> Round:
    """Run a job of `count` messages, and inject `fault` once a tenth of the results have arrived."""
    cluster.complete()
    job = Job(cluster, count, 1)
    job.wait_until_started()
    fault(cluster)
    outcome = job.outcome()
    job.wait()
    end = time.monotonic() + CLEANUP_TIMEOUT_S
    while (left := cluster.leftovers()) and time.monotonic() < end:
        time.sleep(1)
    return Round(outcome, left)


def nothing(cluster: Cluster) -> None:
    """nothing"""


def instance_killed(cluster: Cluster) -> None:
    """`kill -9` of one of three equal instances"""
    cluster.running["s1", "first"].kill()


def leader_killed(cluster: Cluster) -> None:
    """`kill -9` of a leader"""
    cluster.running[cluster.leader, "second"].kill()


def leader_frozen(cluster: Cluster) -> None:
    """SIGSTOP of a leader for 8 s"""
    leader = cluster.running[cluster.leader, "second"]
    leader.send_signal(signal.SIGSTOP)
    time.sleep(CUT_S)
    leader.send_signal(signal.SIGCONT)


def host_cut_off(cluster: Cluster) -> None:
    """the leader's host is cut off from all for 8 s"""
    _cut(cluster, cluster.leader, "in", "out")


def caller_packets_dropped(cluster: Cluster) -> None:
    """packets from the caller to the leader's host are dropped for 8 s, in that direction only"""
    _cut(cluster, cluster.leader, f"in ip saddr {cluster.hosts['caller'].ip}")


def leader_packets_dropped(cluster: Cluster) -> None:
    """packets from the leader's host to anything but etcd are dropped for 8 s"""
    registry = ", ".join(cluster.hosts[name].ip for name in REGISTRY)
    _cut(cluster, cluster.leader, f"out ip daddr != {{ {registry} }}")


def connections_reset(cluster: Cluster) -> None:
    """all connections of the leader's host are reset"""
    host = cluster.hosts[cluster.leader]
    host.reset()
    time.sleep(0.3)
    host.heal()


def member_killed(cluster: Cluster) -> None:
    """`kill -9` of the leader of etcd's three members"""
    cluster.running[cluster.leading_member, "etcd"].kill()


def registry_outage(cluster: Cluster) -> None:
    """`kill -9` of all members of etcd, which are back after 10 s"""
    for name in REGISTRY:
        cluster.running[name, "etcd"].kill()
    time.sleep(OUTAGE_S)
    for name in REGISTRY:
        cluster.start_member(name)


def host_lost_and_back(cluster: Cluster) -> None:
    """the leader's host loses power, and is back after 8 s with new processes at its old addresses"""
    name = cluster.leader
    host = cluster.hosts[name]
    host.drop_packets("in", "out")  # a host without power does not close its connections
    host.end()
    time.sleep(CUT_S)
    host.heal()
    cluster.start_servers(name)


def _cut(cluster: Cluster, name: str, *rules: str) -> None:
    cluster.hosts[name].drop_packets(*rules)
    time.sleep(CUT_S)
    cluster.hosts[name].heal()


FAULTS = (
    nothing,
    instance_killed,
    leader_killed,
    leader_frozen,
    host_cut_off,
    caller_packets_dropped,
    leader_packets_dropped,
    connections_reset,
    member_killed,
    registry_outage,
    host_lost_and_back,
)
