"""The recipes for logs, Sentry and the application's own metrics work in real workers, as the manual prints them."""

from __future__ import annotations

import gzip
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import urlopen

import pytest

import palm
from tests.support.cluster import Running, cluster, wait_until
from tests.support.forking_cluster import forking_cluster
from tests.support.pages import DOCS, code_blocks
from tests.support.services import free_ports

SHOP = """
import logging, palm

class Shop(palm.RegisteredServer):
    def plain(self, number: int) -> None:
        {statement}

    @palm.function(process=True)
    def child(self, number: int) -> None:
        {statement}
"""


def recipe(page: str, containing: str) -> str:
    [code] = [code for _, code in code_blocks((DOCS / page).read_text()) if containing in code]
    return code


@contextmanager
def serving(folder: Path, code: str, *options: str) -> Iterator[tuple[Running, palm.Client]]:
    (folder / "shop.py").write_text(code)
    journal = f"sqlite:///{folder}/journal.db"
    with forking_cluster() as real, palm.Client(real.endpoint, journal=journal) as client:
        yield real.serve("--journal", journal, *options, script=str(folder / "shop.py")), client


def test_plain_formatter_has_the_task(tmp_path: Path) -> None:
    code = recipe("operations.md", "addFilter") + SHOP.format(statement='logging.warning("sent")')
    with serving(tmp_path, code) as (server, client):
        for function in "plain", "child":
            client.enqueue(f"shop.{function}", 1, id=function).result()
            server.wait_for(f"WARNING [{function}] sent")
        client.call("shop.plain", 1)
        server.wait_for("WARNING [-] sent")


def test_structlog_has_the_task(tmp_path: Path) -> None:
    code = recipe("operations.md", "structlog") + SHOP.format(statement='structlog.get_logger().info("sent")')
    with serving(tmp_path, code) as (server, client):
        for function in "plain", "child":
            client.enqueue(f"shop.{function}", 1, id=function).result()
            server.wait_for(f'{{"task": "{function}", "job": "')


def test_sentry_receives_exceptions_and_refused_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events: dict[str, dict] = {}

    class Sentry(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            for item in map(json.loads, body.splitlines()):
                if "logentry" in item:
                    events[item["extra"]["palm_task"]] = item
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Sentry) as sentry:
        threading.Thread(target=sentry.serve_forever, daemon=True).start()
        monkeypatch.setenv("SENTRY_DSN", f"http://key@127.0.0.1:{sentry.server_port}/1")
        code = recipe("functions.md", "sentry_sdk") + SHOP.format(statement="raise KeyError(number)")
        with serving(tmp_path, code) as (server, client):
            client.enqueue("shop.plain", 1, id="raised")
            client.enqueue("shop.plain", [], id="refused")
            wait_until(lambda: len(events) == 2, 60, lambda: server.output)
        sentry.shutdown()
    assert events["raised"]["exception"]["values"][0]["type"] == "KeyError"
    assert "BadPayload" in events["refused"]["logentry"]["formatted"]


@pytest.mark.long
def test_own_metrics_add_up_over_workers_and_outlast_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [port] = free_ports(1)
    (tmp_path / "shop.py").write_text(recipe("monitoring.md", "Counter("))
    exporter_code = recipe("monitoring.md", "MultiProcessCollector").replace("9100", f"{port}, '127.0.0.1'")
    (tmp_path / "exporter.py").write_text(exporter_code)
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))

    def scrape() -> str:
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as response:
            return response.read().decode()
        return ""

    with cluster() as real, palm.Client(real.endpoint) as client:  # the library reads its variable at import
        real.start(script=str(tmp_path / "exporter.py"), fresh=True)
        server = real.start("run", str(tmp_path / "shop.py"), "--workers", "2")
        server.wait_for("serves at", times=2)
        for _ in range(2):
            assert len(list(client.map(["rope"] * 10, "shop.order"))) == 10
            assert real.palm("restart", "shop", within_s=120).returncode == 0
        wait_until(lambda: "shop_orders_total 20.0" in scrape(), 30, scrape)


def test_port_that_is_opened_at_import_gets_an_error_that_links_the_recipe(tmp_path: Path) -> None:
    [port] = free_ports(1)
    code = f"import prometheus_client\nprometheus_client.start_http_server({port}, '127.0.0.1')"
    (tmp_path / "shop.py").write_text(code + SHOP.format(statement="pass"))
    with forking_cluster() as real:
        real.start("run", str(tmp_path / "shop.py"), "--workers", "1").wait_for("docs/monitoring.md#your-own-metrics")
    assert "# Your own metrics\n" in (DOCS / "monitoring.md").read_text()
