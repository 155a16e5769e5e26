"""A cluster with one `letters` server, shared by the read-only tests of a module."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.cluster import Cluster, cluster


@pytest.fixture(scope="module")
def letters() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve()
        yield real_cluster
