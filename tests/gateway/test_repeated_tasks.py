"""The gateway's answers to a request whose `id` or `unique` matches a stored task."""

from __future__ import annotations

from pathlib import Path

import httpx

from tests.gateway.conftest import gateway
from tests.support.cluster import cluster


def test_repeated_request_is_compared_by_route_and_forwarded_headers(tmp_path: Path) -> None:
    other_trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    users = [{"X-User": "ann"}, {"x-user": "ann"} | other_trace, {"X-User": "bob"}, {}]
    with cluster() as made:
        url = gateway(made, "--journal", str(tmp_path / "journal.db"), "--forward-header", "X-User").url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:
            unique = [http.post("/enqueue/bank.statement?unique=export", headers=user) for user in users]
            same_id = [http.post("/enqueue/bank.statement?id=export", headers=user) for user in users]
            other_route = http.post("/enqueue/bank.transfer?id=export")
    ids = [answer.json()["id"] for answer in unique]
    assert ids[0] == ids[1] and len(set(ids)) == 3 and not any("Palm-Warning" in one.headers for one in unique)
    warnings = [answer.headers.get("Palm-Warning", "") for answer in same_id]
    assert ["X-User" in warning for warning in warnings] == [False, False, True, False] and "'ann'" not in warnings[2]
    assert other_route.status_code == 422 and "bank.statement" not in other_route.text
