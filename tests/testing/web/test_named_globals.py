"""The globals that a web test names or patches. They have their own file, because naming applies to a whole module."""

from __future__ import annotations

from unittest import mock

import pytest

from palm.testing import explore
from tests.testing.web import factory
from tests.testing.web.applications import fastapi_app, visitors

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")


@explore(budget_s=0.01, faults=["delay"])
def test_a_cached_dependency_that_the_test_names_is_shared(sim):
    visitors.cache_clear()
    client = sim.serve_web(fastapi_app, instances=2).client()
    assert [client.post("/visits").json() for _ in range(2)] == [[1, 1, 1, 1], [1, 1, 2, 1]]
    assert visitors() == [1, 1]


@explore(budget_s=0.01, faults=["delay"])
def test_a_patch_reaches_running_processes_and_leaves_their_other_globals_alone(sim):
    client = sim.serve_web(fastapi_app).client()
    client.post("/visits")
    with mock.patch(f"{visitors.__module__}.charge", return_value=402):
        assert client.post("/charge").json() == [402]
    assert client.post("/visits").json()[1] == 2


@explore(budget_s=0.01, faults=["delay"])
def test_a_global_that_the_factory_assigns_is_shared_only_if_the_test_names_it(sim):
    client = sim.serve_web(factory.create_app(), instances=2).client()
    assert [client.get("/").text for _ in range(4)] == ["1", "1", "2", "2"]
    assert factory.outbox == ["/"] * 4


@pytest.mark.parametrize("path", ["/attribute", "/item"])
@explore(budget_s=0.01, faults=["delay"])
def test_each_process_has_the_objects_that_the_factory_stores_inside_globals(sim, path):
    client = sim.serve_web(factory.create_app(), instances=2).client()
    assert [client.get(path).text for _ in range(4)] == ["1", "1", "2", "2"]


@explore(budget_s=0.01, faults=["delay"], allow_blind=["unseen-writes"])  # a shared connection gets no faults
def test_processes_share_the_database_that_the_factory_creates_in_memory(sim):
    client = sim.serve_web(factory.create_app_with_database_in_memory(), instances=2).client()
    assert [client.get("/").text for _ in range(3)] == ["1", "2", "3"]
