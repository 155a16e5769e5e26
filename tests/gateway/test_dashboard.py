"""The dashboard's data for simulated incidents: problems, and the route graph."""

from __future__ import annotations

import time
from typing import Any

import pytest

import palm
from palm import RegisteredServer
from palm.core.message import Peer, Pong
from palm.gateway.alerts import LOST_SERVER_ALERT_S
from palm.gateway.journal_watch import JournalView
from palm.gateway.live import snapshot
from palm.gateway.metrics import exposition
from palm.ports.registry import StorageUsage
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation, Observer
from palm.runtime.client.survey import InstanceStatus
from palm.tasks.counts import Backlog
from palm.tasks.limit_use import LimitWait
from palm.testing import Simulation, simulate
from palm.wire.monitoring import InstanceReport
from tests.core.nodes import published


class Steps(RegisteredServer):
    def quick(self, message: bytes) -> bytes:
        time.sleep(0.01)
        return message

    def slow(self, message: bytes) -> bytes:
        time.sleep(0.2)
        return message

    @palm.function(timeout=1, concurrency=2)
    def hang(self, message: bytes) -> None:
        time.sleep(1000)

    def endless(self, message: bytes) -> None:
        time.sleep(1000)

    def fail(self, message: bytes) -> bytes:
        time.sleep(0.1)
        raise KeyError("no such customer")

    def forward(self, route: bytes) -> Any:
        """Call the first stage of a comma-separated list with the rest of it."""
        stage, _, rest = route.partition(b",")
        return self.call(stage.decode(), rest, timeout=500)

    @palm.function(retries=100, backoff=2)
    def query(self, message: bytes) -> bytes:
        raise ConnectionError("the database is down")


class Dashboard:
    """Servers `a`, `b` and `c`, a client, and what a gateway would show of them."""

    def __init__(self, sim: Simulation) -> None:
        for name in "bc":
            sim.serve(Steps, name=name)
        sim.run(1)
        self._sim, self._gateway, self._client = sim, sim.client(), sim.client()
        self._observer, self._totals = Observer(self._gateway.connect()), ClusterTotals()
        self._jobs: list[palm.Job] = []
        self.after(0)

    def start(self, payloads: list[bytes], route: Any, **options: Any) -> None:
        self._jobs.append(self._client.job(payloads, route, errors="skip", **options))
        self._client.submit(self._jobs[-1])

    def after(self, seconds: float, journal: JournalView = JournalView()) -> dict[str, Any]:
        self._sim.run(seconds)
        observation = self._gateway.operate(lambda engine: self._observer.observe())
        self._totals.record(observation, self._sim.now)
        return snapshot(observation, self._totals, journal=journal)

    def __enter__(self) -> Dashboard:
        return self

    def __exit__(self, *error: object) -> None:
        for job in self._jobs:
            job.cancel()


def titles(page: dict[str, Any]) -> list[tuple[str, str]]:
    return [(problem["severity"], problem["title"]) for problem in page["problems"]]


def bottlenecks(page: dict[str, Any]) -> list[str]:
    return [node["id"] for node in page["graph"]["nodes"] if node["bottleneck"]]


def test_a_busy_pipeline_has_no_alert_and_its_slowest_stage_is_marked() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 2000, ["a.quick", "b.slow", "c.quick"], window=50)
        dashboard.after(8)
        page = dashboard.after(11)
    assert titles(page) == [] and bottlenecks(page) == ["b.slow"]
    assert [(node["id"], node["column"]) for node in page["graph"]["nodes"]] == [
        ("a.quick", 0),
        ("b.slow", 1),
        ("c.quick", 2),
    ]


def test_a_slow_nested_call_is_the_bottleneck_of_its_caller() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b"b.slow"] * 500, "a.forward", window=50)
        page = dashboard.after(10)
    assert page["graph"]["edges"] == [{"from": "a.forward", "to": "b.slow", "kind": "call"}]
    assert bottlenecks(page) == ["b.slow"]


@pytest.mark.long
def test_a_nested_call_starts_at_the_function_that_made_it() -> None:
    """Another function of the calling server is busier."""
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 2000, "a.slow", window=50)
        dashboard.start([b"b.quick"] * 2000, "a.forward", window=2)
        page = dashboard.after(10)
    assert page["graph"]["edges"] == [{"from": "a.forward", "to": "b.quick", "kind": "call"}]


