"""A real cluster whose `palm run` commands fork their workers and child processes, for a tenth of the CPU time.

Use `tests.support.cluster` to test what a new interpreter sees, such as its imports, `cmdline()` or `environ()`.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support import forking_palm
from tests.support.cluster import Cluster, Running


class ForkingCluster(Cluster):
    def start(self, *arguments: str, script: str = "", fresh: bool = False) -> Running:
        if not script and arguments[0] == "run":
            script = forking_palm.__file__
        return super().start(*arguments, script=script, fresh=fresh)


@contextmanager
def forking_cluster(endpoint: str = "") -> Iterator[Cluster]:
    """Start a cluster that uses the registry at `endpoint`, or a new one. Its processes end with the block."""
    with tempfile.TemporaryDirectory(prefix="palm-cluster-") as folder:
        new_cluster = ForkingCluster(Path(folder), endpoint)
        try:
            if not endpoint:
                new_cluster.start_registry()
            yield new_cluster
        finally:
            new_cluster.end()


def children_of(pid: int) -> list[psutil.Process]:
    """Return the processes that a `palm run` has started itself, without the template that it forks them from."""
    children = []
    for child in psutil.Process(pid).children():
        with suppress(ProcessLookupError):
            if os.getsid(child.pid) == child.pid:  # only the template has no session of its own
                children.append(child)
    return children
