"""Planted bugs in the simulator itself."""

from __future__ import annotations

from palm.lab.mutation import remove_statements, replace_name, replace_result
from palm.lab.planted import Planted

BUGS = (
    Planted(
        "refused-and-not-started-again",
        "sim.cluster:Cluster._start_serving",
        remove_statements("call_at"),
        "an instance that could not register is not restarted",
        {"registry/disk-full": "registered"},
    ),
    Planted(
        "client-outlives-its-process",
        "sim.host:Host.crash",
        replace_name("_attached", "()"),
        "a client inside a crashed process keeps running",
        {"calls/nested": "exactly-once"},
    ),
    Planted(
        "failed-use-lives-on",
        "sim.portal:SimWorld.begin",
        remove_statements("call_soon"),
        "a client that failed to start keeps its process, which makes the next attempt fail",
        {"calls/first-use": "exactly-once"},
    ),
    Planted(
        "cut-spares-services",
        "sim.services.cuts:Gate._cuts",
        replace_result("[]"),
        "a host that is cut off from a service still reaches it",
        {"services/lease": "custom"},
    ),
)
