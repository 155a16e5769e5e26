"""`palm run --preload` with OpenTelemetry, syslog and statsd, which programs set up on import."""

from __future__ import annotations

import re
import socket
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.process.test_preload import App, app, kill
from tests.support.cluster import START_S, wait_until

__all__ = ["app"]  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")

Exports = dict[tuple[str, int], set[object]]
"""The connections that have carried each signal of each process."""


@pytest.fixture
def exports(monkeypatch: pytest.MonkeyPatch) -> Iterator[Exports]:
    received: Exports = {}

    class Collector(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"  # keeps connections open

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            # A worker's first metrics can begin with a value that the template was collecting.
            for pid in re.findall(rb"pid=(\d+);", body)[-1:]:
                received.setdefault((self.path.removeprefix("/v1/"), int(pid)), set()).add(self)
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        for name in ("OTEL_BSP_SCHEDULE_DELAY", "OTEL_BLRP_SCHEDULE_DELAY", "OTEL_METRIC_EXPORT_INTERVAL"):
            monkeypatch.setenv(name, "200")
        yield received
        server.shutdown()


SDK = """
import palm.otel
from opentelemetry.exporter.otlp.proto.http._log_exporter import OTLPLogExporter
from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.metrics import Observation
from opentelemetry.sdk._logs import LoggerProvider
from opentelemetry.sdk._logs.export import BatchLogRecordProcessor
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader

def mark():
    return f"pid={os.getpid()};"

traces, logs = palm.otel.configure("shop"), LoggerProvider()
logs.add_log_record_processor(BatchLogRecordProcessor(OTLPLogExporter()))
metrics = MeterProvider([PeriodicExportingMetricReader(OTLPMetricExporter())])
metrics.get_meter("shop").create_observable_gauge("up", [lambda _: [Observation(1, {"mark": mark()})]])

def emit():
    traces.get_tracer("shop").start_span(mark()).end()
    logs.get_logger("shop").emit(body=mark())

emit()
for provider in (traces, logs, metrics):
    provider.force_flush()
"""


COLLECTING = """
import threading
TEMPLATE, has_begun = os.getpid(), threading.Event()
def observe_slowly(_):
    if os.getpid() == TEMPLATE:
        has_begun.set()
        time.sleep(600)
    return []
metrics.get_meter("shop").create_observable_gauge("slow", [observe_slowly])
has_begun.wait()
"""


@pytest.mark.parametrize("activity", ["", COLLECTING], ids=["idle", "collecting"])
def test_each_worker_exports_all_signals_over_its_own_connections(exports: Exports, app: App, activity: str) -> None:
    def wait_for_exports() -> None:
        expected = {(signal, pid) for signal in ("traces", "logs", "metrics") for pid in app.workers()}
        wait_until(lambda: expected <= set(exports), START_S, lambda: f"{exports} {running.output}")

    app.write(top=SDK + activity, init="emit()")
    running = app.start()
    wait_for_exports()
    kill(app.workers()[0])
    wait_for_exports()
    connections = [connection for used in list(exports.values()) for connection in list(used)]
    assert len(connections) == len(set(connections))


def test_thread_and_connection_of_the_program_are_refused_despite_opentelemetry(exports: Exports, app: App) -> None:
    top = f"""{SDK}
import http.client, threading
threading.Thread(target=time.sleep, args=[600], name="OtelPoller", daemon=True).start()
(kept := http.client.HTTPConnection({app.cluster.endpoint!r})).connect()
"""
    app.write(top=top)
    running = app.start()
    assert running.wait() == 2
    port = app.cluster.endpoint.rpartition(":")[2]
    assert f"has left the thread 'OtelPoller', a socket connected to 127.0.0.1 port {port}:" in running.output


def test_refusal_of_the_grpc_exporter_names_the_variable_that_avoids_it(app: App) -> None:
    top = f"""
import grpc, sys, types
class OTLPExporterMixin:  # the real one is not a dependency
    channel = grpc.insecure_channel({app.cluster.endpoint!r})
module = types.SimpleNamespace(OTLPExporterMixin=OTLPExporterMixin, kept=OTLPExporterMixin())
sys.modules["opentelemetry.exporter.otlp.proto.grpc.exporter"] = module
"""
    app.write(top=top)
    app.start().wait_for("set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf")


@pytest.fixture
def receiver() -> Iterator[socket.socket]:
    with socket.socket(type=socket.SOCK_DGRAM) as made:
        made.bind(("127.0.0.1", 0))
        made.settimeout(START_S)
        yield made


def test_syslog_sockets_that_have_sent_on_import_are_accepted(
    app: App, receiver: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    top = f"""
import logging.handlers, socket
handlers = list(map(logging.handlers.SysLogHandler, [{receiver.getsockname()}, "log"]))
(plain := socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).connect("log")
socket.setdefaulttimeout(60)
def emit():
    for handler in handlers:
        handler.emit(logging.makeLogRecord({{"msg": os.getpid()}}))
emit()
"""
    monkeypatch.chdir(app.folder)  # a socket's path must be short
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as local:
        local.bind("log")
        local.settimeout(START_S)
        app.write("os.get_blocking(plain.fileno())", top, init="emit()")
        running = app.start()
        assert app.reports() == [True] * 2
        for one in (receiver, local):
            senders = {int(one.recv(100).partition(b">")[2].rstrip(b"\0")) for _ in range(3)}
            assert senders == {*app.imports(), *app.workers()}
    assert "has left" not in running.output


def test_datagram_sockets_that_may_receive_get_a_warning(app: App, receiver: socket.socket) -> None:
    top = f"""
import socket
unused, connected, bound = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(3))
connected.connect({receiver.getsockname()})
connected.send(b"imports:1|c")
bound.bind(("127.0.0.1", 0))
"""
    app.write(top=top, init="connected.send(b'starts:1|c')")
    running = app.start()
    app.workers()
    assert [receiver.recv(100) for _ in range(3)] == [b"imports:1|c", b"starts:1|c", b"starts:1|c"]
    for kind in ("without an address,", "connected to 127.0.0.1", "bound to 127.0.0.1"):
        assert f"has left a socket {kind}" in running.output