def test_a_lost_server_is_the_first_alert_and_lists_its_backlog() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 500, "c.fail")
        sim.crash("b[0]")
        sim.run(6)
        for _ in range(2):
            dashboard.start([b""] * 100, ["a.quick", "b.quick"])
        page = dashboard.after(8)
    assert titles(page) == [
        ("critical", "Server b has no instance"),
        ("critical", "c.fail fails for 100% of its messages"),
    ]
    assert page["problems"][0]["cause"].endswith("Waiting for it: 2 jobs and 200 messages.") and page["missing"] == [
        "b"
    ]
    assert 'raise KeyError("no such customer")' in page["errors"][0]["traceback"]


def test_nested_calls_are_followed_to_the_function_that_keeps_retrying() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b"b.forward,c.query"] * 5, "a.forward")
        page = dashboard.after(10)
    [job] = [one for one in page["jobs"] if one["route"] == "a.forward"]
    assert job["cause"].startswith(
        "a is waiting for a nested call to b.forward: b is waiting for a nested call to c.query: c.query keeps retrying"
    )
    assert titles(page) == [("critical", "c.query keeps retrying")] and bottlenecks(page) == ["c.query"]
    assert page["problems"][0]["cause"].endswith("ConnectionError: the database is down")


def test_an_occasional_retry_has_no_alert() -> None:
    class Flaky(RegisteredServer):
        calls = 0

        @palm.function(retries=3, backoff=0.5)
        def get(self, message: bytes) -> bytes:
            self.calls += 1
            time.sleep(0.1)
            if self.calls % 23 == 0:
                raise ConnectionError("reset")
            return message

    with simulate(Flaky, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 500, "a.get")
        page = dashboard.after(10)
    assert titles(page) == [] and page["jobs"][0]["cause"] == "" and page["errors"]


def test_a_cycle_of_nested_calls_is_named_as_a_possible_deadlock() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b"b.forward,a.quick"], "a.forward")
        page = dashboard.after(10)
    assert page["jobs"] and all(one["cause"].endswith("may be a deadlock") for one in page["jobs"])


def test_a_slow_function_becomes_a_problem_after_a_minute() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""], "a.endless")
        assert titles(dashboard.after(20)) == []
        [problem] = dashboard.after(45)["problems"]
    assert problem["title"].startswith("1 job to a.endless: no progress for 6") and "in endless" in problem["cause"]


def test_expiring_messages_are_a_problem_until_they_stop() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 50, "a.slow", deadline=1)
        assert titles(dashboard.after(15)) == [("critical", "Messages to a.slow are expiring")]
        assert titles(dashboard.after(65)) == []


def test_messages_to_a_misspelled_server_are_not_reported_as_overload() -> None:
    with simulate(Steps, seed=1) as sim, Dashboard(sim) as dashboard:
        with pytest.raises(palm.NoSuchServer):
            sim.client().call("stpes.quick", b"", timeout=1)
        assert titles(dashboard.after(15)) == [("warning", "There is no server named stpes (did you mean 'steps'?)")]
        assert titles(dashboard.after(65)) == []


def test_an_unhealthy_instance_is_shown_with_its_reason() -> None:
    instance = published(server="a", peer=Peer("1"), address="", functions=(), term=1)
    report = InstanceReport(1, unhealthy="health check ping_database raised ConnectionError")
    observation, totals = Observation([InstanceStatus(instance, Pong(1), report=report)], {}), ClusterTotals()
    totals.record(observation, 0)
    [problem] = snapshot(observation, totals)["problems"]
    assert problem["severity"] == "critical" and f"is unhealthy: {report.unhealthy}" in problem["cause"]


def test_a_frozen_instance_and_an_unavailable_registry_are_both_shown() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        sim.registry_down(30)
        sim.freeze("a[0]", 30)
        assert titles(dashboard.after(5)) == [
            ("critical", "The registry is unavailable"),
            ("critical", "Server a: 1 of 1 instance not working"),
        ]


def test_a_nearly_full_registry_is_a_problem() -> None:
    usage = StorageUsage(size_bytes=90 << 20, in_use_bytes=10 << 20, quota_bytes=100 << 20)
    observation, totals = Observation([], {}, "", usage), ClusterTotals()
    totals.record(observation, 0)
    [problem] = snapshot(observation, totals)["problems"]
    assert "90% of its quota" in problem["cause"] and "etcdctl defrag" in problem["advice"]


