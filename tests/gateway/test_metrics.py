"""`/metrics` on real processes, and its totals."""

from __future__ import annotations

import json
import re
import urllib.request
from pathlib import Path

import pytest

from palm.core.message import FunctionCounts, Peer, Pong
from palm.runtime.client.activity import Activity
from palm.runtime.client.survey import InstanceStatus
from tests.core.nodes import published
from tests.gateway.conftest import Served

BOARD = Path(__file__).parents[2] / "deploy/grafana.json"


def read(text: str, name: str, function: str, **more: str) -> float:
    labels = ",".join(f'{key}="{value}"' for key, value in {"server": "letters", "function": function, **more}.items())
    found = re.search(rf"^{name}\{{{re.escape(labels)}\}} (\S+)$", text, re.MULTILINE)
    assert found, f"{name} of {labels} is not in {text}"
    return float(found[1])


def scrape(served: Served) -> str:
    with urllib.request.urlopen(f"{served.url}/metrics", timeout=20) as answer:
        return str(answer.read().decode())


def test_functions_are_counted_and_timed(served: Served) -> None:
    """Messages, errors, queue time and function time are reported for a real server."""
    scrape(served)
    job = "0.1\n" * 4
    for function, body in (("nap", job), ("odd", "1\n2\n3")):
        urllib.request.urlopen(f"{served.url}/job/letters.{function}", body.encode(), timeout=20).read()
    text = scrape(served)
    assert (read(text, "palm_messages_total", "odd"), read(text, "palm_messages_failed_total", "odd")) == (3, 2)
    ran, waited = (read(text, f"palm_{what}_seconds_total", "nap") for what in ("function", "queue"))
    assert ran >= 0.4 and waited > 0  # an instance holds two at a time, and the others wait in the client
    assert ran + waited == pytest.approx(read(text, "palm_message_seconds_sum", "nap"), abs=1e-5)
    assert read(text, "palm_message_seconds_bucket", "nap", le="0.067108864") == 0
    assert read(text, "palm_message_seconds_bucket", "nap", le="+Inf") == 4
    assert 'palm_instances{server="letters",state="idle"} 1' in text


def test_the_grafana_dashboard_queries_only_existing_series(served: Served) -> None:
    """Every metric and label that it queries appears in a real response."""
    urllib.request.urlopen(f"{served.url}/call/letters.echo", b"x", timeout=20).read()
    text = scrape(served)
    board = json.loads(BOARD.read_text())
    asked = [target["expr"] for panel in board["panels"] for target in panel["targets"]]
    asked += [one["query"]["query"] for one in board["templating"]["list"] if one["type"] == "query"]
    for query in asked:
        (metric,) = re.findall(r"palm_\w+", query)
        selected = re.findall(r"(\w+)=~", query) + re.findall(r"label_values\(\w+, (\w+)\)", query)
        labels = {*selected, *re.findall(r"\w+", " ".join(re.findall(r"by \(([^)]*)\)", query)))}
        given = re.search(rf"^{metric}\{{(.*)\}} ", text, re.MULTILINE)
        assert given, f"{metric} of {query} is not in {text}"
        assert labels and labels <= set(re.findall(r'(\w+)="', given[1])), query


def status(incarnation: str, ended: int) -> InstanceStatus:
    counts = FunctionCounts("f", ended, 0, 1, 10 * ended, 5 * ended, (0, ended))
    instance = published(server="letters", peer=Peer(incarnation), address="", functions=("f",))
    pong = Pong(1, in_flight=1, handled=ended)
    return InstanceStatus(instance, pong, functions=(counts,))


def test_totals_do_not_shrink_when_instances_exit() -> None:
    """A new gateway also leaves out what was counted before it started."""
    totals = Activity()
    seen = []
    for statuses in (
        [status("one", 1000)],
        [status("one", 1010)],
        [status("one", 1010), status("two", 5)],  # a new instance counts from its start
        [status("two", 6)],
        [status("two", 6)._replace(pong=None)],  # it is stuck
        [status("two", 8)],
        [],
    ):
        totals.record(statuses)
        seen.append((totals.by_function["letters", "f"].ended, totals.by_function["letters", "f"].in_flight))
    assert seen == [(0, 1), (10, 1), (15, 2), (16, 1), (16, 0), (18, 1), (18, 0)]
    assert totals.by_function["letters", "f"].by_length == (0, 18)
