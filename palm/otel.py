"""OpenTelemetry tracing for clients, servers and the gateway. This module requires the `otel` extra.

Call `instrument` once in each process. The trace context travels in the message headers, in the format of the global
propagator, which by default is W3C `traceparent`, `tracestate` and `baggage`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any

from palm.errors import ApplicationError, BadRequest, HandlerFailed
from palm.messaging.middleware import ClientCall
from palm.payloads.answers import checked, is_answer
from palm.runtime.logs.ring import RING
from palm.runtime.user_code.middleware import TRACING, ServerCall
from palm.runtime.user_code.results.routing import RefusedResult
from palm.runtime.user_code.results.tracebacks import format_own_traceback
from palm.wire.failure import TEXT_BYTES, shorten_if_long

_STANDARD_PROPAGATOR = re.compile(r"\b(tracecontext|baggage|b3|b3multi|jaeger|xray|ottrace)\b", re.IGNORECASE)


def _normalize_variables() -> None:
    """Remove empty `OTEL_` variables and put the standard propagators' names in lower case. The specification treats
    empty variables as unset and ignores the case of these names, but the SDK does not always.
    """
    for name in [name for name, value in os.environ.items() if name.startswith("OTEL_") and not value.strip()]:
        del os.environ[name]
    if propagators := os.environ.get("OTEL_PROPAGATORS"):
        os.environ["OTEL_PROPAGATORS"] = _STANDARD_PROPAGATOR.sub(lambda match: match[0].lower(), propagators)


_normalize_variables()  # importing `propagate` reads OTEL_PROPAGATORS

try:
    from opentelemetry import context, propagate, trace
except ImportError as error:
    raise ImportError("palm.otel needs OpenTelemetry: run pip install '.[otel]' in a clone") from error

if TYPE_CHECKING:
    from opentelemetry.sdk.trace import TracerProvider

__all__ = ["configure", "instrument", "uninstrument"]


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Enable tracing for the calls of all clients in this process, and for the functions of servers that start after
    this function is called.

    In a server program, call this function at the top level of the module or in the server's `__init__`. Calling this
    function again replaces the tracer provider.

    Args:
        tracer_provider: The provider that creates the spans. Defaults to OpenTelemetry's global tracer provider, which
            may be configured after this call.

    Raises:
        palm.errors.BadRequest: The server has already started, so its functions would not be traced.

    The trace id of a function's span is in `self.message.trace` and in the records of `self.log`. A batch function runs
    in the span of its first sampled message, to which the other messages' spans link. The functions of a
    `ReduceServer`, and those in Java or JavaScript, pass the trace context on but have no spans.

    | Attribute | Value |
    | --- | --- |
    | `rpc.system.name`, `rpc.system` | `palm` |
    | `rpc.method`, `rpc.service` | `server/function`, and the server's name |
    | `error.type` | the exception's type, if the call failed |
    | `palm.route` | all stages, on the client span of a pipeline |
    | `palm.message.id`, `palm.caller`, `palm.stage`, `palm.tries` | the values from `self.message`, on server spans |

    The gateway always forwards `traceparent`, `tracestate` and up to 4 KiB of `baggage`. A malformed or repeated
    `traceparent` starts a new trace.
    """
    if RING.get() is not None and not TRACING:
        raise BadRequest("palm.otel.instrument() must run before the server starts: call it in __init__ or on import")
    TRACING[:] = [_Tracing(trace.get_tracer("palm", tracer_provider=tracer_provider))]


def uninstrument() -> None:
    """Stop tracing the calls of clients. Servers that start afterwards are not traced either."""
    TRACING.clear()


class Instrumentor:
    """The entry point through which the `opentelemetry-instrument` command calls `instrument`."""

    def instrument(self, **options: Any) -> None:
        instrument(options.get("tracer_provider"))


def configure(service: str) -> TracerProvider:
    """Set up the global tracer provider from the standard `OTEL_` environment variables, and call `instrument`.

    Args:
        service: The name of this process in traces, unless `OTEL_SERVICE_NAME` or `OTEL_RESOURCE_ATTRIBUTES` sets one.

    Returns:
        The tracer provider, which exports the remaining spans at a normal exit, or when you call its `shutdown`.

    Raises:
        palm.errors.BadRequest: The exporter that `OTEL_TRACES_EXPORTER` names is not installed.

    By default, spans are exported with OTLP over HTTP. `palm gateway --otel` does the same for the gateway.
    """
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    _normalize_variables()
    provider = TracerProvider(
        resource=Resource.create({"service.name": service}).merge(OTELResourceDetector().detect())
    )
    protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL", ""))
    for name in dict.fromkeys(os.environ.get("OTEL_TRACES_EXPORTER", "otlp").lower().replace(",", " ").split()):
        if name == "otlp":
            name = "otlp_proto_grpc" if protocol.strip().lower() == "grpc" else "otlp_proto_http"
        exporter = next(iter(entry_points(group="opentelemetry_traces_exporter", name=name)), None)
        if exporter is not None:
            provider.add_span_processor(BatchSpanProcessor(exporter.load()()))
        elif name != "none":
            raise BadRequest(f"the trace exporter {name!r} is not installed: install it, or set OTEL_TRACES_EXPORTER")
    trace.set_tracer_provider(provider)
    instrument()
    return provider


