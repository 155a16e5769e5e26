"""A request that gets an existing task is told if that task has another user's forwarded headers."""

from __future__ import annotations

from pathlib import Path

import httpx

from tests.gateway.conftest import gateway
from tests.support.cluster import cluster


def test_task_with_other_forwarded_headers_is_returned_with_a_warning(tmp_path: Path) -> None:
    with cluster() as made:
        url = gateway(made, "--journal", str(tmp_path / "journal.db"), "--forward-header", "X-User").url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:
            for query in "unique=export", "id=export":
                other_trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
                users = [{"X-User": "ann"}, {"x-user": "ann"} | other_trace, {"X-User": "bob"}, {}]
                answers = [http.post(f"/enqueue/bank.statement?{query}", headers=user) for user in users]
                warnings = [answer.headers.get("Palm-Warning", "") for answer in answers]
                assert len({answer.json()["id"] for answer in answers}) == 1
                assert ["X-User" in warning for warning in warnings] == [False, False, True, "unique" in query]
                assert "'ann'" not in warnings[2]
