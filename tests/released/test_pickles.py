"""Values that programs pickled with earlier releases, for example in a cache or for `codec="pickle"`, still load."""

from __future__ import annotations

import dataclasses
import pickle
from importlib import import_module
from pathlib import Path

import pytest

import palm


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


def test_other_former_modules_are_not_invented() -> None:
    with pytest.raises(ModuleNotFoundError, match="palm.client.tasks.dispatcher"):
        import_module("palm.client.tasks.dispatcher")


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("palm.client_core.jobs.job", "palm.messaging.jobs.job"),
        ("palm.observe.ledger", "palm.core.ledger"),
        ("palm.real.etcd", "palm.testbed.etcd"),
    ],
)
def test_renamed_module_is_imported_once_under_both_names(former: str, current: str) -> None:
    assert import_module(former) is import_module(current)
