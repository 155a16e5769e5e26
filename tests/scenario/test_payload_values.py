"""A scenario's payload function may yield whatever a client accepts."""

from __future__ import annotations

import pytest

from palm.errors import ScenarioError
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load

SOURCE = """
import dataclasses, datetime, uuid
import palm, pydantic

class Order(pydantic.BaseModel):
    day: datetime.date

@dataclasses.dataclass
class Line:
    count: int

class Compare(palm.RegisteredServer):
    def same(self, value: {hint}) -> bool:
        return value == {received}

def values(random):
    yield {sent}

def check(history):
    assert history.results["main"] == [b"true"], history.received
"""
SCENARIO = """
palm: scenario/1
name: values
about: The function receives the value.
clock: {limit: 20s}
world:
  hosts: {one: }
  servers: {compare: {run: "values.py:Compare", host: one}}
load: [{id: main, client: one, route: [compare.same], messages: {count: 1, payload: "values.py:values"}, calls: %s}]
expect: {finally: [{check: custom, run: "values.py:check"}]}
"""


@pytest.mark.parametrize("calls", ["false", "true"])
@pytest.mark.parametrize(
    ("hint", "sent", "received"),
    [
        ("Order", "Order(day='2020-01-02')", None),
        ("Line", "Line(2)", None),
        ("Line", "{'count': 2}", "Line(2)"),
        ("int", "0", None),
        ("str", "'two words'", None),
        ("str | int", "'7'", None),
        ("datetime.date", "'2020-01-02'", "datetime.date(2020, 1, 2)"),
        ("str", "uuid.UUID(int=1)", "str(uuid.UUID(int=1))"),
        ("str | int", "b'7'", "7"),
    ],
)
def test_value_arrives_as_from_a_client(tmp_path, hint, sent, received, calls):
    (tmp_path / "values.py").write_text(SOURCE.format(hint=hint, sent=sent, received=received or sent))
    (tmp_path / "values.yaml").write_text(SCENARIO % calls)
    assert run(load(tmp_path / "values.yaml"), 1).checks[-1].why == "check: passed"


@pytest.mark.parametrize("source", ["sends.py", "sends"])
def test_payload_file_that_does_not_import_is_a_mistake_in_the_scenario(tmp_path, source):
    (tmp_path / "values.py").write_text(SOURCE.format(hint="int", sent=0, received=0))
    (tmp_path / "sends.py").write_text("import nowhere\ndef values(random): ...")
    (tmp_path / "values.yaml").write_text(SCENARIO.replace("values.py:values", f"{source}:values") % "false")
    with pytest.raises(ScenarioError, match="sends.* does not .* No module named 'nowhere'"):
        run(load(tmp_path / "values.yaml"), 1)