def test_a_lost_server_without_backlog_is_a_temporary_warning() -> None:
    """It may have been stopped on purpose."""
    totals, empty = ClusterTotals(), Observation([], {})
    totals.record(Observation([InstanceStatus(published(server="a", peer=Peer("1"), address="", functions=()))], {}), 0)
    totals.record(empty, LOST_SERVER_ALERT_S)
    assert titles(snapshot(empty, totals)) == [("warning", "Server a has no instance")]
    totals.record(empty, LOST_SERVER_ALERT_S + 1)
    assert titles(snapshot(empty, totals)) == []


@pytest.mark.parametrize("task_problem", ["", "cannot claim tasks: refused"])
@pytest.mark.parametrize("unavailable", [None, [], ["f"], ["f", "g"]])
def test_instance_is_not_working_only_if_none_of_its_functions_can_run(unavailable, task_problem: str) -> None:
    """A report without a list applies to all functions. No other instance's problem hides a claim failure."""
    instance = published(server="a", peer=Peer("1"), address="", functions=("f", "g"), term=1)
    hung = InstanceReport(1, unhealthy="f is hung", unavailable=unavailable)
    reports = hung, InstanceReport(1, task_problem=task_problem)
    observation = Observation([InstanceStatus(instance, Pong(1), report=report) for report in reports], {})
    (totals := ClusterTotals()).record(observation, 0)
    page, is_down = snapshot(observation, totals), unavailable in (None, ["f", "g"])
    assert [one["down"] for one in page["instances"]] == [is_down, False]
    assert sum("not working" in title for _, title in titles(page)) == is_down
    assert all(cause in str(page["problems"]) for cause in ("f is hung", task_problem))


def test_route_counts_an_instance_for_the_functions_that_its_hang_does_not_block() -> None:
    with simulate(Steps, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 3, "a.hang")
        dashboard.start([b""] * 500, "a.slow")
        page = dashboard.after(10)
    assert {node["id"]: node["instances"] for node in page["graph"]["nodes"]} == {"a.hang": 0, "a.slow": 1}
    assert ("critical", "Server a: 1 of 1 instance working only in part") in titles(page)


def test_instances_that_vanish_are_listed_until_the_server_has_as_many_again() -> None:
    with simulate(Steps, name="a", instances=3, seed=1) as sim, Dashboard(sim) as dashboard:
        sim.crash("a[0]")
        sim.crash("a[1]")
        dashboard.after(2)
        [problem] = dashboard.after(18)["problems"]
        assert problem["title"] == "Server a has lost 2 instances" and "drained while etcd" in problem["advice"]
        assert problem["cause"].count(" ago)") == 2 and problem["cause"].endswith("It had 3, and has 1 now.")
        sim.restart("a[0]")
        assert dashboard.after(5)["problems"][0]["cause"].endswith("It had 3, and has 2 now.")
        sim.restart("a[1]")
        assert titles(dashboard.after(5)) == []
        sim.drain("a[2]")  # between two polls
        assert titles(dashboard.after(10)) == []


@pytest.mark.parametrize("poll_after_s", [0, 1, 3])
def test_instance_that_is_replaced_before_its_lease_expires_is_not_listed(poll_after_s: float) -> None:
    with simulate(Steps, name="a", instances=2, seed=1) as sim, Dashboard(sim) as dashboard:
        sim.restart("a[0]")
        dashboard.after(poll_after_s)
        assert titles(dashboard.after(10)) == []


@pytest.mark.long
def test_vanished_instance_is_forgotten_after_15_minutes() -> None:
    with simulate(Steps, name="a", instances=2, seed=1) as sim, Dashboard(sim) as dashboard:
        sim.crash("a[0]")
        dashboard.after(10)
        assert titles(dashboard.after(890)) == [("warning", "Server a has lost 1 instance")]
        assert titles(dashboard.after(15)) == []


def test_mixed_releases_are_shown_and_exported() -> None:
    def observe(*releases: str) -> tuple[Observation, ClusterTotals]:
        instances = [
            published(server=f"s{index}", peer=Peer(f"p{index}"), address="", functions=(), term=1, release=release)
            for index, release in enumerate(releases)
        ]
        observation, totals = Observation([InstanceStatus(one, Pong(1)) for one in instances], {}), ClusterTotals()
        totals.record(observation, 0)
        return observation, totals

    assert titles(snapshot(*observe("1.0.0", "", "1.0.0"))) == []
    mixed = observe("1.0.0", "0.16.0", "1.0.0", "")
    [problem] = snapshot(*mixed)["problems"]
    assert problem["cause"] == "0.16.0 on 1 instance, 1.0.0 on 2 instances."
    assert 'palm_release_instances{server="s1",release="0.16.0"} 1' in exposition(*mixed)
    assert 'palm_release_instances{server="s3",release="unknown"} 1' in exposition(*mixed)


