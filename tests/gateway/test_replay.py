"""The gateway's replay routes name what they refuse or leave failed, and a bulk cancel counts what it leaves."""

from __future__ import annotations

import re
import shlex
from contextlib import closing
from pathlib import Path

import httpx

from palm.journal.urls import open_journal
from palm.tasks.table import TaskTable
from tests.gateway.conftest import gateway
from tests.support.cluster import cluster, palm
from tests.tasks.test_key_filter import add_in_state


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


def test_bulk_routes_act_on_the_tasks_of_one_key(tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, closing(open_journal(journal)) as opened:
        table, url = TaskTable(opened, "palm"), gateway(made, "--journal", journal).url
        for key in "acme", "other":
            for kind in "failed", "retrying", "done":
                add_in_state(table, f"{key} {kind}", kind, "mail.send", key)
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:

            def listed(query: str) -> list[str]:
                return [task["id"] for task in http.get(f"/tasks?{query}").json()]

            others = http.get("/tasks?key=other").json()
            for action in "cancel?", "replay?", "run-now?", "delete?state=failed&":
                for query in "", "key=", "server=mail&key=", "key=acme&key=other":
                    assert http.post(f"/tasks/{action}{query}").status_code == 400
            assert http.post("/tasks/delete?key=acme").status_code == http.get("/tasks?key=").status_code == 400
            assert listed("key=acme") == ["acme done", "acme retrying", "acme failed"]
            assert listed("key=acme&state=done") == listed("key=acme&id=acme done") == ["acme done"]
            assert listed("key=acme&id=other done") == []
            assert http.post("/tasks/run-now?key=acme").json() == {"made_due": 1}
            assert http.post("/tasks/replay?key=acme").json() == {"replayed": 1, "unsafe": {}, "with_failed_parent": 0}
            assert http.post("/tasks/cancel?key=acme").json() == {"cancelled": 2, "left": 0}
            add_in_state(table, "deleted", "failed", "mail.send", "acme")
            assert http.post("/tasks/delete?state=failed&key=acme").json() == {"deleted": 1, "kept": 0}
            assert http.get("/tasks?key=other").json() == others and len(others) == 3
