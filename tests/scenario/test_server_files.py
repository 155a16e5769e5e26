"""Loading a scenario's server files: sibling imports, and two versions of one file in one world."""

from __future__ import annotations

import datetime
import sys
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from google.protobuf import descriptor_pool

from palm.errors import ScenarioError
from palm.runtime.user_code.declarations.functions import functions_of
from palm.scenario.server_files import load_class, load_function
from palm.sim.user_code import sandbox
from palm.sim.user_code.system import clocks

UPGRADE = Path(__file__).parents[2] / "examples" / "upgrade"


def make(path: Path, name: str) -> Any:
    with sandbox.installed():
        return load_class(path, name, 7)()


def test_two_versions_of_one_schema_work_side_by_side() -> None:
    """Fields unknown to the old version pass through it, in either loading order and on reloading."""
    for first, second in (("old", "new"), ("new", "old"), ("old", "new")):
        shops = {version: make(UPGRADE / version / "shop.py", "Desk") for version in (first, second)}
        order = sys.modules[type(shops["new"]).__module__].Order(item="item-12", count=6, note="note 12")
        assert "note" in type(order).DESCRIPTOR.fields_by_name
        seen = sys.modules[type(shops["old"]).__module__].Order.FromString(order.SerializeToString())
        assert "note" not in type(seen).DESCRIPTOR.fields_by_name
        again = type(order).FromString(seen.SerializeToString())
        assert shops["new"].tell(again) == "6 x item-12: 0 cents, note 12"


def test_loading_restores_sys_path_and_the_descriptor_pool() -> None:
    before, pool = list(sys.path), descriptor_pool.Default
    make(UPGRADE / "old" / "shop.py", "Desk")
    assert sys.path == before and descriptor_pool.Default is pool


def test_each_server_file_gets_its_own_sibling_modules(tmp_path: Path) -> None:
    """Two folders have a module of the same name, and each is reloaded for every run."""
    for folder in ("one", "two"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "spoken_here.py").write_text(f"word = '{folder}'\ncalls = []\n")
        (tmp_path / folder / "server.py").write_text(
            "import spoken_here\nclass Server:\n    def say(self):\n"
            "        spoken_here.calls.append(1)\n        return spoken_here.word, len(spoken_here.calls)\n"
        )
    one, two = (make(tmp_path / folder / "server.py", "Server") for folder in ("one", "two"))
    assert [one.say(), two.say(), one.say()] == [("one", 1), ("two", 1), ("one", 2)]
    assert make(tmp_path / "one" / "server.py", "Server").say() == ("one", 1)


def test_file_in_a_package_can_use_relative_imports(tmp_path: Path) -> None:
    """Each server gets its own version of the package, reloaded for every run."""
    for folder in ("one", "two"):
        inner = tmp_path / folder / "spoken_shop" / "inner"
        inner.mkdir(parents=True)
        (inner / "__init__.py").touch()
        (inner / "numbers.py").write_text("two = 2\n")
        (inner.parent / "__init__.py").touch()
        (inner.parent / "words.py").write_text(f"word = '{folder}'\ncalls = []\n")
        (inner / "server.py").write_text(
            "import pickle, numbers\nfrom ..words import calls, word\nfrom .numbers import two\n"
            "assert numbers.Number\nclass Server:\n    def say(self):\n"
            "        from .. import words\n        calls.append(1)\n"
            "        return word, len(words.calls), type(pickle.loads(pickle.dumps(self))) is Server\n"
        )
    before = list(sys.path)
    for folder in ("one", "two", "one"):
        with sandbox.installed():
            server: Any = load_class(tmp_path / folder / "spoken_shop" / "inner" / "server.py", "Server", 7)()
            assert [server.say(), server.say()] == [(folder, 1, True), (folder, 2, True)]
    assert sys.path == before


def test_function_can_import_a_sibling_module(tmp_path: Path) -> None:
    """The module is reloaded for every run."""
    (tmp_path / "spoken_late.py").write_text("calls = []\n")
    (tmp_path / "server.py").write_text(
        "class Server:\n    def say(self):\n        import spoken_late\n        spoken_late.calls.append(1)\n"
        "        return len(spoken_late.calls)\n"
    )
    for _ in range(2):
        with sandbox.installed():
            server: Any = load_class(tmp_path / "server.py", "Server", 7)()
            assert [server.say(), server.say()] == [1, 2]
    assert "spoken_late" not in sys.modules and str(tmp_path) not in sys.path


