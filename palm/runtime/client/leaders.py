"""Finds the servers that have no working leader."""

from __future__ import annotations

from typing import Iterable, Iterator

from palm.core.kinds import kind_named
from palm.runtime.client.survey import InstanceStatus


def find_leaderless(statuses: Iterable[InstanceStatus]) -> Iterator[tuple[str, str]]:
    """Yield the name of each parallel server or replicated store that has no working leader, together with the reason.

    A server is skipped if none of its instances respond, because the fault may then be on the machine that runs this
    check.
    """
    by_server: dict[str, list[InstanceStatus]] = {}
    for status in statuses:
        by_server.setdefault(status.instance.server, []).append(status)
    for server, instances in by_server.items():
        if all(map(_is_silent, instances)):
            continue
        latest = max(instances, key=lambda status: status.instance.term)
        leader = latest.instance
        subject = server if kind_named(leader.kind).parallel else f"the store of {server}"
        if leader.term and _is_silent(latest):
            yield (
                subject,
                (
                    f"{leader.peer} on {leader.host} was the leader, but has been silent for "
                    f"{latest.silent_s:.0f} s or longer; another instance is elected when its lease expires"
                ),
            )
        elif not leader.term and all(status.state == "draining" for status in instances):
            yield subject, "all instances are draining; start another one"
        elif not leader.term:
            yield subject, "none has been elected yet; if this lasts, see the instances' logs"


def _is_silent(status: InstanceStatus) -> bool:
    return status.state in ("stuck", "unreachable")