def test_task_that_has_waited_for_long_is_a_problem() -> None:
    backlogs = [Backlog(server, dispatchers=1, waiting=3, running=1) for server in ("busy", "stuck")]
    journal = JournalView(backlogs, oldest_waits_s={"busy": 20, "stuck": 600})
    observation, totals = Observation([], {}), ClusterTotals()
    totals.record(observation, 0)
    page = snapshot(observation, totals, journal=journal)
    assert titles(page) == [("warning", "A task of stuck has been waiting for 10 min")]
    metrics = exposition(observation, totals, journal)
    assert 'palm_task_oldest_wait_seconds{server="stuck"} 600' in metrics


def test_advice_for_refused_arguments_mentions_a_deploy() -> None:
    class Shop(RegisteredServer):
        @palm.rpc
        def send_receipt(self, order_id: int) -> None: ...

    with simulate(Shop, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b'{"order": 1}'], "a.send_receipt")
        dashboard.start([b""], "b.fail")
        problems = dashboard.after(2)["problems"]
    assert {problem["title"].split()[0]: "deploy" in problem["advice"] for problem in problems} == {
        "a.send_receipt": True,
        "b.fail": False,
    }


def test_advice_for_expired_tasks_mentions_the_clock() -> None:
    with simulate(Steps, name="a", seed=1) as sim:
        task = sim.client().enqueue("a.quick", delay=60, expires=1)
        sim.run(5)
        journal = JournalView([Backlog("a", dispatchers=1, failed=1)], failed=[task.info()])
    observation, totals = Observation([], {}), ClusterTotals()
    totals.record(observation, 0)
    [problem] = snapshot(observation, totals, journal=journal)["problems"]
    assert "clock" in problem["advice"]


def test_function_that_fails_after_its_only_retry_is_a_problem() -> None:
    class Shop(RegisteredServer):
        @palm.function(retries=1, backoff=0.1)
        def price(self, message: bytes) -> None:
            raise KeyError("PRICES")

    with simulate(Shop, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        dashboard.start([b""] * 500, "a.price", window=2)
        assert titles(dashboard.after(3)) == [("critical", "a.price fails for 100% of its messages")]


@pytest.mark.parametrize(
    ("rate", "run_s", "slots"),
    [(2, 0, 1), (2, 0.4, 1), (0.02, 1, 1), (4, 0.5, 4), (2, 0.7, 1), (2, 900, 1), (50, 2, 4)],
)
def test_long_wait_is_blamed_on_a_rate_only_if_that_is_the_limit(rate: float, run_s: float, slots: int) -> None:
    class Mail(RegisteredServer):
        @palm.function(rate=f"{rate}/s", concurrency=slots)
        def send(self, message: bytes) -> None:
            time.sleep(run_s)

    journal = JournalView([Backlog("a", dispatchers=1, waiting=50)], oldest_waits_s={"a": 600})
    with simulate(Mail, name="a", seed=1) as sim, Dashboard(sim) as dashboard:
        sim.client().enqueue_many("a.send", [b""] * 50)
        sim.run(4)
        for _ in range(4):
            [problem] = dashboard.after(1.1, journal)["problems"]
            assert ("`rate` of a.send" in problem["advice"]) == (rate * run_s < slots)
            assert ("add workers" in problem["advice"]) == (rate * run_s > slots)


def test_long_wait_is_blamed_on_a_limit_that_is_used_up() -> None:
    wait = LimitWait("a", "a.send is at its limit of 5 at once", "a.send")
    journal = JournalView([Backlog("a", dispatchers=1, waiting=50)], oldest_waits_s={"a": 600}, limit_waits=[wait])
    observation, totals = Observation([], {}), ClusterTotals()
    totals.record(observation, 0)
    [problem] = snapshot(observation, totals, journal=journal)["problems"]
    assert wait.text in problem["cause"] and "`limit` of a.send" in problem["advice"]
