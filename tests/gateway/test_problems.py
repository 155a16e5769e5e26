"""Every exception of PALM has a status that tells an HTTP client what to do next."""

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
        (errors.DeadlineExpired("x"), 504, True),
        (errors.WaitTimeout("x"), 504, False),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, PalmError) else str(value),
)
def test_the_status_says_whose_turn_it_is(error: PalmError, status: int, definite: bool) -> None:
    """4xx: the caller's; 503: to try again; 502 and 504: it may have run, where it is not definite."""
    said = details(error)
    assert (status_of(error), said["status"], said["definite"]) == (status, status, definite)
    assert said["error"] == type(error).__name__
