"""Each PALM exception maps to an HTTP status that tells the client what to do next."""

from __future__ import annotations

import pytest

from palm import errors
from palm.errors import PalmError
from palm.gateway.problems import details, status_of


@pytest.mark.parametrize(
    ("error", "status", "definite"),
    [
        (errors.BadName("x"), 400, True),
        (errors.Forbidden("x"), 403, True),
        (errors.NoSuchFunction("x"), 404, True),
        (errors.PayloadTooLarge("x"), 413, True),
        (errors.MessageFailed("x"), 422, True),
        (errors.HandlerFailed(kind="ValueError", text="x"), 500, True),
        (errors.StartFailed("x"), 500, True),
        (errors.DeadLettered("x"), 502, False),
        (errors.FateUnknown("x"), 502, False),
        (errors.AuthRefused("x"), 502, True),
        (errors.NoSuchServer("x"), 503, True),
        (errors.ClientClosed("x"), 503, True),
        (errors.JobCancelled("x"), 503, False),
        (errors.RegistryUnavailable("x"), 503, False),
        (errors.RegistryTimeout("x"), 503, False),
        (errors.DeadlineExpired("x"), 504, False),
        (errors.WaitTimeout("x"), 504, False),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, PalmError) else str(value),
)
def test_error_maps_to_its_http_status(error: PalmError, status: int, definite: bool) -> None:
    """4xx is the client's mistake and 503 invites a retry. `definite` says whether the function certainly did not
    run.
    """
    problem = details(error)
    assert (status_of(error), problem["status"], problem["definite"]) == (status, status, definite)
    assert problem["error"] == type(error).__name__
