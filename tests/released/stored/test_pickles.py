"""Values that programs pickled with earlier releases, for example in a cache or for `codec="pickle"`, still load."""

from __future__ import annotations

import dataclasses
import inspect
import os
import pickle
import subprocess
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest

import palm
from palm.core.pickling import PUBLIC_MODULES
from palm.moved import MOVED
from tests.released.stored import public_values
from tests.released.trees import PREVIOUS, released, releases_from  # noqa: F401  # a fixture


def run_in(released: str, *arguments: str, stdin: bytes = b"") -> bytes:  # noqa: F811  # the fixture's value
    environment = os.environ | {"PYTHONPATH": str(Path(released).parent)}
    return subprocess.check_output([sys.executable, "-P", *arguments], env=environment, input=stdin)


def differences(loaded: object, fresh: object, path: str) -> list[str]:
    """List the attributes, at any depth, that a loaded value lacks or in which it differs from a new one."""
    if type(loaded) is not type(fresh):
        return [f"{path} is {loaded!r}, not {fresh!r}"]
    if inspect.isroutine(fresh) or isinstance(fresh, partial):
        return []
    if isinstance(fresh, dict):  # an earlier release may have added defaults of its own
        loaded = {key: loaded[key] for key in fresh.keys() & loaded.keys()}
    if isinstance(fresh, tuple) or not type(fresh).__module__.startswith("palm"):
        return [] if loaded == fresh else [f"{path} is {loaded!r}, not {fresh!r}"]
    names = [*getattr(fresh, "__dict__", ()), *getattr(fresh, "__slots__", ())]
    pairs = {name: (getattr(loaded, name, "missing"), getattr(fresh, name)) for name in names}
    return [problem for name, pair in pairs.items() for problem in differences(*pair, f"{path}.{name}")]


@pytest.mark.parametrize("release", releases_from(0))
def test_every_public_class_and_its_values_load(released: str) -> None:  # noqa: F811  # a fixture
    """A value that the release has pickled equals one that is made now from the same arguments."""
    samples = pickle.loads(run_in(released, public_values.__file__))
    problems = []
    for module, name, arguments, pickled in samples:
        cls = getattr(import_module(module), name)
        try:
            loaded = pickle.loads(pickled)
        except (ImportError, AttributeError) as error:
            problems.append(f"{name}: {error}")
            continue
        if arguments is None:
            assert loaded is cls
        else:
            problems += differences(loaded, cls(**arguments), name)
            problems += differences(pickle.loads(pickle.dumps(loaded)), loaded, f"copy of {name}")
    # A pickle does not say whether False was the default, so such a sink still writes raw cells.
    assert set(problems) <= {"Files._options.spreadsheet is False, not None"}
    assert sum(arguments is not None for _, _, arguments, _ in samples) > 40


@pytest.mark.parametrize("release", [PREVIOUS])
def test_previous_release_loads_current_values(released: str) -> None:  # noqa: F811  # a fixture
    """During a deploy, a new server may return such a value to an old client."""
    samples = pickle.loads(run_in(released, public_values.__file__))
    known = {(module, name) for module, name, given, _ in samples if given is not None}
    values = [
        data for module, name, given, data in public_values.pickles() if given is not None and (module, name) in known
    ]
    load = "import pickle, sys; print(len(list(map(pickle.loads, pickle.load(sys.stdin.buffer)))))"
    assert int(run_in(released, "-c", load, stdin=pickle.dumps(values))) == len(values) > 40


@pytest.mark.parametrize("release", releases_from(2))  # the first with queued tasks
def test_public_names_load(released: str) -> None:  # noqa: F811  # a fixture
    """A function is pickled with the name of its module too, as when it is passed to a process pool."""
    dump = """
import pickle, sys, palm, palm.testing
values = {(module.__name__, name): getattr(module, name) for module in (palm, palm.testing) for name in module.__all__}
pickle.dump({key: pickle.dumps(value) for key, value in values.items() if callable(value)}, sys.stdout.buffer)
"""
    pickles = pickle.loads(run_in(released, "-c", dump))
    current = {(module, name): getattr(import_module(module), name, None) for module, name in pickles}
    assert current["palm", "function"] is palm.function
    assert [key for key, value in current.items() if value and pickle.loads(pickles[key]) is not value] == []


@pytest.mark.parametrize("name", PUBLIC_MODULES)
def test_class_has_its_public_module(name: str) -> None:
    module = import_module(PUBLIC_MODULES[name])
    assert getattr(module, name).__module__ == module.__name__


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
def test_pickled_values_load_with_every_field(release: str) -> None:
    values = pickle.loads((Path(__file__).with_name("pickles") / f"{release}.pickle").read_bytes())
    outcome, job, task, schedule = (values[name] for name in ("outcome", "job", "task", "schedule"))

    assert outcome == palm.Outcome(0, 1, [1], None, "inverses:014872c3:0")
    assert (job.name, job.state, job.ledger.delivered) == ("inverses", "finished", 1)
    assert isinstance(task, palm.TaskInfo) and (task.id, task.state, task.attempts) == ("order-7", "done", 1)
    assert [type(one) for one in task.tries] == ([] if release == "0.3.0" else [palm.TaskTry])
    assert schedule == palm.Schedule("report", "@daily", "UTC", "maths.invert", 1_700_006_400)
    assert isinstance(values["batch"], palm.Batch) and values["batch"] == ([b"one"], 1, None)
    assert values["unreadable"] == palm.Unreadable("line 3", b"\xff")
    assert isinstance(values["event"], palm.FailedEvent) and isinstance(values["event"].error, palm.LateEvent)
    if release != "0.3.0":
        assert values["records"].records == {0: palm.Record(line=2)}
    for value in filter(dataclasses.is_dataclass, values.values()):
        assert [field.name for field in dataclasses.fields(value) if not hasattr(value, field.name)] == []
        assert repr(pickle.loads(pickle.dumps(value))) == repr(value)


def test_connectors_name_modules_that_are_loaded() -> None:
    """Otherwise cloudpickle, as in Dask and Spark, copies the class, and the receiver does not recognize the value."""
    program = """
import io, pickle, sys, palm

class Pickler(pickle.Pickler):
    def persistent_id(self, value):
        if isinstance(value, type) and value.__module__ not in sys.modules:
            print(value)

Pickler(io.BytesIO()).dump([palm.Files("a.csv"), palm.Table("a"), palm.Query("SELECT 1"), palm.Kafka("kafka", "a")])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == ""


@pytest.mark.parametrize("name", ["palm.client.tasks.dispatcher", "palm.client_core.core", "palm.real"])
def test_other_former_modules_are_not_invented(name: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=name):
        import_module(name)


@pytest.mark.parametrize("former", MOVED)
def test_each_former_module_leads_to_a_current_one(former: str) -> None:
    assert any(map(callable, vars(import_module(former)).values()))
