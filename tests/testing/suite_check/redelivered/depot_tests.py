"""Ordinary tests of `depot.py`, which all pass."""

import unittest

import pytest
from depot import Depot, configure, forget_messages

from palm.testing import Simulation


@pytest.fixture(scope="module", autouse=True)
def settings():
    configure("redis://localhost")
    yield
    configure(None)


@pytest.fixture
def client(sim):
    forget_messages()
    sim.redis()
    sim.serve(Depot, instances=2)
    return sim.client()


@pytest.mark.parametrize("name", ["skip_if_locked", "wait_for_lock", "retry_if_locked", "add_in_child", "delegate"])
def test_task(sim, client, name):
    sim.serve(Depot, name="other")
    client.enqueue(f"depot.{name}", "a")
    sim.run(3)
    assert sim.redis().smembers("done") == {b"a"}


def test_global(sim, client):
    client.call("depot.remember_in_global", "a")
    assert sim.redis().llen("list") == 1


def test_batch(sim, client):
    assert sorted(client.map(list("abcdef"), "depot.add_many", returns=str)) == list("abcdef")


def test_stages(client):
    assert len(list(client.map(["ab", "cd"], ["depot.spell", "depot.add"]))) == 4


def test_anyone_may_get_the_seat(sim, client):
    list(client.map(["ann", "bob", "cy"], "depot.take_last_seat"))
    assert sim.redis().get("seat")


class PushTests(unittest.TestCase):
    def test_push(self):
        with Simulation() as sim:
            data = sim.redis()
            sim.serve(Depot)
            sim.client().call("depot.push", "a")
            self.assertEqual(data.llen("list"), 1)


class TestSharedSimulation:
    @pytest.fixture(scope="class")
    @staticmethod
    def shared():
        with Simulation() as sim:
            sim.redis()
            sim.serve(Depot, name="shared")
            yield sim

    @pytest.mark.parametrize("item", "ab")
    def test_add(self, shared, item):
        shared.client().call("shared.add", item)
