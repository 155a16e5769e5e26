"""OpenTelemetry tracing in the simulator, with the real SDK. tests/gateway/test_headers.py uses real processes."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider, export
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.semconv.attributes.error_attributes import ERROR_TYPE
from opentelemetry.semconv.attributes.rpc_attributes import RPC_METHOD, RPC_SYSTEM_NAME
from opentelemetry.trace import StatusCode

import palm
import palm.otel
from palm.testing import simulate

UNSAMPLED = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-00"}


class Traces:
    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = self.provider.get_tracer("test")

    def paths(self) -> list[str]:
        """Return each span as the chain of its ancestors, in sorted order."""
        spans = {(span.context.trace_id, span.context.span_id): span for span in self.exporter.get_finished_spans()}

        def path(span: ReadableSpan) -> str:
            own = f"{span.kind.name.lower()} {span.name}".removeprefix("internal ")
            return own if span.parent is None else f"{path(spans[span.context.trace_id, span.parent.span_id])} > {own}"

        assert len(spans) == len(self.exporter.get_finished_spans())
        return sorted(map(path, spans.values()))


@pytest.fixture
def traces() -> Iterator[Traces]:
    made = Traces()
    palm.otel.instrument(made.provider)
    yield made
    palm.otel.uninstrument()


class Stock(palm.RegisteredServer):
    def tenant(self, text: str) -> str:
        return f"{baggage.get_baggage('tenant')} {self.message.trace.hex()}"

    def fail(self, text: str) -> str:
        raise KeyError(text)


class Shop(palm.RegisteredServer):
    def split(self, text: str) -> Iterator[str]:
        yield from text.split()

    def ask(self, text: str) -> str:
        return self.remote(Stock.tenant)(text)

    async def ask_async(self, text: str) -> str:
        await asyncio.sleep(0.02)
        return await self.aremote(Stock.tenant)(text)

    @palm.function(process=True)
    def ask_in_child(self, text: str) -> str:
        return self.ask(text)

    @palm.function(batch=4)
    def ask_once(self, texts: list[str]) -> list[str]:
        return [self.ask("")] * len(texts)


@pytest.mark.parametrize("name", ["ask", "ask_async", "ask_in_child", "ask_once"])
def test_stages_and_nested_calls_form_one_trace_with_baggage(traces: Traces, name: str) -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        sim.serve(Stock, name="stock")
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        with traces.tracer.start_as_current_span("request") as request:
            seen = sim.client().call(["shop.split", f"shop.{name}"], "one", returns=str)
        context.detach(token)
    call = "request > client shop/split"
    assert seen == f"acme {request.get_span_context().trace_id:032x}"
    assert traces.paths() == [
        "request",
        call,
        f"{call} > server shop/{name}",
        f"{call} > server shop/{name} > client stock/tenant",
        f"{call} > server shop/{name} > client stock/tenant > server stock/tenant",
        f"{call} > server shop/split",
    ]


def test_concurrent_calls_keep_their_own_traces(traces: Traces) -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        sim.serve(Stock, name="stock")
        client = sim.async_client()

        async def request(name: str) -> bool:
            with traces.tracer.start_as_current_span(name) as span:
                return (await client.call(Shop.ask_async, "")).endswith(f"{span.get_span_context().trace_id:032x}")

        async def both() -> tuple[bool, bool]:
            return await asyncio.gather(request("a"), request("b"))

        assert all(sim.complete(both()))
    assert [path[0] for path in traces.paths()] == [*"aaaaabbbbb"]


def test_job_has_one_client_span_that_is_not_current_in_the_callers_loop(traces: Traces) -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        sim.serve(Stock, name="stock")
        for _ in sim.client().map(["a b"], [Shop.split, Stock.tenant]):
            assert not trace.get_current_span().is_recording()
    job = "client shop/split"
    assert traces.paths() == [job, f"{job} > server shop/split", *[f"{job} > server stock/tenant"] * 2]


def test_unsampled_trace_is_propagated_but_not_recorded(traces: Traces) -> None:
    with simulate(Shop, name="shop", seed=1) as sim:
        sim.serve(Stock, name="stock")
        assert sim.client().call(Shop.ask, "", headers=UNSAMPLED) == f"None {'ab' * 16}"
    assert traces.paths() == []


def test_failure_is_recorded_on_both_spans_with_the_rpc_conventions(traces: Traces) -> None:
    with simulate(Stock, name="stock", seed=1) as sim, pytest.raises(palm.HandlerFailed):
        sim.client().call(Stock.fail, "rope")
    server, client = traces.exporter.get_finished_spans()
    for span in (server, client):
        assert span.status.status_code == StatusCode.ERROR and span.events[0].name == "exception"
        expected = {RPC_SYSTEM_NAME: "palm", RPC_METHOD: "stock/fail", ERROR_TYPE: "KeyError"}
        assert expected.items() <= dict(span.attributes or {}).items()


def test_instrumenting_after_the_server_has_started_is_an_error() -> None:
    class Late(Stock):
        def tenant(self, text: str) -> str:
            palm.otel.instrument()
            return text

    with (
        simulate(Late, name="late", seed=1) as sim,
        pytest.raises(palm.HandlerFailed, match="before the server starts"),
    ):
        sim.client().call("late.tenant", "")


def test_tracing_headers_that_do_not_fit_are_dropped(traces: Traces) -> None:
    with simulate(Stock, name="stock", seed=1) as sim:
        client = sim.client()
        token = context.attach(baggage.set_baggage("tenant", "x" * 4_000))
        try:
            assert client.call(Stock.tenant, "").startswith("xxx")
            assert client.call(Stock.tenant, "", headers={"user": "u" * 5_000}).startswith("None ")
            assert list(client.map([""], Stock.tenant, headers=dict.fromkeys(map(str, range(64)), ""))) == ["None "]
        finally:
            context.detach(token)
        with pytest.raises(palm.errors.BadRequest, match="exceed the limit"):
            client.call(Stock.tenant, "", headers={"user": "u" * 9_000})


@pytest.mark.parametrize(
    ("variables", "service", "exporters"),
    [
        (dict.fromkeys(["SERVICE_NAME", "TRACES_EXPORTER", "EXPORTER_OTLP_ENDPOINT"], ""), "given", ["OTLP"]),
        ({"RESOURCE_ATTRIBUTES": "service.name=shop", "TRACES_EXPORTER": "Console, CONSOLE,"}, "shop", ["Console"]),
        ({"RESOURCE_ATTRIBUTES": "service.name=shop", "SERVICE_NAME": "own", "TRACES_EXPORTER": "NONE"}, "own", []),
    ],
)
def test_variables_are_read_as_the_specification_says(variables, service, exporters, traces, monkeypatch) -> None:
    made = []
    monkeypatch.setattr(trace, "set_tracer_provider", lambda provider: None)
    monkeypatch.setattr(export, "BatchSpanProcessor", lambda one: made.append(one) or SimpleSpanProcessor(one))
    for name, value in variables.items():
        monkeypatch.setenv(f"OTEL_{name}", value)
    provider = palm.otel.configure("given")
    provider.shutdown()
    assert provider.resource.attributes["service.name"] == service
    assert [type(one).__name__.removesuffix("SpanExporter") for one in made] == exporters
    assert "OTEL_EXPORTER_OTLP_ENDPOINT" not in os.environ


def test_propagator_names_ignore_case(monkeypatch) -> None:
    monkeypatch.setenv("OTEL_PROPAGATORS", "TraceContext")  # read once, on import
    program = "import palm.otel; print(*sorted(palm.otel.propagate.get_global_textmap().fields))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "traceparent tracestate\n"


def test_error_that_quotes_a_long_input_is_shortened(traces: Traces) -> None:
    with simulate(Stock, name="stock", seed=1) as sim, pytest.raises(palm.HandlerFailed):
        sim.client().call("stock.fail", "x" * 1_000_000)
    [span] = [span for span in traces.exporter.get_finished_spans() if span.kind is trace.SpanKind.SERVER]
    [event] = span.events
    assert (event.name, event.attributes["exception.type"]) == ("exception", "KeyError")
    assert "in fail" in event.attributes["exception.stacktrace"]
    assert len(span.to_json()) < 100_000
