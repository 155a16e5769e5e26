"""Runs the pattern checks on server processes, ZeroMQ and a registry."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm import Client
from tests.conformance.patterns import CHECKS, Check
from tests.support import patterns
from tests.support.cluster import cluster

TWICE = ("Work", "Split", "Butterfly", "Parts", "Folded")
ONCE = ("Skipping", "Showing", "Hanging", "Zipped", "Ended", "Ordered", "Tens")


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with cluster() as deployment:
        for name in TWICE + ONCE:
            count = 2 if name in TWICE else 1
            for _ in range(count):
                deployment.serve("--name", name.lower(), script=f"{patterns.__file__}:{name}")
        with Client(deployment.endpoint, timeout=30) as client:
            yield client


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_patterns_on_processes(client: Client, check: Check) -> None:
    check(client)
