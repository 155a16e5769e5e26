"""The options for testing a library with a `ModelMachine`: `palm_at_most_once` and `palm_packages`."""

from __future__ import annotations

import sys
import uuid
from importlib import import_module

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.errors import BadRequest
from palm.testing.machine.step_faults import step_faults
from tests.testing.machine import model_servers as servers
from tests.testing.machine.test_model_machine import machine_with, run, write


@settings(max_examples=25, deadline=None)
@given(
    st.sampled_from([servers.Kv, servers.AsyncKv, servers.BatchedKv, servers.ChildKv, servers.RetryingKv]),
    step_faults(["kill", "pause", "cut"]),
)
def test_function_runs_at_most_once_only_with_the_option(server, fault):
    def runs(fault, **attributes):
        def judge(self, sent, results):
            self.runs = len(self.sim.timeline.executions)

        machine = machine_with(server=server, judge=judge, may_raise={servers.Deadlock}, **attributes)
        return run(machine, [write(1, fault=fault)], closing={}).runs

    assert runs(fault, palm_at_most_once=True) == 1
    assert runs(("kill", 0, 1)) > 1


COUNTERS = {
    "global": "n = 0\ndef hit():\n    global n\n    n += 1\n    return n",
    "list": "from sys import modules\nhits = []\ndef hit():\n    hits.append(1)\n    return len(hits)",
    "iterator": "import itertools\nids = itertools.count(1)\ndef hit():\n    return next(ids)",
    "object": "class S:\n    n = 0\nS1 = S()\ndef hit():\n    S1.n += 1\n    return S1.n",
    "class": "class M(type): ...\nclass S(metaclass=M):\n    n = 0\ndef hit():\n    S.n += 1\n    return S.n",
    "cache": "import functools\ns = functools.cache(lambda: [])\ndef hit():\n    s().append(1)\n    return len(s())",
}
IMPORTS = {
    "eager": "from .backend import hit",
    "lazy": "def hit():\n    from . import backend\n    return backend.hit()",
}


class Anything:
    def hit(self, _, result):
        pass


@pytest.mark.parametrize("imports", IMPORTS)
@pytest.mark.parametrize("counter", COUNTERS)
def test_each_instance_and_example_has_its_own_globals_only_of_a_named_package(tmp_path, monkeypatch, counter, imports):
    name = f"library_{uuid.uuid4().hex}"
    folder = tmp_path / "site-packages" / name
    folder.mkdir(parents=True)
    (folder / "__init__.py").write_text(IMPORTS[imports])
    (folder / "backend.py").write_text(COUNTERS[counter])
    monkeypatch.syspath_prepend(folder.parent)
    import_module(name)

    class Wrapper:
        def hit(self, _: str) -> int:
            return sys.modules[name].hit()

    def answers(machine):
        state = run(machine, [(0, "hit", "", None)], closing={"hit": ""})
        return [call.answer for call in state.palm_history]

    shared = machine_with(server=Wrapper, model=Anything, calls={"hit": st.just("")})
    separate = type("Separate", (shared,), {"palm_packages": {name}})
    run(machine_with(), [])  # an earlier test has taken the package for a shared one
    assert answers(separate) == answers(separate) == [1, 2, 1]
    assert answers(shared) == [1, 2, 3]


@pytest.mark.parametrize(
    ("packages", "text"), [("redis", "set of names"), ({"no-such"}, "cannot be imported"), ({"os"}, "simulator itself")]
)
def test_wrong_package_is_named(packages, text):
    with pytest.raises(BadRequest, match=text):
        run(machine_with(palm_packages=packages), [])
