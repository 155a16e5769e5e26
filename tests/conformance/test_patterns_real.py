"""Runs the pattern checks on server processes, ZeroMQ and a registry."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm import Client
from tests.conformance.patterns import CHECKS, Check
from tests.support import patterns
from tests.support.cluster import Cluster, cluster

TWICE = ("Work", "Split", "Butterfly", "Parts", "Folded")
ONCE = ("Skipping", "Showing", "Hanging", "Zipped", "Ended", "Ordered", "Tens")


@pytest.fixture(scope="module")
def served() -> Iterator[Cluster]:
    with cluster() as deployment:
        deployment.serve_classes(patterns.__file__, dict.fromkeys(TWICE, 2) | dict.fromkeys(ONCE, 1))
        yield deployment


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_patterns_on_processes(client: Client, check: Check) -> None:
    check(client)
