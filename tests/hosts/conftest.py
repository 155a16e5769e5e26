"""If hosts cannot be created, these tests are skipped with a reason. In CI, which runs as root, they fail instead."""

from __future__ import annotations

import os

import pytest

from tests.hosts.network import missing
from tests.support.tools import require


@pytest.fixture(scope="package", autouse=True)
def require_network_namespaces() -> None:
    require("iproute2")
    require("nftables")
    if reason := missing():
        in_ci = os.environ.get("CI") == "true" and os.geteuid() == 0
        (pytest.fail if in_ci else pytest.skip)(reason)
