"""An ASGI and a WSGI application that send the same unusual responses. Neither knows of PALM."""

import asyncio
import contextvars
import os
import time
from pathlib import Path

zone = contextvars.ContextVar("zone", default="UTC")

RAISE, STORE_ORDER = "raise", "store the order"
RESPONSES = {
    # path: status, Content-Length, chunks of the body, what the handler does after the response
    "/plain": (200, 4, [b"rope"], None),
    "/stream": (200, None, [b"tar", b"", b"rope"], None),
    "/empty": (204, None, [], None),
    "/unavailable": (503, 4, [b"busy"], None),
    "/too-short": (200, 9, [b"rope"], None),
    "/too-long": (200, 2, [b"rope"], None),
    "/raises-midway": (200, None, [b"tar", RAISE], None),
    "/raises-before-its-length": (200, 7, [b"tar", RAISE], None),
    "/raises-at-its-length": (200, 3, [b"tar", RAISE], None),
    "/raises-later": (201, None, [b"made"], RAISE),
    "/stores-later": (201, None, [b"made"], STORE_ORDER),
}


def _response_to(path):
    if path.startswith("/zone"):
        zone.set(path.removeprefix("/zone") or zone.get())
        return 200, [], [zone.get().encode()], None
    status, length, chunks, later = RESPONSES[path]
    return status, [] if length is None else [("content-length", str(length))], chunks, later


def _checked(chunk):
    if chunk == RAISE:
        raise KeyError("price")
    return chunk


def _run_later(later):
    if _checked(later) == STORE_ORDER:
        folder = Path(os.environ["SHOP_FOLDER"])
        while not (folder / "go").exists():
            time.sleep(0.01)
        (folder / "order").touch()


async def asgi(scope, receive, send):
    if scope["type"] != "http":
        return
    status, headers, chunks, later = _response_to(scope["path"])
    encoded = [(name.encode(), value.encode()) for name, value in headers]
    await send({"type": "http.response.start", "status": status, "headers": encoded})
    for chunk in chunks:
        await send({"type": "http.response.body", "body": _checked(chunk), "more_body": True})
    await send({"type": "http.response.body"})
    await asyncio.to_thread(_run_later, later)


class wsgi:
    def __init__(self, environ, start_response):
        status, headers, self._chunks, self._later = _response_to(environ["PATH_INFO"])
        start_response(f"{status} Reason", headers)

    def __iter__(self):
        return map(_checked, self._chunks)

    def close(self):
        _run_later(self._later)
