"""A cluster with a `letters` server and a gateway, shared by the tests of a module."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.cluster import Cluster, Running, cluster

BEARER = {"Authorization": "Bearer open-sesame"}


class Served(NamedTuple):
    cluster: Cluster
    gateway: Running
    url: str
    """The gateway's URL, without a trailing slash."""


def gateway(test_cluster: Cluster, *options: str) -> Served:
    """Start a gateway on a free port, and wait until it listens."""
    running = test_cluster.start("gateway", "--port", "0", *options)
    line = running.wait_for("serves at")
    return Served(test_cluster, running, line.partition("serves at ")[2].split()[0].rstrip("/"))


def gateway_with_token(test_cluster: Cluster, folder: Path) -> Served:
    """Start a gateway that a proxy may forward to. Its clients send the headers `BEARER`."""
    (folder / "token").write_text(BEARER["Authorization"].split()[1])
    return gateway(test_cluster, "--token-file", str(folder / "token"))


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve()
        yield gateway(made)
