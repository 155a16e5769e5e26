"""The gateway's replay routes name what they refuse or leave failed, and a bulk cancel counts what it leaves."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import httpx

from tests.gateway.conftest import gateway
from tests.support.cluster import cluster, palm


def test_refusals_name_the_command_that_forces_them(tmp_path: Path) -> None:
    with cluster() as made:
        url = gateway(made, "--journal", str(tmp_path / "the journal.db")).url
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:

            def state(id: str) -> str:
                return http.get(f"/tasks/{id}").json()["state"]

            for query in "id=charge", "id=ship&after=charge", "id=refund&after=ship&when=failed":
                http.post(f"/enqueue/shop.work,mail.send?{query}").raise_for_status()
            assert http.get("/tasks/charge").json()["stage"] == "shop.work"
            assert http.post("/tasks/cancel?state=waiting").json() == {"cancelled": 2, "left": 1}

            for query in "safe=no", "resume=", "safe=true&safe=false":
                assert http.post(f"/tasks/ship/replay?{query}").status_code == 400
            refusal = http.post("/tasks/ship/replay?resume=false")
            assert refusal.status_code == 409 and "compensated by task 'refund'" in refusal.json()["detail"]
            [risk] = http.post("/task/replay?id=ship").json()["risks"]
            assert "--no-safe" in risk and "--no-resume" not in risk

            blocked = http.post("/task/replay?id=ship&confirmed=true")
            assert blocked.status_code == 409 and "its parent 'charge'" in blocked.json()["detail"]
            assert "its parent 'charge'" in http.post("/tasks/ship/replay?safe=false").json()["warning"]

            [command] = re.findall("`palm (.*?)`", http.post("/tasks/charge/replay").json()["detail"])
            assert state("charge") == "failed"
            assert palm(*shlex.split(command)).returncode == 0
            assert state("charge") == "waiting"
