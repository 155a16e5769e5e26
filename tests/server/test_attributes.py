"""A server may assign `session`, and is told what to do if it assigns another of PALM's attributes."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field

import pytest

from palm import RegisteredServer, TimedServer
from palm.testing import simulate

PROPERTIES = [name for name, member in inspect.getmembers(TimedServer) if isinstance(member, property)]
ASSIGNABLE = ["session", "asession"]


@pytest.mark.parametrize("name", ASSIGNABLE)
@pytest.mark.parametrize("value", [None, object()], ids=["none", "object"])
def test_an_assigned_session_replaces_palms_only_in_that_object(name, value):
    server, other = RegisteredServer(), RegisteredServer()
    setattr(server, name, value)
    assert getattr(server, name) is value
    assert hasattr(getattr(other, name), "drop")
    delattr(server, name)
    assert hasattr(getattr(server, name), "drop")


def test_a_server_with_its_own_session_serves_messages_that_have_one():
    @dataclass(frozen=True)
    class Shop(RegisteredServer):
        session: str = field(default_factory=lambda: "mine")

        def show(self, payload) -> str:
            return f"{self.session} {self.message.session}"

    with simulate(Shop) as sim:
        client = sim.client()
        assert list(client.submit(client.job([b""], "shop.show", session="ann"))) == [b"mine ann"]


@pytest.mark.parametrize("name", [name for name in PROPERTIES if name not in ASSIGNABLE])
def test_assigning_any_other_property_names_the_remedy(name):
    with pytest.raises(AttributeError, match=f"cannot assign `self.{name}`.*rename yours"):
        setattr(TimedServer(), name, 1)


@pytest.mark.parametrize("name", PROPERTIES)
def test_a_subclass_can_still_override_a_property_or_add_a_setter(name):
    overriding = type("Overriding", (TimedServer,), {name: None})()
    setattr(overriding, name, 1)
    assert getattr(overriding, name) == 1

    assigned = []
    extended = getattr(TimedServer, name).setter(lambda server, value: assigned.append(value))
    setattr(type("Extending", (TimedServer,), {name: extended})(), name, 2)
    assert assigned == [2]
