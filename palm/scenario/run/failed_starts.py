"""Describes the failed starts of a simulated run. No check fails for one while another instance serves."""

from __future__ import annotations

from collections.abc import Container

from palm.sim.cluster import Cluster


def notes_on_failed_starts(cluster: Cluster) -> tuple[str, ...]:
    """Return a note for the first failed start of each instance. Instances with the same error share one."""
    first_errors: dict[str, str] = {}
    for instance, error in cluster.start_failures:
        first_errors.setdefault(instance.name, str(error))
    return _grouped(first_errors)


def with_cause_of_absence(text: str, cluster: Cluster, servers: Container[str]) -> str:
    """Add the errors that keep these servers down to a text which says that they have no live instance."""
    errors = {
        instance.name: str(instance.refused)
        for instance in cluster.failed_starts()
        if instance.server in servers and not cluster.registered.get(instance.server)
    }
    return "; ".join([text, *_grouped(errors)])


def _grouped(errors: dict[str, str]) -> tuple[str, ...]:
    instances: dict[str, list[str]] = {}
    for name, error in errors.items():
        instances.setdefault(error, []).append(name)
    return tuple(f"{', '.join(names)} failed to start: {error}" for error, names in instances.items())
