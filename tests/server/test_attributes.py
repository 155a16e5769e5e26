"""A server may assign `session`, and is told what to do if it assigns another of PALM's attributes."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field

import pytest

from palm import RegisteredServer, TimedServer
from palm.errors import BadRequest
from palm.server.reserved_names import RESERVED_NAMES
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


def own_function(self, payload: bytes) -> bytes:
    return b"own " + payload


@pytest.mark.parametrize("name", RESERVED_NAMES)
@pytest.mark.parametrize("kind", ["field", "field_with_default", "attribute"])
@pytest.mark.parametrize("owner", ["Shop", "Before", "After"])
def test_attribute_named_after_a_method_is_refused_only_if_the_method_would_hide_it(name, kind, owner):
    members = {"Shop": {}, "Before": {}, "After": {}}
    if kind != "attribute":
        members[owner]["__annotations__"] = {name: str}
    if kind != "field":
        members[owner][name] = "host"
    members["Shop"]["show"] = lambda self, payload: getattr(self, name).encode()
    bases = type("Before", (), members["Before"]), RegisteredServer, type("After", (), members["After"])
    if kind == "field" or owner == "After":
        reason = f"has the field {owner}.{name}, .*or rename it" if kind == "field" else f"hides After.{name}"
        with pytest.raises(BadRequest, match=reason):
            type("Shop", bases, members["Shop"])
    else:
        with simulate(dataclass(type("Shop", bases, members["Shop"]))) as sim:
            assert sim.client().call("shop.show", b"") == b"host"


@pytest.mark.parametrize("name", RESERVED_NAMES)
def test_hidden_method_of_a_mixin_is_refused_and_the_fix_works(name):
    mixin = type("Queue", (), {name: own_function})
    with pytest.raises(BadRequest, match=f"hides Queue.{name}: list Queue before PALM's class"):
        type("Shop", (RegisteredServer, mixin), {})
    reordered = type("Shop", (mixin, RegisteredServer), {})
    overriding = type("Shop", (RegisteredServer, mixin), {name: own_function})
    for server in reordered, overriding, type("Branch", (overriding,), {}):
        with simulate(server, name="shop") as sim:
            assert sim.client().call(f"shop.{name}", b"rope") == b"own rope"


def test_server_may_have_a_built_in_base_and_assign_a_reserved_name():
    class Proxy(RegisteredServer, dict):
        def __init__(self) -> None:
            self.remote = "host"

    assert Proxy().remote == "host"
