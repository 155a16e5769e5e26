"""A stand-in for the outside API. It has five slots, and answers any further call with status 429.

python examples/tenants/ocr.py
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIServer, make_server


class Ocr:
    """A WSGI application that records when each tenant has called it, and how many calls it has rejected."""

    def __init__(self) -> None:
        self.called_at = defaultdict[str, list[float]](list)
        self.rejected = 0
        self._slots = threading.Semaphore(5)

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        _, tenant, page = environ["PATH_INFO"].split("/")
        self.called_at[tenant].append(time.monotonic())
        if not self._slots.acquire(blocking=False):
            self.rejected += 1
            start_response("429 Too Many Requests", [])
            return []
        time.sleep(0.6)
        self._slots.release()
        start_response("200 OK", [])
        return [f"page {page} of {tenant}".encode()]


class ThreadingServer(ThreadingMixIn, WSGIServer):
    request_queue_size = 64


if __name__ == "__main__":
    make_server("127.0.0.1", 8765, Ocr(), ThreadingServer).serve_forever()
