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
            # A worker's first metrics can begin with a value that the import has collected.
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


def test_each_worker_exports_all_signals_over_its_own_connections(exports: Exports, app: App) -> None:
    def wait_for_exports() -> None:
        expected = {(signal, pid) for signal in ("traces", "logs", "metrics") for pid in app.workers()}
        wait_until(lambda: expected <= set(exports), START_S, lambda: f"{exports} {running.output}")

    app.write(top=SDK, init="emit()")
    running = app.start()
    wait_for_exports()
    kill(app.workers()[0])
    wait_for_exports()
    connections = [connection for used in list(exports.values()) for connection in list(used)]
    assert len(connections) == len(set(connections))


OWN_CODE = """
import threading
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import ConsoleMetricExporter, PeriodicExportingMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

def note(event):
    with open(FOLDER / "events", "a") as file:
        print(event, os.getpid(), file=file)

class Exporter(SpanExporter):
    def export(self, spans):
        for span in spans:
            note(span.name)

has_begun, lock = threading.Event(), threading.Lock()
def observe(_):
    with lock:
        note("gauge")
        has_begun.set()
        time.sleep({callback_s})
    return []

metrics = MeterProvider([PeriodicExportingMetricReader(ConsoleMetricExporter(open(os.devnull, "w")), 10)])
metrics.get_meter("shop").create_observable_gauge("orders", [observe])
has_begun.wait()
(traces := TracerProvider()).add_span_processor(BatchSpanProcessor(Exporter(), schedule_delay_millis=600_000))
traces.get_tracer("shop").start_span("import").end()
os.register_at_fork(before=lambda: note("fork"))
"""


def test_gauges_and_exporters_run_only_in_workers(app: App) -> None:
    """The import ends while a callback holds a lock, and before its span is exported."""

    def events() -> list[tuple[str, int]]:
        lines = (app.folder / "events").read_text().splitlines()
        return [(event, int(pid)) for event, pid in map(str.split, lines)]

    app.write(top=OWN_CODE.format(callback_s=0.2), init="traces.force_flush()")
    running = app.start()
    kill(app.workers()[0])
    expected, [template] = {("gauge", pid) for pid in app.workers()}, app.imports()
    wait_until(lambda: expected <= set(events()), START_S, lambda: running.output)
    since_first_fork = events()[events().index(("fork", template)) :]
    assert {event for event, pid in since_first_fork if pid == template} == {"fork"}
    assert [event for event, _ in events()].count("import") == 1


@pytest.mark.long
def test_gauge_that_hangs_gets_workers_without_preloading(app: App) -> None:
    app.write(top=OWN_CODE.format(callback_s=600))
    running = app.start()
    assert set(app.workers()) < set(app.imports())
    assert "has an OpenTelemetry callback or exporter that has not returned" in running.output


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


def test_each_worker_gets_the_answers_to_its_own_datagrams(app: App, receiver: socket.socket) -> None:
    top = f"""
import socket
unused, used, connected = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(3))
used.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
used.sendto(b"import", {receiver.getsockname()})
connected.connect({receiver.getsockname()})
connected.setblocking(False)

def report():
    unused.sendto(b"start", {receiver.getsockname()})
    used.sendto(b"start", {receiver.getsockname()})
    connected.send(b"start")
    return [used.getsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST), os.get_blocking(connected.fileno())]
"""
    app.write("report()", top)
    running = app.start()
    assert app.reports() == [[1, False]] * 2
    assert receiver.recv(100) == b"import"
    assert len({receiver.recvfrom(100)[1] for _ in range(6)}) == 6
    assert "has left" not in running.output


def test_datagram_sockets_with_their_own_address_are_refused(app: App) -> None:
    top = """
import socket
(bound := socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", 0))
pair = socket.socketpair(type=socket.SOCK_DGRAM)
"""
    app.write(top=top)
    running = app.start()
    assert running.wait() == 2
    assert "a socket bound to 127.0.0.1" in running.output and "a socket without an address" in running.output
