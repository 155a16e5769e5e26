"""Errors as problem details (RFC 9457), with an HTTP status that tells the client what to do next."""

from __future__ import annotations

import json
import logging
from http import HTTPStatus
from typing import Any, Mapping

from aiohttp import web
from aiohttp.typedefs import Handler

from palm import errors
from palm.errors import HandlerFailed, PalmError

STATUS: Mapping[type[PalmError], int] = {
    errors.BadRequest: 400,
    errors.Forbidden: 403,
    errors.NoSuchFunction: 404,
    errors.PayloadTooLarge: 413,
    # The payload was read, and the function's type did not fit it.
    errors.MessageFailed: 422,
    errors.StoreRefused: 422,
    errors.HandlerFailed: 500,
    # Somebody behind us did not do its part; it may have run all the same.
    errors.DeadLettered: 502,
    errors.FateUnknown: 502,
    errors.RegistryRefused: 502,
    errors.AuthRefused: 502,
    # Later, or at another gateway, it may work. Servers come and go, so one that is not there is no wrong address.
    errors.NoSuchServer: 503,
    errors.ClientClosed: 503,
    errors.JobCancelled: 503,
    errors.RegistryError: 503,
    errors.StoreUnavailable: 503,
    errors.DeadlineExpired: 504,
    errors.WaitTimeout: 504,
}
"""By exception class; subclasses have the status of the nearest one. All others are 500."""

RETRY_S = 1

log = logging.getLogger("palm.gateway")


def status_of(error: PalmError) -> int:
    return next((STATUS[kind] for kind in type(error).__mro__ if kind in STATUS), 500)


def details(error: PalmError) -> dict[str, Any]:
    """`definite`: it did not happen, and will not happen later. Else it may have happened."""
    problem = _problem(status_of(error), str(error)) | {"error": type(error).__name__, "definite": error.definite}
    if isinstance(error, HandlerFailed):
        keys = ("kind", "text", "place", "server", "function", "instance", "attempt")
        problem |= {key: getattr(error, key) for key in keys}
    return problem


def answer(problem: dict[str, Any], headers: Mapping[str, str] | None = None) -> web.Response:
    response = web.Response(
        status=problem["status"],
        body=json.dumps(problem).encode(),
        content_type="application/problem+json",
        headers=headers,
    )
    if response.status == 503:
        response.headers["Retry-After"] = str(RETRY_S)
    return response


def refusal(status: int, detail: str, headers: Mapping[str, str] | None = None) -> web.Response:
    """The answer to a request that never reached the cluster."""
    return answer(_problem(status, detail), headers)


@web.middleware
async def in_problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answer every exception of a handler as a problem."""
    try:
        return await handler(request)
    except PalmError as error:
        return answer(details(error))
    except web.HTTPException as error:
        allowed = {"Allow": error.headers["Allow"]} if "Allow" in error.headers else None
        return refusal(error.status, f"{request.method} {request.path}: {error.text or error.reason}", allowed)
    except ConnectionError:
        raise  # nobody is there to be told
    except Exception:  # a fault of ours: its words are for the log
        log.exception("%s %s failed", request.method, request.path)
        return refusal(500, "the gateway failed; its log says why")


def _problem(status: int, detail: str) -> dict[str, Any]:
    return {"type": "about:blank", "title": HTTPStatus(status).phrase, "status": status, "detail": detail}
