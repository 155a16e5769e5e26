"""Properties of all alerts: no fault goes unreported, whatever else is wrong, and commands stay within their scope."""

from __future__ import annotations

import random
import re
import shlex
from itertools import combinations

import pytest

from palm.core.ledger import Ledger
from palm.core.message import FunctionCounts, Instance, Peer, Pong
from palm.gateway.alerts import LOST_SERVER_ALERT_S, Alert, alerts
from palm.gateway.job_problems import JobProblem
from palm.gateway.journal_watch import JournalView
from palm.named_jobs.jobs import JobInfo
from palm.payloads.declared import StringForm
from palm.ports.registry import StorageUsage
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import ClientView, Observation
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import InstanceStatus
from palm.runtime.client.vanished import Vanished
from palm.tasks.awaited_retries import AwaitedRetries
from palm.tasks.counts import Backlog
from palm.tasks.explanations import Holder
from palm.wire.client_record import ClientRecord, JobRecord, RouteCounts
from palm.wire.monitoring import FunctionDetails, InstanceReport
from tests.core.nodes import published

NIGHTLY = JobInfo("nightly", "stopped", "a.f", "", [], "", 0, 0, 1, "token", StringForm.OTHER, Ledger())
UNREADABLE = "journal cannot be read"
TITLES = {
    "failing": "a.f fails for|a.f failed recently|a.f keeps retrying",
    "repeated retry": "a.f keeps retrying",
    "unhealthy": "Server a: .* not working",
    "vanished": "Server a has lost",
    "last one vanished": "Server b has lost|Server b has no instance",
    "just lost": "Server b has no instance",
    "stalled": "to a.g: no progress",
    "stalled by server": "to b.f: no progress|Server b has no instance",
    "stalled by function": "to a.f: no progress|a.f keeps retrying",
    "expired": "to a.f are expiring",
    "dead letter": "1 dead letter",
    "registry down": "registry is unavailable",
    "registry full": "nearly full",
    "mixed releases": "several releases",
    "journal down": UNREADABLE,
    "stranded": f"no dispatcher|{UNREADABLE}",
    "long wait": f"has been waiting|no dispatcher|{UNREADABLE}",
    "failed task": f"1 failed task|{UNREADABLE}",
    "awaited retries": f"await a retry|{UNREADABLE}",
    "overdue": f"still running|{UNREADABLE}",
    "crashed job": f"named job nightly has crashed|{UNREADABLE}",
    "held key": f"blocking later ones|{UNREADABLE}",
}
"""For each fault, the title of its own alert, and of those that may replace it."""

HARMLESS = "occasional retry", "old failure"


def alerts_for(faults: set[str], namespace: str = "palm") -> list[Alert]:
    def instance(server: str, release: str = "0.16.0") -> Instance:
        return published(server=server, peer=Peer(server), address="", functions=("f",), term=1, release=release)

    def status(failed: int, report: InstanceReport | None = None) -> InstanceStatus:
        counts = FunctionCounts("f", 100 + failed, failed, error="KeyError")
        return InstanceStatus(instance("a"), Pong(1), functions=(counts,), report=report)

    def clients(expired: int) -> dict[Peer, ClientView]:
        record = ClientRecord("", "", routes={"a.f": RouteCounts(expired=expired)})
        return {Peer("client"): ClientView(record, 0, None)}

    def chosen(values: dict) -> list:
        return [value for fault, value in values.items() if fault in faults]

    totals, now_s, old_failures = ClusterTotals(), LOST_SERVER_ALERT_S + 10, int("old failure" in faults)
    lost = InstanceStatus(instance("b"), Pong(1))
    totals.record(Observation([status(0), lost], clients(0)), 0)
    totals.record(Observation([status(old_failures)], clients(0)), 1)
    totals.record(Observation([status(old_failures), *chosen({"just lost": lost})], clients(0)), now_s - 5)
    is_repeated = "repeated retry" in faults
    details = FunctionDetails(1, is_repeated or "occasional retry" in faults, is_repeated)
    report = InstanceReport(1, functions={"f": details}, unhealthy="no database" * ("unhealthy" in faults))
    newer = InstanceStatus(instance("c", "9.0.0"), Pong(1))
    observation = Observation(
        [status(old_failures + 50 * ("failing" in faults), report), *chosen({"mixed releases": newer})],
        clients(int("expired" in faults)),
        "refused" * ("registry down" in faults),
        StorageUsage(size_bytes=95 * ("registry full" in faults), in_use_bytes=0, quota_bytes=100),
        chosen({"vanished": Vanished(instance("a"), 2, 5), "last one vanished": Vanished(instance("b"), 1, 899)}),
    )
    totals.record(observation, now_s)
    stalls = chosen({"stalled": ("a.g", ""), "stalled by server": ("b.f", "b"), "stalled by function": ("a.f", "a.f")})
    jobs = [RunningJob(Peer("client"), "", "", JobRecord(1, route, 100, ""), blocked_by=by) for route, by in stalls]
    holder = Holder("id", "a", "a.f", "key", "a", 100, 1, False)
    journal = JournalView(
        [Backlog("a", dispatchers=int("stranded" not in faults), waiting=10, failed=int("failed task" in faults))],
        holders=chosen({"held key": holder, "overdue": holder._replace(is_overdue=True)}),
        error="refused" * ("journal down" in faults),
        oldest_waits_s={"a": 600 * ("long wait" in faults)},
        retries=[AwaitedRetries("a", "a.f", 2, True, "KeyError", "id", "awaited retries" in faults)],
        namespace=namespace,
        job_problems=chosen({"crashed job": JobProblem(NIGHTLY, "crashed")}),
    )
    return alerts(observation, totals, jobs, int("dead letter" in faults), journal)


@pytest.mark.model
def test_alert_is_suppressed_only_by_one_that_is_shown() -> None:
    conditions, rng = [*TITLES, *HARMLESS], random.Random(0)
    larger = [rng.sample(conditions, rng.randint(3, len(conditions))) for _ in range(200)]
    unreported = set()
    for faults in map(set, [*combinations(conditions, 1), *combinations(conditions, 2), *larger]):
        titles = "\n".join(alert.title for alert in alerts_for(faults))
        unreported |= {fault for fault in faults & TITLES.keys() if not re.search(TITLES[fault], titles)}
    assert not unreported


def test_successful_retry_does_not_revive_the_alert_for_an_old_failure() -> None:
    assert alerts_for(set(HARMLESS)) == []


def test_every_command_for_tasks_names_its_server_and_namespace() -> None:
    texts = " ".join(alert.cause + alert.advice for fault in TITLES for alert in alerts_for({fault}, "-eu"))
    commands = re.findall("`(palm tasks[^`]*)`", texts)
    assert commands and all({"--server", "a", "--namespace=-eu"} <= set(shlex.split(one)) for one in commands)
