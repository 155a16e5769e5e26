"""A simulated S3 service: moto's WSGI application, with empty storage for each simulation."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

URL = "http://s3"


def empty_s3(seed: int) -> Callable[..., Any]:
    """Remove all buckets from moto, and return its application. `seed` determines version and upload ids."""
    app = _app()
    for account in list(import_module("moto.s3.models").s3_backends.values()):
        for backend in list(account.values()):
            backend.reset()
    import_module("moto.moto_api._internal").mock_random.seed(seed)
    return app


@cache
def _app() -> Callable[..., Any]:
    app: Callable[..., Any] = import_module("moto.server").create_backend_app("s3")
    return app
