"""Which of a module's classes the commands serve."""

import sys
from types import ModuleType, SimpleNamespace

import pytest

from palm.cli.loading import run_program
from palm.errors import BadRequest

MODULE = """
import abc, types, palm

class Traced:
    def __init__(self, method): self.method = method
    def __call__(self, *args): return self.method(*args)
    def __get__(self, server, owner): return types.MethodType(self, server)

class Base(palm.RegisteredServer, abc.ABC):
    {base}

class Shop(Base):
    def price(self, item): ...
"""


def served(base: str, monkeypatch, *, serves_all: bool) -> list[str]:
    module, names = ModuleType("shop"), []
    monkeypatch.setitem(sys.modules, "shop", module)
    exec(MODULE.format(base=base), vars(module))
    program = SimpleNamespace(command=(), file="", module="shop", class_name="", is_imported=True, run=lambda: module)
    run_program(program, lambda spec: names.append(spec.name) or 0, serves_all=serves_all)
    return names


@pytest.mark.parametrize("serves_all", [False, True])
@pytest.mark.parametrize(
    "base",
    [
        "def on_start(self): ...",
        "def __init__(self): raise SystemExit",
        "def connection(self): ...",
        "def query(self, sql, values): ...",
        "@classmethod\n    def from_file(cls, path): ...",
        "@palm.middleware\n    def log(self, call): ...",
        "@palm.health_check\n    def is_up(self): ...",
        "@abc.abstractmethod\n    def price(self, item): ...",
    ],
)
def test_base_class_without_functions_is_skipped(base: str, serves_all: bool, monkeypatch) -> None:
    assert served(base, monkeypatch, serves_all=serves_all) == ["shop"]


@pytest.mark.parametrize(
    "base",
    [
        "def echo(self, text): ...",
        "@staticmethod\n    def echo(text): ...",
        "@palm.rpc\n    def ping(self): ...",
        "@Traced\n    def echo(self, text): ...",
    ],
)
def test_base_class_with_a_function_is_a_server(base: str, monkeypatch) -> None:
    assert served(base, monkeypatch, serves_all=True) == ["base", "shop"]
    with pytest.raises(BadRequest, match="has 2 server classes"):
        served(base, monkeypatch, serves_all=False)
