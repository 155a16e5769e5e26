"""Keeps request text, which may contain a token, out of the messages that aiohttp logs."""

from __future__ import annotations

import logging

from aiohttp.http import HttpProcessingError
from aiohttp.web import RequestPayloadError


def hide_request_text() -> None:
    """Make aiohttp's loggers report a malformed request without quoting it."""
    logging.getLogger("aiohttp.server").addFilter(_drop_parser_message)
    # This logger's only message quotes Sec-WebSocket-Protocol, a header that browser code often uses to send a token.
    logging.getLogger("aiohttp.websocket").disabled = True


def _drop_parser_message(record: logging.LogRecord) -> bool:
    """Remove an HTTP parser's exception from a log record, because the exception quotes the request. Only its class
    name is logged.
    """
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, HttpProcessingError | RequestPayloadError):
        record.msg, record.args = f"{record.getMessage()}: malformed HTTP request ({type(error).__name__})", ()
        record.exc_info = None
    return True
