"""A plan runs a scenario with several values of one parameter, and measures each run in the same way."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from palm.errors import HarnessError, ScenarioError
from palm.lab.plan import Plan, PlanPoint, Vary, measure_run, parse_vary, plan, with_value
from palm.lab.plan_svg import as_svg
from palm.scenario.checks.verdict import Verdict
from palm.scenario.scenario import Scenario, load
from palm.sim.history import Entry, EntryKind, History

MS = 1_000_000

SERVER = """
from palm import ButterflyServer, RegisteredServer

class Work(ButterflyServer):
    def work(self, message: bytes) -> bytes:
        return message

class Plain(RegisteredServer):
    def work(self, message: bytes) -> bytes:
        return message

class Strange(type("Base", (RegisteredServer,), {})):
    work = Plain.work
"""

SCENARIO = """
palm: scenario/1
name: planned
about: Two servers and two jobs.
clock: {limit: 60s}
world:
  hosts: {here: {cores: 3}}
  servers:
    work: {run: "work.py:Work", host: here, instances: 2, functions: [work], cpu: {handling: 2ms}}
    plain: {run: "work.py:Plain", host: here, functions: [work], service: 1ms}
    strange: {run: "work.py:Strange", host: here, functions: [work]}
load:
  - {id: main, client: here, route: [work.work], messages: {count: 300, sizes: 20B}, window: 32}
  - {id: other, client: here, route: [plain.work], messages: {count: 20, sizes: 20B}, rate: 100/s}
