"""Server classes that ran with release 0.2.0 keep their own attributes, although PALM has added methods since."""

from dataclasses import dataclass

import pytest

import palm
from palm.server.later_methods import LATER_METHODS
from palm.testing import simulate

OF_RELEASE_0_2 = {"call", "acall", "store", "astore", "session", "asession", "message", "messages", "log", "mark"}
OF_RELEASE_0_2 |= {"kind", "on_start", "on_stop", "on_term"}


def test_every_later_name_gives_way() -> None:
    assert {name for name in dir(palm.RegisteredServer) if not name.startswith("_")} == OF_RELEASE_0_2 | LATER_METHODS


def test_mixin_after_the_base_class_keeps_its_methods() -> None:
    class Queue:
        def enqueue(self, payload: bytes) -> bytes:
            return b"queued " + payload

    class Shop(palm.RegisteredServer, Queue):
        pass

    with simulate(Shop, name="shop", seed=1) as sim:
        assert sim.client().call("shop.enqueue", b"rope") == b"queued rope"


def test_dataclass_field_has_no_default() -> None:
    @dataclass
    class Proxy(palm.RegisteredServer):
        remote: str
        port: int

        def address(self, payload: bytes) -> str:
            return f"{self.remote}:{self.port}"

    with pytest.raises(TypeError, match="remote"):
        Proxy(port=80)
    with simulate(lambda: Proxy("host", 80), name="proxy", seed=1) as sim:
        assert sim.client().call("proxy.address", b"") == b"host:80"
