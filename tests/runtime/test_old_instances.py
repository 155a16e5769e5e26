"""An instance of an unsupported release runs none of this release's messages, and its refusal says what to do."""

from __future__ import annotations

import logging
from dataclasses import replace
from itertools import count

import pytest

import palm
from palm.core.release import RELEASE
from palm.runtime import server_instance
from palm.runtime.instance_setup import describe_instance
from palm.testing import simulate

pytestmark = pytest.mark.parametrize("kind", [palm.RegisteredServer, palm.ButterflyServer])


def server_class(kind: type) -> type:
    """Return a server whose function returns the number of its instance."""
    numbers = count()

    def on_start(self) -> None:
        self.number = next(numbers)

    def who(self, payload: bytes) -> bytes:
        return b"%d" % self.number

    return type("Work", (kind,), {"on_start": on_start, "who": who, "__module__": __name__})


@pytest.fixture(autouse=True)
def old_records(monkeypatch) -> None:
    """The instances `old[0]` and `mixed[2]` state 0.15.0, and otherwise behave like current ones."""

    def describe(host, *rest):
        instance = describe_instance(host, *rest)
        return replace(instance, release="0.15.0") if host.name in ("old[0]", "mixed[2]") else instance

    monkeypatch.setattr(server_instance, "describe_instance", describe)


def assert_is_refusal(text: str) -> None:
    assert "PALM 0.15.0" in text and f"PALM {RELEASE}" in text and "upgrade it to 0.16.0 first" in text


@pytest.mark.parametrize("route", [["old.who"], ["new.who", "old.who"]])
def test_call_fails_at_once_if_a_stage_has_only_old_instances(kind, route) -> None:
    with simulate(server_class(kind), name="old", instances=1, seed=1) as sim:
        sim.serve(server_class(kind), name="new", instances=1)
        sim.run(2)
        started_at = sim.now
        with pytest.raises(palm.NoSuchServer) as refused:
            sim.client().call(route, b"")
        assert_is_refusal(str(refused.value))
        assert refused.value.definite and sim.now - started_at < 1


def test_old_instance_that_joins_gets_no_work_and_is_reported_once(kind, caplog) -> None:
    with simulate(server_class(kind), name="mixed", instances=2, seed=1) as sim:
        sim.run(2)
        sim.scale("mixed", 3)
        sim.run(2)
        client = sim.client()
        with caplog.at_level(logging.WARNING, "palm.client"):
            used = {*client.map([b""] * 200, "mixed.who"), *(client.call("mixed.who", b"") for _ in range(20))}
        assert used and used <= {b"0", b"1"}
        assert client.store("mixed").increment("count") == 1
    [warning] = [record.getMessage() for record in caplog.records if record.name == "palm.client"]
    assert_is_refusal(warning)
