"""A server file runs as it would under Python, whatever its name and encoding, and sees the same environment."""

from __future__ import annotations

import codecs
import os
import sqlite3
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from palm.cli.loading import program_of, run_program
from palm.cli.run_server_arguments import ServerSpec
from palm.errors import BadRequest
from palm.process.children import set_db_attribute

SERVER = """\
from palm import RegisteredServer, run_server

class Greet(RegisteredServer):
    def hello(self, message):
        return "Grüße, ".encode() + message

if __name__ == "__main__":
    run_server(Greet, "greet", ["hello"])
"""


@pytest.fixture(autouse=True)
def another_process(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Restore the interpreter state that running a program changes."""
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    # `python -c` puts "" on the path, which would follow these tests into each directory that they enter.
    monkeypatch.setattr(sys, "path", [os.path.abspath(entry) for entry in sys.path])
    monkeypatch.setattr(sys, "argv", list(sys.argv))
    monkeypatch.chdir(tmp_path)


def served(target: str) -> ServerSpec:
    """Return the server that `palm run TARGET` would serve."""
    found: list[ServerSpec] = []

    def serve(announced: ServerSpec) -> int:
        found.append(announced)
        return 0

    program = program_of(target, ("run", "--ip", "127.0.0.1"))
    try:
        run_program(program, serve)
    except SystemExit as ended:  # `run_server` ends the process
        assert ended.code == 0
    (announced,) = found
    return announced


@pytest.mark.parametrize(
    "name",
    ["queue.py", "types.py", "palm.py", "test.py", "zmq.py", "__main__.py", "2nd try.py", "my-server.v2.py", "a:b.py"],
)
def test_file_can_have_any_name(name: str) -> None:
    """It may even be named like a module of Python, PALM or an installed package."""
    Path(name).write_text(SERVER, encoding="utf-8")
    announced = served(name)
    assert announced[1:] == ("greet", ("hello",))
    greet: Any = announced.server()
    assert greet.hello(b"Ann") == "Grüße, Ann".encode()


@pytest.mark.parametrize(
    "saved",
    [
        codecs.BOM_UTF8 + SERVER.encode(),
        SERVER.replace("\n", "\r\n").encode(),
        b"# -*- coding: latin-1 -*-\n" + SERVER.encode("latin-1"),
        b"#!/usr/bin/env python\n# vim: set fileencoding=cp1252 :\n" + SERVER.encode("cp1252"),
    ],
    ids=["byte order mark", "CRLF", "latin-1", "cp1252"],
)
def test_file_is_read_in_its_declared_encoding(saved: bytes) -> None:
    """The rules are those of PEP 263."""
    Path("server.py").write_bytes(saved)
    greet: Any = served("server.py").server()
    assert greet.hello(b"Ann") == "Grüße, Ann".encode()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16_file_is_rejected_with_a_fix(encoding: str) -> None:
    """Python cannot read UTF-16 source."""
    Path("server.py").write_text(SERVER, encoding=encoding)
    with pytest.raises(BadRequest, match=r"server\.py does not load: .*saved as UTF-16.*: save it as UTF-8"):
        served("server.py")


def test_null_byte_is_reported_with_its_line() -> None:
    """Python's own error gives neither the file nor the line."""
    Path("server.py").write_bytes(SERVER.encode() + b"\0\0\0")
    with pytest.raises(BadRequest, match=rf"contains a null byte.*server\.py, line {SERVER.count(chr(10)) + 1}\)"):
        served("server.py")


FACTS = """\
import inspect, pickle, sys, typing
from dataclasses import dataclass
import beside
from palm import RegisteredServer, run_server

@dataclass
class Order:
    inner: "Inner"

@dataclass
class Inner:
    number: int

class Shop(RegisteredServer):
    def facts(self, message):
        order = pickle.loads(pickle.dumps(Order(Inner(7))))
        hint = typing.get_type_hints(Order)["inner"]
        return order.inner.number, hint.__module__, inspect.getsource(Inner), beside.word

    def words(self, message):
        return sys.argv, sys.path[0], __file__, __spec__, __package__

def main():
    run_server(Shop, "shop")

main()
"""


def test_file_runs_and_stays_as_the_main_module() -> None:
    """Pickling, type hints, `inspect.getsource` and sibling imports work as in a script."""
    Path("sub").mkdir()
    Path("sub", "beside.py").write_text("word = 'beside'\n")
    Path("sub", "server.py").write_text(FACTS)
    os.symlink("sub/server.py", "link.py")
    here = os.getcwd()
    for path in ("sub/server.py", "link.py"):
        shop: Any = served(path).server()
        assert shop.facts(b"") == (7, "__main__", "@dataclass\nclass Inner:\n    number: int\n", "beside")
        arguments = [path, "run", "--ip", "127.0.0.1"]
        assert shop.words(b"") == (arguments, f"{here}/sub", f"{here}/{path}", None, None)


def test_server_runs_inside_the_run_server_call() -> None:
    """Resources opened around `run_server` stay open while it serves, and the program closes them."""
    Path("server.py").write_text(
        "import io, palm\nclass S(palm.RegisteredServer):\n    def f(self, message): return data.read()\n"
        "with io.BytesIO(b'open') as data:\n    try:\n        palm.run_server(S, 's')\n"
        "    except Exception:\n        pass\n"
    )
    read = []

    def serve(announced: ServerSpec) -> int:
        read.append(announced.server().f(b""))
        return 3

    with pytest.raises(SystemExit, match="3"):
        run_program(program_of("server.py", ()), serve)
    assert read == [b"open"] and vars(sys.modules["__main__"])["data"].closed


def test_class_named_on_the_command_line_is_served_instead() -> None:
    """The class must be defined by then, and the server is named after it."""
    Path("server.py").write_text(SERVER.replace("if __name__", "class OtherOne(Greet): pass\n\nif __name__"))
    named = served("server.py:OtherOne")
    assert (named.server.__name__, named.name, named.functions) == ("OtherOne", "other_one", ())
    with pytest.raises(BadRequest, match="no server class 'Othr' .*OtherOne"):
        served("server.py:Othr")


def test_class_defined_in_the_file_is_preferred_to_an_imported_one() -> None:
    """Without `run_server`, an imported base class does not make the choice ambiguous."""
    Path("base.py").write_text("import palm\nclass Base(palm.RegisteredServer):\n    def f(self, m): return m\n")
    Path("server.py").write_text("from base import Base\nclass Own(Base): pass\n")
    assert served("server.py").name == "own"


def test_relative_import_outside_a_package_suggests_a_fix() -> None:
    """Python gives a script no package either."""
    Path("server.py").write_text("from .beside import word\n")
    with pytest.raises(BadRequest, match=r"no known parent package.*line 1.*as in palm run package\.server"):
        served("server.py")


def test_file_in_a_package_can_use_relative_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    """This works from any directory, together with script-style imports, and without shadowing the standard library."""
    inner = Path("a_store", "inner")
    inner.mkdir(parents=True)
    for path, text in {
        "a_store/__init__.py": "",
        "a_store/words.py": "word = 'above'\n",
        "a_store/inner/__init__.py": "",
        "a_store/inner/plain_one.py": "word = 'beside'\n",
        "a_store/inner/numbers.py": "word = 'no number'\n",
        "a_store/inner/server.py": f"from ..words import word\nimport numbers, plain_one\n{SERVER}",
    }.items():
        Path(path).write_text(text)
    for name in ("a_store", "a_store.words", "a_store.inner", "plain_one"):
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
    monkeypatch.chdir(inner)
    monkeypatch.delitem(sys.modules, "numbers", raising=False)
    assert served("server.py").name == "greet"
    main = sys.modules["__main__"]
    assert (vars(main)["word"], vars(main)["plain_one"].word) == ("above", "beside")
    assert vars(main)["numbers"].Number
    assert main.__name__ == "__main__" and main.__spec__ is not None and main.__spec__.name == "a_store.inner.server"


def test_module_is_imported_under_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets relative imports, and the same arguments as with `python -m`."""
    Path("a_shop").mkdir()
    Path("a_shop", "beside.py").write_text("word = 'beside'\n")
    Path("a_shop", "server.py").write_text(
        "import sys, palm\nfrom .beside import word\nclass Shop(palm.RegisteredServer):\n"
        "    def f(self, message): return word, __name__, sys.argv[1:]\n"
    )
    for name in ("a_shop", "a_shop.beside", "a_shop.server"):
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
    shop: Any = served("a_shop.server:Shop").server()
    assert shop.f(b"") == ("beside", "a_shop.server", ["run", "--ip", "127.0.0.1"])


def test_module_with_several_servers_needs_a_class_name() -> None:
    """A `run_server` call under `if __name__ == "__main__"` does not help, because the module is imported."""
    Path("two_servers.py").write_text(SERVER.replace("if __", "class Other(Greet): pass\n\nif __"), encoding="utf-8")
    with pytest.raises(BadRequest, match=r"\(Greet, Other\): name one, as in two_servers:Greet$"):
        served("two_servers")


@pytest.mark.parametrize("own", [None, "", "elsewhere", sqlite3])
def test_db_option_does_not_overwrite_a_connection_attribute(own: object) -> None:
    """`self.db` is set to the `--db` directory only if `__init__` left it unset or a mere name."""
    server = SimpleNamespace(db=own)
    set_db_attribute(server, "/srv/kept")
    assert server.db == (own if own is sqlite3 else "/srv/kept")
