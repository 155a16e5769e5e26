"""The connection of `serve_web(realistic=True)`, which delivers a response as uvicorn and gunicorn do.

A test client calls the application, and looks at the response once that call has returned. A real client sees only the
bytes on its socket. So it has the response as soon as HTTP's framing says that it is complete, whatever the handler
does next, and it gets an error if the connection closes before then.
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus

from palm.sim.host import Host
from palm.sim.network import Network
from palm.sim.services.applications import Headers
from palm.sim.timeline.functions import report_blocking
from palm.sim.timeline.model import RETURN, Timeline
from palm.testing.web.connection import Connection, Exchange

__tracebackhide__ = True  # for pytest, which then shows the application's line that sent the response


class InvalidResponse(RuntimeError):
    """Raised in an application that sends something which HTTP cannot carry, as uvicorn does."""


class RealisticConnection(Connection):
    """A connection whose client does not wait for the rest of the handler.

    `on_late_error` receives an exception that escapes from the application after the client has got its answer.
    """

    def __init__(
        self,
        network: Network,
        timeline: Timeline,
        client_machine: str,
        host: Host,
        exchange: Exchange,
        on_late_error: Callable[[BaseException], None],
    ) -> None:
        super().__init__(network, timeline, client_machine, host, exchange)
        self._on_late_error = on_late_error
        self._declared_bytes: int | None = None
        """The length of the body according to the status and the headers, or None if it is sent in chunks."""
        self._sent_bytes = 0
        self._is_invalid = self._is_asgi = False

    # -- the process's end --------------------------------------------------------------------------------------------

    def start(self) -> None:
        if self.is_started:
            raise self._invalid("the application started its response twice")
        self._is_asgi = True
        self.write(b"")

    def write(self, data: bytes) -> None:
        if not self.is_started:
            self._check_head()
        if self._has_body:
            self._sent_bytes += len(data)
        if self._declared_bytes is not None and self._sent_bytes > self._declared_bytes:
            # gunicorn would cut the body short without an error, which is no better for the client.
            raise self._invalid(f"the body is longer than its Content-Length of {self._declared_bytes}")
        if data and self._is_asgi and not self._has_body and self.exchange.request.method != "HEAD":
            # uvicorn raises, which skips the request's background tasks. gunicorn does not.
            raise self._invalid(f"a response with status {self.status} cannot have a body")
        if data and self._has_body and self.has_responded:
            raise self._invalid("the application sent more data after the end of its response")
        if self._sent_bytes == self._declared_bytes and not self.has_responded:
            self._complete(data if self._has_body else b"")
        else:
            super().write(data)

    def end_body(self) -> None:
        if not self.is_started:
            self.write(b"")
        if self._declared_bytes is not None and self._sent_bytes < self._declared_bytes:
            raise self._invalid(
                f"the body has {self._sent_bytes} bytes, but its Content-Length is {self._declared_bytes}"
            )
        if not self.has_responded:
            self._complete(b"")

    def end(self, error: BaseException | None) -> None:
        # A server can still replace a response with its own 500 if it has not tried to send the headers.
        if not self.has_responded and (self.is_started or self._is_invalid):
            self._to_client.send(self._on_cut_off)
        super().end(error)

    def _complete(self, last_chunk: bytes) -> None:
        # A kill at this step leaves the work done and the client without an answer, which tests a retry.
        report_blocking(RETURN, f"responds {self._summary_with(last_chunk)}")
        super().write(last_chunk)
        super().end_body()
        self._to_client.send(self._on_complete)

    def _check_head(self) -> None:
        import h11  # only the extra `testing` installs it, and every simulation imports this module

        try:
            head = h11.Response(status_code=self.status, headers=_stripped(self.headers))
        except (h11.LocalProtocolError, TypeError, UnicodeError) as error:
            raise self._invalid(f"the response has an invalid status or header: {error}") from None
        length = dict(head.headers).get(b"content-length")
        if not self._has_body:
            self._declared_bytes = 0
        elif length is not None:
            self._declared_bytes = int(length)

    def _invalid(self, reason: str) -> InvalidResponse:
        self._is_invalid = True
        return InvalidResponse(reason)

    # -- the client's end ---------------------------------------------------------------------------------------------

    def _on_complete(self) -> None:
        exchange = self.exchange
        # Starlette sends a 500 and then raises the handler's exception. The test expects that one from its request.
        has_raised = exchange.execution is not None and exchange.execution.outcome == "raised"
        exchange.is_answered = not (has_raised and exchange.status >= HTTPStatus.INTERNAL_SERVER_ERROR)
        exchange.on_change()

    def _on_cut_off(self) -> None:
        self.exchange.is_cut_off = True

    def _on_end(self, error: BaseException | None, lost_with: str) -> None:
        if not self.exchange.is_answered:
            super()._on_end(error, lost_with)
            return
        if error is not None:
            self._on_late_error(error)
        super()._on_end(None, "")  # nothing can take a complete response back


def _stripped(headers: Headers) -> Headers:
    """Remove the spaces around values, as gunicorn does. Django's cookies begin with one."""
    return [(name, value.strip(b" \t") if isinstance(value, bytes) else value) for name, value in headers]
