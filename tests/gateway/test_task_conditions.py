"""`when` on `POST /enqueue`. Ignoring it would reverse the condition, so a mistake is refused."""

from __future__ import annotations

from pathlib import Path

import httpx

from tests.gateway.conftest import gateway
from tests.support.cluster import cluster


def test_when_is_stored_or_refused(tmp_path: Path) -> None:
    with cluster() as made:
        url = gateway(made, "--journal", str(tmp_path / "journal.db")).url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:
            http.post("/enqueue/shop.ship?id=ship")
            for when in "failed", "ended", "done":
                answer = http.post(f"/enqueue/shop.refund?id={when}&after=ship&when={when}")
                assert answer.status_code == 202 and "warning" not in answer.json()
            http.post("/tasks/ship/cancel")
            states = [http.get(f"/tasks/{when}").json()["state"] for when in ("failed", "ended", "done")]
            assert states == ["waiting", "waiting", "failed"]

            mistakes = [
                "when=",
                "when=today",
                "when=failure",
                "when=FAILED",
                "when=fail",
                "when=always",
                "wehn=failed",
                "When=failed",
                "when=failed&when=ended",
            ]
            for mistake in mistakes:
                assert http.post(f"/enqueue/shop.refund?after=ship&{mistake}").status_code == 400, mistake

            for query in "when=today", "when=ended", "limit=2", "key=k&limit=many":
                assert http.post(f"/enqueue/shop.refund?{query}").status_code == 400, query
            assert len(http.get("/tasks").json()) == 4
