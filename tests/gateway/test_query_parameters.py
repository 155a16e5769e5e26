"""Every route refuses unstorable text, and a query parameter that OpenAPI does not list, before it acts."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.gateway.conftest import gateway
from tests.support.cluster import cluster

PATH_VALUES = {"route": "absent.work", "id": "1", "name": "nightly", "client": "ann", "number": "1"}
QUERY_VALUES = {
    **dict.fromkeys(["id", "after", "key", "unique", "limit", "keep", "delay"], "1"),
    **dict.fromkeys(["ordered", "duplex", "overlap", "confirmed", "resume", "safe"], "true"),
    **dict.fromkeys(["route", "function"], "absent.work"),
    **dict.fromkeys(["server", "target"], "absent"),
    **dict.fromkeys(["at", "expires"], "2100-01-01T00:00:00Z"),
    "key_rate": "2/s",
    "cron": "@yearly",
    "timezone": "UTC",
    "state": "waiting",
    "when": "ended",
    "wait": "0",
}
NOT_IN_OPENAPI = {
    ("GET", "/task"): ["id"],
    ("POST", "/task/replay"): ["id", "confirmed"],
    ("GET", "/hour"): [],
    ("GET", "/openapi.json"): [],
}
PROBES = ("/healthz", "/readyz")

Routes = dict[tuple[str, str], list[str]]


@pytest.fixture(scope="module")
def http(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    """A gateway whose journal has a waiting task, a cancelled task, a paused server and a schedule."""
    with cluster() as made:
        url = gateway(made, "--journal", str(tmp_path_factory.mktemp("query") / "journal.db")).url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as client:
            for path in "enqueue/absent.work?id=1", "enqueue/absent.work?id=2", "tasks/2/cancel":
                client.post(f"/{path}").raise_for_status()
            client.post("/tasks/pause?target=other").raise_for_status()
            client.put("/schedules/nightly?cron=0 0 29 2 *&route=absent.old").raise_for_status()
            yield client


@pytest.fixture(scope="module")
def routes(http: httpx.Client) -> Routes:
    return NOT_IN_OPENAPI | {
        (method.upper(), path): [one["name"] for one in operation["parameters"] if one["in"] == "query"]
        for path, operations in http.get("/openapi.json").json()["paths"].items()
        for method, operation in operations.items()
        if path not in PROBES
    }


def journal_state(http: httpx.Client) -> list[Any]:
    paused = http.post("/tasks/pause?target=other").json()  # it is paused already, so this only lists
    return [http.get("/tasks").json(), http.get("/schedules").json(), paused]


@settings(max_examples=10, deadline=None)
@given(data=st.data())
def test_unknown_parameter_is_refused_and_changes_nothing(http: httpx.Client, routes: Routes, data) -> None:
    before = journal_state(http)
    names = st.sampled_from([*QUERY_VALUES, "dealy", "ID", "after[]"]) | st.text(max_size=8)
    values = PATH_VALUES | {"id": data.draw(st.sampled_from("12"))}
    for (method, path), known in routes.items():
        unknown = data.draw(names.filter(lambda name, known=known: name not in known))
        query = [(name, QUERY_VALUES[name]) for name in known if name in ("cron", "route") or data.draw(st.booleans())]
        query.insert(data.draw(st.integers(0, len(query))), (unknown, "1"))
        response = http.request(method, path.format_map(values), params=query)
        assert response.status_code == 400, (method, path, response.text)
        detail = response.json()["detail"]
        assert detail.startswith(f"unknown query parameter {unknown!r:.80}")
        assert set(re.split(", ", detail.rpartition("; expected ")[2])) == set(known or ["none"])
    assert journal_state(http) == before


@pytest.mark.parametrize("text", ["%00", "a%00.b", "\udcff", "\udced\udca0\udc80"], ids=ascii)
def test_text_that_no_database_can_hold_is_refused(http: httpx.Client, routes: Routes, text: str) -> None:
    """The surrogates are sent as bytes that are not UTF-8."""
    before = journal_state(http)
    for (method, path), known in routes.items():
        required = {name: QUERY_VALUES[name] for name in known if name in ("cron", "route")}
        targets = [(PATH_VALUES, required | {name: text}) for name in known]
        if not path.startswith("/dead-letters"):  # whose ids are numbers
            targets += [(PATH_VALUES | {name: text}, required) for name in re.findall(r"{(\w+)}", path)]
        for values, query in targets:
            target = f"{path.format_map(values)}?{'&'.join(f'{name}={value}' for name, value in query.items())}"
            with socket.create_connection(("127.0.0.1", http.base_url.port), timeout=60) as connection:
                connection.sendall(os.fsencode(f"{method} {target} HTTP/1.1\r\nHost: localhost\r\n\r\n"))
                assert connection.recv(12).endswith(b" 400"), (method, target)
    assert journal_state(http) == before


def test_probes_and_the_dashboard_ignore_their_query(http: httpx.Client) -> None:
    assert [http.get(f"{path}?from=wiki").status_code for path in ("/", *PROBES)] == [200] * 3


def test_unknown_path_or_method_keeps_its_status(http: httpx.Client) -> None:
    assert (http.get("/nowhere?a=1").status_code, http.get("/call/a.b?a=1").status_code) == (404, 405)
