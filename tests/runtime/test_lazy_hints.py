"""From Python 3.14, a hint needs no quotes to name a later class, or one that only type checkers import."""

import sys
from types import ModuleType

import pytest

from palm.errors import BadRequest
from palm.testing import simulate

pytestmark = pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate hints at once")

LATER_CLASS = """
import dataclasses, functools, palm
from palm.testing import explore

def hiding(method):
    return lambda *args, **options: method(*args, **options)

def logged(method):
    return functools.wraps(method)(hiding(method))

class Base(palm.RegisteredServer):
    @palm.rpc
    def overridden(self, item: str) -> Price: ...

@dataclasses.dataclass
class Shop(Base):
    enqueue: Price = dataclasses.field(init=False)

    def overridden(self, item: str) -> Price:
        return Price(7)

    @palm.rpc(retries=1)
    def plain(self, item: str) -> Price:
        return Price(7)

    @palm.rpc
    @logged
    def wrapped(self, item: str) -> Price:
        return Price(7)

    @hiding
    @palm.rpc
    def hidden(self, item: str) -> Price:
        return Price(7)

    @palm.rpc(batch=2)
    def batched(self, item: list[str]) -> list[Price]:
        return [Price(7) for _ in item]

@explore
def test_shop(sim, price: Price): ...

@dataclasses.dataclass
class Price:
    cents: int
"""

ONLY_FOR_TYPE_CHECKERS = """
import palm

class Shop(palm.RegisteredServer):
    @palm.function(codec="bytes")
    def echo(self, payload: Missing) -> Missing:
        return payload

    def helper(self, one: Missing, other: Missing): ...

    @palm.health_check
    def is_up(self) -> Missing:
        return True

    @palm.middleware
    def around(self, call: Missing):
        return (yield)

class Unreadable(palm.RegisteredServer):
    def echo(self, payload: Missing): ...

def app(environ: Missing, start_response: Missing):
    start_response("200 OK", [])
    return [b"up"]
"""


def load(monkeypatch, source):
    module = ModuleType("lazy_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    return vars(module)


def test_hint_may_name_a_later_class(monkeypatch):
    with pytest.raises(BadRequest, match="Mailer.enqueue, which collides"):
        load(monkeypatch, "import palm\nclass Mailer(palm.RegisteredServer):\n    enqueue: Price\n")
    module = load(monkeypatch, LATER_CLASS)
    with simulate(module["Shop"]) as sim:
        for name in "overridden", "plain", "wrapped", "hidden", "batched":
            assert sim.client().call(f"shop.{name}", {"item": "rope"}, returns=dict) == {"cents": 7}


def test_hint_that_palm_does_not_need_may_be_undefined(monkeypatch):
    module = load(monkeypatch, ONLY_FOR_TYPE_CHECKERS)
    with simulate(module["Shop"]) as sim:
        assert sim.client().call("shop.echo", b"x") == b"x"
        assert sim.serve_web(module["app"]).client().get("/").text == "up"
        with pytest.raises(BadRequest, match="its type hints cannot be read"):
            sim.serve(module["Unreadable"])
