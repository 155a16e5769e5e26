"""A server with middleware and tracing, which prints its spans when it exits."""

from __future__ import annotations

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

import palm
import palm.otel

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter(), schedule_delay_millis=600_000))
palm.otel.instrument(provider)


class Traced(palm.RegisteredServer):
    @palm.middleware
    def authorize(self, call: palm.ServerCall) -> None:
        if "X-User" not in call.headers:
            raise palm.Forbidden("no user")

    def seen(self, payload: bytes) -> dict[str, str]:
        headers = self.message.headers
        del headers["traceparent"]
        return headers | {"caller": self.message.caller}

    @palm.function(process=True)
    def child(self, payload: bytes) -> bytes:
        return self.call("traced.seen", b"")
