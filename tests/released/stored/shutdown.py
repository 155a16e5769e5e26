"""Ends a release's cluster before the working tree's processes start, which would refuse an old instance."""

from tests.support.cluster import Cluster, Running


def shut_down(deployment: Cluster, *processes: Running) -> None:
    """Kill the processes, and empty the registry, so that their records need not expire first."""
    assert deployment.registry is not None
    for process in (*processes, deployment.registry):
        process.kill()
    deployment.start_registry()