def test_library_is_loaded_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the virtual environment is in the server file's folder. numpy cannot be loaded twice."""
    libraries = tmp_path / ".venv" / "lib" / "site-packages"
    libraries.mkdir(parents=True)
    (libraries / "loaded_once.py").write_text("calls = []\n")
    (tmp_path / "server.py").write_text(
        "import loaded_once\nclass Server:\n    def say(self):\n        loaded_once.calls.append(1)\n"
        "        return len(loaded_once.calls)\n"
    )
    monkeypatch.syspath_prepend(libraries)
    assert [make(tmp_path / "server.py", "Server").say() for _ in range(2)] == [1, 2]


def test_already_imported_module_of_the_same_name_is_untouched(tmp_path: Path) -> None:
    (tmp_path / "spoken_elsewhere.py").write_text("word = 'mine'\n")
    (tmp_path / "server.py").write_text("import spoken_elsewhere\nclass Server:\n    word = spoken_elsewhere.word\n")
    existing = type(sys)("spoken_elsewhere")
    existing.__file__ = "/elsewhere/spoken_elsewhere.py"
    sys.modules["spoken_elsewhere"] = existing
    try:
        assert make(tmp_path / "server.py", "Server").word == "mine"
        assert sys.modules["spoken_elsewhere"] is existing
    finally:
        del sys.modules["spoken_elsewhere"]


SERVER = """\
import pickle, sys
from dataclasses import dataclass
from palm import RegisteredServer, run_server

@dataclass
class Order:
    word: str

class Server(RegisteredServer):
    word = pickle.loads(pickle.dumps(Order("Grüße"))).word
    arguments = sys.argv[1:]

run_server(Server, "server")
"""


@pytest.mark.parametrize("name", ["server.py", "queue.py", "palm.py", "2nd try.v2.py"])
def test_file_is_loaded_as_if_it_were_run(name: str, tmp_path: Path) -> None:
    """It can have any name, and sees the arguments of `python server.py run`, but does not start serving."""
    (tmp_path / name).write_bytes(b"# coding: latin-1\n" + SERVER.encode("latin-1"))
    server = make(tmp_path / name, "Server")
    assert (server.word, server.arguments) == ("Grüße", ["run"])


@pytest.mark.parametrize("line", ["1 / 0", "raise SystemExit(3)", "import nowhere_to_be_found", "def ("])
def test_load_error_names_the_file_and_line(line: str, tmp_path: Path) -> None:
    path = tmp_path / "server.py"
    path.write_text(f"x = 1\n{line}\n")
    with pytest.raises(ScenarioError, match=r"server\.py does not load: .*server\.py:2\)"):
        load_class(path, "Server", 7)
    with pytest.raises(ScenarioError, match="cannot be read: No such file"):
        load_function(tmp_path / "none.py", "check")


def test_payloads_can_hold_dates(tmp_path: Path) -> None:
    """Dates in the file's own types use the simulated classes."""
    (tmp_path / "server.py").write_text(
        "import dataclasses, datetime\n"
        "@dataclasses.dataclass\nclass Order:\n    day: datetime.date\n    at: datetime.datetime | None = None\n"
        "class Server:\n"
        "    def next(self, order: Order) -> datetime.date:\n        return order.day + datetime.timedelta(1)\n"
        "    def year(self, day: datetime.date | None) -> int:\n        return day.year\n"
    )
    with sandbox.installed():
        functions = functions_of(load_class(tmp_path / "server.py", "Server", 7)(), ["next", "year"])
        assert functions["next"](b'{"day": "2026-12-31", "at": "2026-12-31T12:00:00"}') == b'"2027-01-01"'
        assert functions["year"](b'"2026-12-31"') == b"2026"


class CExtensionLoader(ExtensionFileLoader):
    """Imitates a C library such as pandas, which needs the real class whose size it was compiled for."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        assert datetime.datetime.__basicsize__ == SIZE
        return ModuleType(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        module.Timestamp = type("Timestamp", (datetime.datetime,), {})  # type: ignore[attr-defined] created here


SIZE = datetime.datetime.__basicsize__


def test_c_library_can_subclass_datetime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server file loads it inside the simulator, and still gets simulated time itself."""

    class Finder:
        @staticmethod
        def find_spec(name: str, *_: object) -> ModuleSpec | None:
            return ModuleSpec(name, CExtensionLoader(name, "/c.so")) if name == "frames_in_c" else None

    monkeypatch.setattr(sys, "meta_path", [Finder, *sys.meta_path])
    monkeypatch.setitem(sys.modules, "frames_in_c", None)
    del sys.modules["frames_in_c"]
    (tmp_path / "server.py").write_text(
        "import frames_in_c\nfrom datetime import datetime\nclass Server:\n"
        "    day = frames_in_c.Timestamp(2026, 12, 24)\n    clock = datetime\n"
    )
    with sandbox.installed():
        server: Any = load_class(tmp_path / "server.py", "Server", 7)
        assert server.day.month == 12 and isinstance(server.day, server.clock)
        assert server.clock is datetime.datetime is clocks.Datetime
