"""A simulated S3 service: moto's WSGI application, with empty storage for each simulation."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import Any, cast

from palm.sim.user_code.environment import current_environment

URL = "http://s3"


def empty_s3(seed: int) -> Callable[..., Any]:
    """Remove all buckets from moto, and return its application. `seed` determines version and upload ids."""
    app = _app()
    for account in list(import_module("moto.s3.models").s3_backends.values()):
        for backend in list(account.values()):
            backend.reset()
    import_module("moto.moto_api._internal").mock_random.seed(seed)
    return app


def transfer_without_real_threads() -> Callable[[], None]:
    """Make the test's own `upload_file` and `download_file` calls run on its thread, which alone can reach the service.

    Returns a function that undoes this.
    """
    futures = import_module("s3transfer.futures")
    threaded = futures.BoundedExecutor.EXECUTOR_CLS

    def create_executor(max_workers: int) -> Any:
        return (futures.NonThreadedExecutor if current_environment() is None else threaded)(max_workers)

    futures.BoundedExecutor.EXECUTOR_CLS = staticmethod(create_executor)
    return partial(setattr, futures.BoundedExecutor, "EXECUTOR_CLS", threaded)


@cache
def _app() -> Callable[..., Any]:
    app = import_module("moto.server").create_backend_app("s3")
    # Flask would consume the body of a PUT that has a form's content type, which is urllib's default.
    is_form = property(lambda request: request.method == "POST")
    app.request_class = type("Request", (app.request_class,), {"want_form_data_parsed": is_form})
    return cast("Callable[..., Any]", app)
