"""The monitoring files in deploy/, with the real `prometheus` and `promtool`."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from palm import Client, HandlerFailed
from palm.gateway.metrics import STAGE_METRICS
from tests.gateway.conftest import gateway
from tests.gateway.raw_http import RawPost
from tests.gateway.test_platform_rules import pod_gateway
from tests.support.cluster import cluster, wait_until
from tests.support.etcd import free_ports
from tests.support.tools import require

ROOT = Path(__file__).parents[2]
FILES = ROOT / "deploy/prometheus"


@pytest.fixture(autouse=True)
def installed() -> None:
    require("prometheus")


def test_alert_rules_pass_their_unit_tests() -> None:
    """Every rule fires in at least one of them."""
    done = subprocess.run(["promtool", "test", "rules", FILES / "alerts_test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    rules = re.findall(r"alert: (\w+)", (FILES / "alerts.yml").read_text())
    assert set(rules) == set(re.findall(r'alertname="(\w+)"', (FILES / "alerts_test.yml").read_text()))


def scrape(url: str) -> dict[str, str]:
    request = urllib.request.Request(f"{url}/metrics", headers={"Authorization": "Bearer secret"})
    with urllib.request.urlopen(request, timeout=30) as response:
        return dict(re.findall(r"(?m)^(palm\S+) (\S+)$", response.read().decode()))


def assert_on_scrapes(folder: Path, before: dict, after: dict, expression: str, values: dict[str, int]) -> None:
    """Check an expression's value at each time, given 30 minutes of one scrape and then 30 of another."""
    series = [{"series": name, "values": f"{before.get(name, '_')}x30 {value}x30"} for name, value in after.items()]
    checks = [
        {"expr": expression, "eval_time": at, "exp_samples": [{"labels": "{}", "value": value}]}
        for at, value in values.items()
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (folder / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", folder / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_failed_task_raises_the_alert_although_the_count_of_failed_tasks_stays_level(tmp_path: Path) -> None:
    journal, last = f"sqlite:///{tmp_path}/journal.db", 'palm_task_last_failure_timestamp_seconds{server="letters"}'
    with cluster() as made, Client(made.endpoint, journal=journal) as client:
        made.serve("--journal", journal)
        url, scrapes = gateway(made, "--journal", journal).url, [{last: "0"}]
        for _ in range(2):
            task = client.enqueue("letters.odd", b"3")
            with pytest.raises(HandlerFailed):
                task.result(timeout=30)
            wait_until(lambda: scrape(url).get(last, "0") != scrapes[-1][last], 30, str, every_s=0.3)
            scrapes.append(scrape(url))
            task.delete()
    level = {'palm_tasks{server="letters",state="failed"}': "1"}
    firing = 'count(ALERTS{alertname="PalmTasksFailed"}) or vector(0)'
    assert_on_scrapes(tmp_path, scrapes[1] | level, scrapes[2] | level, firing, {"29m": 0, "32m": 1, "50m": 0})


@pytest.mark.long
@pytest.mark.parametrize("timeout_s", [60, 0.3])
def test_http_call_wakes_a_server_without_pods_even_if_it_gives_up(timeout_s: float, tmp_path: Path) -> None:
    query = yaml.safe_load((ROOT / "deploy/keda.yaml").read_text())["spec"]["triggers"][0]["metadata"]["query"]
    with cluster() as made:
        url = pod_gateway(made, tmp_path).url
        before = scrape(url)
        headers = "Authorization: Bearer secret", f"Palm-Timeout: {timeout_s}", "Content-Length: 0"
        with RawPost(url, "/call/shout.loud", *headers) as call:
            assert timeout_s > 1 or call.response.status == 503
            sign = 'palm_backlog_messages{server="shout"}' if timeout_s > 1 else "palm_messages_expired_total"
            wait_until(lambda: any(sign in name for name in scrape(url)), 30, lambda: str(scrape(url)), every_s=0.3)
            after = scrape(url)
    assert_on_scrapes(tmp_path, before, after, f"({query}) > bool 0", {"29m": 0, "31m": 1, "50m": int(timeout_s > 1)})


@pytest.mark.long
@pytest.mark.parametrize("options", ["", "?key=account"])
def test_enqueued_task_wakes_a_server_without_pods(options: str, tmp_path: Path) -> None:
    query = yaml.safe_load((ROOT / "deploy/keda.yaml").read_text())["spec"]["triggers"][0]["metadata"]["query"]
    with cluster() as made:
        url = gateway(made, "--journal", f"sqlite:///{tmp_path}/journal.db").url
        before = scrape(url)
        urllib.request.urlopen(f"{url}/enqueue/shout.loud{options}", b"x", timeout=30).close()
        wait_until(lambda: 'palm_tasks{server="shout",state="waiting"}' in scrape(url), 30, str, every_s=0.3)
        after = scrape(url)
    assert_on_scrapes(tmp_path, before, after, query, {"29m": 0, "31m": 1})


@contextmanager
def prometheus(folder: Path, target: str) -> Iterator[str]:
    """Run Prometheus with the shipped configuration, changed only in its target and intervals. Yields its URL."""
    config = yaml.safe_load((FILES / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "3s", "evaluation_interval": "1s"}
    config["scrape_configs"][0]["static_configs"] = [{"targets": [target]}]
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    shutil.copy(FILES / "alerts.yml", folder)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (folder / "prometheus.log").open("w") as log:
        process = subprocess.Popen(
            [
                "prometheus",
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
                f"--web.listen-address={address}",
            ],
            cwd=folder,
            stdout=log,
            stderr=log,
        )
    try:
        yield f"http://{address}"
    finally:
        process.kill()
        process.wait()


def query(url: str, expression: str) -> list[dict[str, Any]]:
    try:
        with urllib.request.urlopen(f"{url}/api/v1/query?query={urllib.parse.quote(expression)}", timeout=20) as answer:
            return list(json.load(answer)["data"]["result"])
    except OSError:  # it is still starting
        return []


def test_prometheus_sees_the_backlog_of_a_server_that_is_scaled_to_zero(tmp_path: Path) -> None:
    """It scrapes with a read token, KEDA's query returns the backlog, and the alert for the server begins. Every metric
    that the rules, the KEDA example and the manual name exists, and the manual names every metric."""
    (tmp_path / "read-token").write_text("only-for-reading\n")
    keda_query = yaml.safe_load((ROOT / "deploy/keda.yaml").read_text())["spec"]["triggers"][0]["metadata"]["query"]
    with cluster() as made:
        made.serve()
        served = gateway(made, "--read-token-file", str(tmp_path / "read-token"))
        with prometheus(tmp_path, served.url.removeprefix("http://")) as url, Client(made.endpoint) as client:
            results = client.map([b"x"] * 1234, "shout.shout")

            def seen() -> tuple[list[str], list[str]]:
                alerts = query(url, 'ALERTS{server="shout"}')
                return [one["value"][1] for one in query(url, keda_query)], [
                    one["metric"]["alertname"] for one in alerts
                ]

            wait_until(lambda: seen() == (["1234"], ["PalmServerDown"]), 50, lambda: f"Prometheus has {seen()}")
            results.close()
            assert [one["value"][1] for one in query(url, keda_query.replace("shout", "unknown"))] == ["0"]
            exported = {one["metric"]["__name__"] for one in query(url, '{__name__=~"palm_.*"}')}
        request = urllib.request.Request(f"{served.url}/metrics", headers={"Authorization": "Bearer only-for-reading"})
        with urllib.request.urlopen(request, timeout=20) as answer:
            subprocess.run(["promtool", "check", "metrics"], input=answer.read(), check=True)
    exported = {re.sub(r"_(bucket|count|sum)$", "", name) for name in exported}
    exported |= {"palm_stream_owner", *(name for name, _ in STAGE_METRICS.values())}  # only with a running stream
    assert set(re.findall(r"\bpalm_\w+", (FILES / "alerts.yml").read_text() + keda_query)) <= exported
    exported.add("palm_django_tasks")  # it has no series unless the journal has tasks of Django
    assert set(re.findall(r"`(palm_\w+)`", (ROOT / "docs/monitoring.md").read_text())) == exported
