"""A scenario names its code by module, and sends headers. The files that PALM writes keep both."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import ModuleType

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.errors import ScenarioError
from palm.lab.shrink.candidates import Target
from palm.lab.shrink.saving import write_found
from palm.scenario.checks.verdict import Verdict
from palm.scenario.document import quote, to_flow_style
from palm.scenario.modules import find_module, importable
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load

PACKAGE = {
    "__init__.py": "from .server import *",
    "state.py": "import os\nGREETING = os.environ['GREETING']\nstarts = []\n",
    "server.py": """
import palm
from kiosk import state

class Kiosk(palm.RegisteredServer):
    def on_start(self):
        state.starts.append(1)

    def greet(self, name: str) -> list:
        from kiosk.server import Kiosk as imported

        assert imported is type(self) and state.starts == [1]
        return [state.GREETING, self.message.headers]
""",
    "fixtures.py": "def names(random): return [b'a', b'b', b'c', b'd']\ndef anything(history): pass\n",
}
SCENARIO = """
palm: scenario/1
name: kiosk
about: Everybody is greeted.
clock: {limit: 20s}
world:
  hosts: {edge: , one: , two: }
  env: {GREETING: hello}
  servers:
    kiosk: {run: "kiosk.server:Kiosk", hosts: [one, two]}
load:
  - {id: main, client: edge, route: [kiosk.greet], messages: {count: 4, payload: "kiosk.fixtures:names"}, headers: {}}
expect:
  finally: [{check: exactly-once, job: main}, {check: custom, run: "kiosk.fixtures:anything"}]
"""


def write_package(root: Path) -> None:
    (root / "kiosk").mkdir(parents=True)
    for name, text in PACKAGE.items():
        (root / "kiosk" / name).write_text(text)


def write_scenario(folder: Path, old: str = "", new: str = "") -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "kiosk.yaml").write_text(SCENARIO.replace(old, new), encoding="utf-8")
    return folder / "kiosk.yaml"


def answers(file: Path) -> list:
    result = run(load(file), 1)
    assert result.verdict is Verdict.HOLDS, result.checks
    return [json.loads(answer) for answer in result.history.results["main"]]


@pytest.mark.parametrize("root", ["project", "project/src", "project/tests", "installed", "working"])
def test_each_run_imports_the_package_again_under_its_own_name(tmp_path, monkeypatch, root):
    """Each process has its own variables, and each run reads its own `env`."""
    write_package(tmp_path / root)
    (tmp_path / "working").mkdir(exist_ok=True)
    monkeypatch.chdir(tmp_path / "working")
    monkeypatch.syspath_prepend(tmp_path / "installed")
    path = list(sys.path)
    for greeting in ("hello", "hi"):
        assert answers(write_scenario(tmp_path / "project/tests", "hello", greeting)) == [[greeting, {}]] * 4
    assert sys.path == path and "kiosk" not in sys.modules


def test_package_may_export_the_class(tmp_path):
    write_package(tmp_path)
    assert len(answers(write_scenario(tmp_path, "kiosk.server:", "kiosk:"))) == 4


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("kiosk.server:", "kiosk.serve:", "no such module"),
        (":Kiosk", ":Kiosc", "did you mean 'Kiosk'"),
        (".server:Kiosk", ":Kiosc", "does not define .* Kiosc"),
        ("GREETING", "OTHER", r"module 'kiosk.server' does not import: KeyError: 'GREETING' .*state.py:2"),
        ("headers: {}", "headers: secret", "a mapping of headers such as {user: ann}$"),
        ("headers: {}", "headers: {user: [ann]}", "headers.user: expected text"),
        pytest.param("headers: {}", f"headers: {{user: {'a' * 9000}}}", "exceed the limit", id="too-large"),
    ],
)
def test_mistake_is_reported_with_its_line(tmp_path, old, new, message):
    write_package(tmp_path)
    with pytest.raises(ScenarioError, match=rf"kiosk.yaml:\d+: .*{message}"):
        answers(write_scenario(tmp_path, old, new))


@settings(max_examples=15)
@given(
    headers=st.dictionaries(st.text(min_size=1, max_size=9), st.text(max_size=9), max_size=3),
    options=st.sampled_from(["calls: false", "calls: true", "calls: true, window: 1"]),
)
@example(headers={"file": "kiosk.yaml", "Authorization": "Bearer a.b", "on": "007"}, options="calls: true, window: 1")
def test_shrunk_file_sends_the_same_headers(tmp_path_factory, headers, options):
    write_package(root := tmp_path_factory.mktemp("project"))
    text = to_flow_style({name: quote(value) for name, value in headers.items()})
    file = write_scenario(root / "scenarios/theme", "headers: {}", f"headers: {text}, {options}")
    found = write_found(file.read_text(encoding="utf-8"), file, 1, Target("custom", ""), "", "0")
    assert answers(found) == [["hello", headers]] * 4


def test_shrunk_file_finds_a_package_that_is_next_to_the_original(tmp_path):
    write_package(tmp_path / "scenarios/theme")
    found = write_found(SCENARIO, write_scenario(tmp_path / "scenarios/theme"), 1, Target("custom", ""), "", "0")
    assert len(answers(found)) == 4


def test_package_that_imports_only_once_gets_advice_that_works(tmp_path, monkeypatch):
    write_package(tmp_path / "src")
    monkeypatch.setitem(sys.modules, "metrics", metrics := ModuleType("metrics"))
    with (tmp_path / "src/kiosk/state.py").open("a") as state:
        state.write("import metrics\nassert not hasattr(metrics, 'calls')\nmetrics.calls = 0\n")
    answers(file := write_scenario(tmp_path / "tests"))
    with pytest.raises(ScenarioError, match="a file in another directory"):
        answers(file)
    del metrics.calls
    (tmp_path / "tests/parts.py").write_text("from kiosk import Kiosk\n" + PACKAGE["fixtures.py"])
    file.write_text(re.sub(r"kiosk\.\w+:", "parts.py:", SCENARIO).replace("[one, two]", "[one]"))
    with importable([find_module("kiosk", str(file))]):  # as if it were installed
        for _ in range(2):
            assert len(answers(file)) == 4
            sys.modules["kiosk.state"].starts.clear()


@pytest.mark.parametrize("library", ["prometheus_client", "sqlmodel"])
def test_each_run_registers_its_metrics_and_tables_again(tmp_path, monkeypatch, library):
    """The test's own copy of the library, which is a stand-in, keeps its registry."""
    write_package(tmp_path / "src")
    (tmp_path / "site-packages").mkdir()
    (tmp_path / f"site-packages/{library}.py").write_text("names = []")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.setitem(sys.modules, library, own := ModuleType(library))
    own.names = ["calls"]
    with (tmp_path / "src/kiosk/state.py").open("a") as state:
        state.write(f"import {library} as library\nassert not library.names\nlibrary.names.append('calls')\n")
    assert answers(write_scenario(tmp_path)) == answers(write_scenario(tmp_path))
    assert sys.modules[library] is own and own.names == ["calls"]