@contextmanager
def server_span(name: str, headers: Mapping[str, str], attributes: Mapping[str, Any]) -> Iterator[trace.Span]:
    """Run the block in a span whose parent and baggage come from a request's headers."""
    [tracing] = TRACING
    assert isinstance(tracing, _Tracing), "only `instrument` installs tracing"
    with tracing.span(name, trace.SpanKind.SERVER, propagate.extract(headers), attributes) as span:
        yield span


class _Tracing:
    """Creates a client span for each call or job, and a server span each time a function runs for a message."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def around_call(self, call: ClientCall) -> Iterator[None]:
        server, _, function = call.route[0].partition(".")
        if function.startswith("_"):  # one of PALM's built-in functions
            return
        parent = context.get_current()
        if not trace.get_current_span().get_span_context().is_valid:
            parent = propagate.extract(call.headers, parent)
        attributes = _rpc_attributes(server, function)
        if len(call.route) > 1:
            attributes["palm.route"] = call.route
        with self.span(f"{server}/{function}", trace.SpanKind.CLIENT, parent, attributes):
            injected: dict[str, str] = {}
            propagate.inject(injected)
            if "traceparent" in injected:
                call.headers.pop("tracestate", None)  # it may belong to the trace that this one replaces
            call.headers.update(injected)
            yield

    def around_function(self, call: ServerCall) -> Iterator[None]:
        message = call.message
        parent, attributes = propagate.extract(message.headers), _rpc_attributes(call.server, call.function)
        name = f"{call.server}/{call.function}"
        with self.span(name, trace.SpanKind.SERVER, parent, attributes, is_function=True) as span:
            if span.is_recording():
                span.set_attributes(
                    {
                        "palm.message.id": message.id,
                        "palm.caller": message.caller,
                        "palm.stage": message.stage,
                        "palm.tries": message.tries,
                    }
                )
            yield

    def around_batch(self, contexts: Sequence[Context]) -> AbstractContextManager[object]:
        """Set the current span for a batch: use the span of the first message whose trace is sampled. The spans of the
        other sampled messages each get a link to that span.
        """
        spans = [message_context.run(trace.get_current_span) for message_context in contexts]
        leading = next((span for span in spans if span.is_recording()), spans[0])
        for span in spans:
            if span is not leading and span.is_recording():
                span.add_link(leading.get_span_context())
        return trace.use_span(leading, record_exception=False, set_status_on_exception=False)

    @contextmanager
    def span(
        self,
        name: str,
        kind: trace.SpanKind,
        parent: context.Context,
        attributes: Mapping[str, Any],
        *,
        is_function: bool = False,
    ) -> Iterator[trace.Span]:
        span = self._tracer.start_span(name, parent, kind, attributes)
        token = context.attach(trace.set_span_in_context(span, parent))
        try:
            yield span
        except GeneratorExit:  # the caller stopped reading a stream, which is not an error
            raise
        except BaseException as raised:  # recorded, and raised again
            error = checked(raised)
            # A function that lets a nested call's answer escape has failed.
            if isinstance(error, ApplicationError) and (is_answer(error) or not is_function):
                span.set_attribute("palm.status", int(error.status))
                raise
            name = error.kind if isinstance(error, HandlerFailed | RefusedResult) else type(error).__name__
            span.set_attribute("error.type", name)
            _record_error(span, error)
            raise
        finally:
            context.detach(token)
            span.end()


def _record_error(span: trace.Span, error: BaseException) -> None:
    """Mark a span as failed. A long text is shortened, because a collector rejects a whole batch that is too large."""
    text = str(error)
    span.set_status(trace.StatusCode.ERROR, shorten_if_long(text, TEXT_BYTES))
    if len(text) <= TEXT_BYTES:
        span.record_exception(error)
        return
    attributes = {
        "exception.type": type(error).__qualname__,
        "exception.message": shorten_if_long(text, TEXT_BYTES),
        "exception.stacktrace": format_own_traceback(error, error.__traceback__),
    }
    span.add_event("exception", attributes)


def _rpc_attributes(server: str, function: str) -> dict[str, Any]:
    """Return a span's RPC attributes. `rpc.system` and `rpc.service` are deprecated, but backends still use them."""
    return {
        "rpc.system.name": "palm",
        "rpc.method": f"{server}/{function}",
        "rpc.system": "palm",
        "rpc.service": server,
    }
