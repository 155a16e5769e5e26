"""The client of the modules that run their checks on real processes."""

from collections.abc import Iterator

import pytest

from palm import Client
from tests.support.cluster import Cluster


@pytest.fixture(scope="module")
def client(served: Cluster) -> Iterator[Client]:
    """A client of the cluster that the module's `served` fixture has started."""
    with Client(served.endpoint, timeout=60) as connected:
        yield connected
