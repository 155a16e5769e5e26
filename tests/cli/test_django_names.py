"""`palm tasks` and the gateway's metrics show Django's tasks under their dotted names."""

from __future__ import annotations

import json
from contextlib import closing

from palm import Client
from palm.cli.main import main
from palm.gateway.journal_watch import JournalView
from palm.gateway.metrics import exposition
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.tasks import counts


def test_names_are_counted_listed_paused_and_exported(tmp_path, capsys) -> None:
    def tasks(*arguments: str) -> str:
        assert main(["tasks", *arguments, "--journal", str(tmp_path / "shop.db")]) == 0
        return "".join(capsys.readouterr())

    with closing(Client(journal=tmp_path / "shop.db")) as client:
        client.enqueue_many("django.run", [{"task": "shop.tasks.charge"}, {"task": "shop.tasks.clean"}])
        client.every("@daily", "django.run", {"task": "shop.tasks.report"}, name="nightly")
        by_name = counts.backlogs_by_name(client._tasks.table)
    assert "shop.tasks.clean" in tasks("count") and "shop.tasks.report" in tasks("schedules")
    assert json.loads(tasks("count", "--json").splitlines()[0])[0]["names"]["shop.tasks.charge"]["waiting"] == 1
    listed = tasks("ls", "--function", "shop.tasks.charge")
    assert "shop.tasks.charge" in listed and "clean" not in listed
    assert tasks("ls", "--function", "django.run").count("shop.tasks.") == 2
    assert "no dispatcher" not in tasks("pause", "shop.tasks.charge")
    assert "did you mean 'shop.tasks.clean'" in tasks("pause", "shop.tasks.claen")
    metrics = exposition(Observation([], {}), ClusterTotals(), JournalView(by_name=by_name))
    assert 'palm_django_tasks{server="django",task="shop.tasks.clean",state="waiting"} 1\n' in metrics