"""


@pytest.fixture
def path(tmp_path: Path) -> str:
    (tmp_path / "work.py").write_text(SERVER)
    (tmp_path / "planned.yaml").write_text(SCENARIO)
    return str(tmp_path / "planned.yaml")


@pytest.fixture
def scenario(path: str) -> Scenario:
    return load(path)


@pytest.mark.parametrize(
    ("text", "owner", "values"),
    [
        ("work.workers=1..4", "work", (1, 2, 3, 4)),
        ("plain.instances=8,1,2", "plain", (1, 2, 8)),
        ("main.window=16..64:16", "main", (16, 32, 48, 64)),
        ("other.rate=100/s..300/s:100", "other", (100, 200, 300)),
    ],
)
def test_vary_option_is_parsed(scenario: Scenario, text: str, owner: str, values: tuple[int, ...]) -> None:
    """It names a server or job, a parameter, and a range (with an optional step) or a list."""
    assert parse_vary(text, scenario, "f.yaml") == Vary(
        key=text.split("=")[0].split(".")[1], owner=owner, values=values
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("worker=1..4", "expected one of workers, instances, window, rate, as in workers=1..16, found 'worker=1..4' "),
        ("worker=1..4", "(did you mean 'workers'?)"),
        ("workers", "as in workers=1..16, found 'workers': its values are missing"),
        ("workers=1..4", "workers of which server? Write work.workers=... (it has work, plain, strange)"),
        ("window=1..4", "window of which job? Write main.window=... (it has main, other)"),
        ("wrok.workers=1..4", "expected a server of this scenario, found 'wrok' (did you mean 'work'?)"),
        ("mian.rate=1..4", "expected a job of this scenario, found 'mian' (did you mean 'main'?)"),
        ("strange.workers=1..4", "expected strange.instances: a base class of strange is not in its file"),
        ("work.workers=4..1", "4..1 is empty: its start is after its end"),
        ("work.workers=", "expected 1..16, 1..16:5 or 1,2,4,8 (whole numbers from 1), found ''"),
        ("work.workers=0..3", "expected 1..16"),
        ("work.workers=1..3:0", "expected 1..16"),
        ("work.workers=a,b", "expected 1..16"),
        ("main.window=1..1000", "has 1000 values, but the limit is 200: add a step, as in 1..1000:5"),
        ("work.workers=20000", "expected at most 1024, found 20000"),
    ],
)
def test_invalid_vary_option_is_rejected(scenario: Scenario, text: str, message: str) -> None:
    """The error gives the file, the option, and the expected and actual values."""
    with pytest.raises(ScenarioError) as caught:
        parse_vary(text, scenario, "f.yaml")
    assert str(caught.value).startswith("f.yaml: --vary: ") and message in str(caught.value)


def test_varied_value_is_applied_to_the_scenario(scenario: Scenario) -> None:
    """Workers get an extra leader. Setting a window makes a load closed, and setting a rate makes it open."""
    assert len(with_value(scenario, "workers", "work", 3).world.servers["work"].machines) == 4
    assert len(with_value(scenario, "workers", "plain", 3).world.servers["plain"].machines) == 3
    assert len(with_value(scenario, "instances", "plain", 3).world.servers["plain"].machines) == 3
    main, other = with_value(scenario, "window", "other", 5).load
    assert (main.window, other.window, other.rate) == (32, 5, None)
    main, other = with_value(scenario, "rate", "main", 50).load
    assert main.window is None and main.rate is not None and main.rate.due_ns(50) == 1000 * MS


@pytest.mark.long
def test_throughput_grows_with_workers_until_cores_run_out(path: str) -> None:
    """With three cores and 2 ms calls, one worker does 500/s, three triple that, and five add nothing. The medians over
    seeds do not depend on the number of processes.
    """
    vary = Vary(key="workers", owner="work", values=(1, 2, 3, 4, 5))
    points = tuple(plan(path, vary, [1], job="main"))
    rates = [point.throughput for point in points]
    assert rates[0] == pytest.approx(500, rel=0.05)
    assert rates[2] == pytest.approx(1500, rel=0.15)
    assert max(rates[3:]) < 1.1 * rates[2]
    assert Plan(vary=vary, points=points).knee == 3
    two = Vary(key="workers", owner="work", values=(1, 2))
    assert list(plan(path, two, [1], job="main", jobs=2)) == list(points[:2])


def test_throughput_spans_first_send_to_last_delivery() -> None:
    """Latency runs from send to delivery, and lost messages count for neither."""
    entries = [Entry(100 * MS, EntryKind.SENT, "main", 0), Entry(200 * MS, EntryKind.SENT, "main", 1)]
    entries += [Entry(250 * MS, EntryKind.SENT, "other", 0), Entry(300 * MS, EntryKind.DELIVERED, "main", 1)]
    entries += [Entry(600 * MS, EntryKind.DELIVERED, "main", 0), Entry(900 * MS, EntryKind.SENT, "main", 2)]
    point = measure_run(History(entries=entries, end_ns=10**9), 4, "main", Verdict.HOLDS, 3)
    assert (point.value, point.delivered, point.throughput) == (4, 2, pytest.approx(4.0))
    assert not point.is_complete
    assert (point.p50, point.p99) == (100 * MS, 500 * MS)
    with pytest.raises(HarnessError, match=r"value 4, no message was delivered in 1 s .* \(raise clock.limit"):
        measure_run(History(entries=entries, end_ns=10**9), 4, "other", Verdict.HOLDS, 1)


def test_reduced_messages_count_when_absorbed_into_a_partial_result() -> None:
    """They are delivered only together, at the end."""
    entries = [Entry(n * MS, EntryKind.SENT, "main", n) for n in range(4)]
    entries += [Entry((10 + n) * MS, EntryKind.ABSORBED, "main", n) for n in range(4)]
    point = measure_run(History(entries=entries, end_ns=10**9), 1, "", Verdict.HOLDS, 4)
    assert (point.delivered, point.p99, point.is_complete) == (4, 10 * MS, True)


def points_of(rates: list[float], verdict: Verdict = Verdict.HOLDS) -> Plan:
    points = tuple(
        PlanPoint(value=n, throughput=rate, p50=MS * n, p99=3 * MS * n, delivered=9, expected=9, verdict=verdict)
        for n, rate in enumerate(rates, 1)
    )
    return Plan(vary=Vary(key="workers", owner="work", values=tuple(range(1, len(rates) + 1))), points=points)


@pytest.mark.parametrize("rates", [[5.0], [5.0, 9.0], [100.0, 200.0, 300.0, 310.0, 312.0], [0.001] * 40])
def test_svg_is_well_formed_and_shows_every_point(rates: list[float]) -> None:
    """Each point has a circle inside the image, whatever the values."""
    svg = ElementTree.fromstring(as_svg(points_of(rates), "a < b & c"))
    circles = [one for one in svg.iter() if one.tag.endswith("circle")]
    assert len(circles) == 3 * len(rates)
    assert all(0 < float(one.attrib["cx"]) < 760 and 0 < float(one.attrib["cy"]) < 560 for one in circles)
    text = "".join(svg.itertext())
    assert "a < b & c" in text and "workers of work" in text
    assert ("knee: 3" in text) == (len(rates) == 5)


def test_svg_marks_broken_runs() -> None:
    """A figure from a broken run cannot be relied on."""
    assert as_svg(points_of([1.0, 2.0], Verdict.BROKEN), "t").count(">broken<") == 2
