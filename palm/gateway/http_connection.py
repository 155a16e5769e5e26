"""The gateway's response to a request that is not valid HTTP, and so never reaches a route."""

from __future__ import annotations

import re
from http import HTTPStatus

from aiohttp import web

_END_OF_CAUSE = re.compile(r"[^A-Za-z0-9 `'/,-]")
"""Ends the part of a parser's message that is safe in a status line. After a colon, the message quotes the request."""


class HttpConnection(web.RequestHandler):
    """A connection that rejects a malformed request without a body, and gives the cause in the status line.

    The parser does not report the method of such a request. It may be HEAD, whose response must not have a body.
    """

    __slots__ = ()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        response = super().handle_error(request, status, exc, message)
        if status == HTTPStatus.BAD_REQUEST:
            cause = _END_OF_CAUSE.split(message or "", maxsplit=1)[0]
            response = web.Response(status=status, reason=cause or None)
            response.force_close()
        return response
