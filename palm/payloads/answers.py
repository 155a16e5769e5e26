"""Decides whether an `ApplicationError` that a function has raised can be sent as its answer.

Its details may hold any value that a result may hold. They travel as plain JSON, which `palm.core.application_errors`
checks and decodes.
"""

from __future__ import annotations

import json
from typing import TypeGuard

from palm.core.application_errors import check_status, encode_details
from palm.errors import ApplicationError, HandlerFailed
from palm.payloads.json_codec import encode_marked
from palm.payloads.marks import remove_marks


def is_answer(error: object) -> TypeGuard[ApplicationError]:
    """Whether this is a function's own, valid application error. One that a nested call has raised is not."""
    return isinstance(error, ApplicationError) and not isinstance(error, HandlerFailed) and checked(error) is error


def checked(error: BaseException) -> BaseException:
    """Return the exception, or a ValueError in its place if it is an application error that cannot be sent."""
    if not isinstance(error, ApplicationError) or isinstance(error, HandlerFailed):
        return error
    try:
        check_status(error.status)
        details_as_json(error.details)
    except Exception as problem:  # a subclass may compute either in a property
        replacement = ValueError(f"invalid {type(error).__name__}: {problem}")
        replacement.__cause__ = error
        return replacement.with_traceback(error.__traceback__)
    return error


def is_retried(error: BaseException, retry_on: tuple[type[BaseException], ...]) -> bool:
    """Whether `retry_on` covers an exception. A general class such as `Exception` does not cover an answer."""
    if is_answer(error):
        retry_on = tuple(listed for listed in retry_on if issubclass(listed, ApplicationError))
    return isinstance(checked(error), retry_on)


def details_as_json(details: object) -> str:
    """Return the JSON for a function's details. Raises ValueError if they have none, or are past a limit."""
    if details is None:  # the usual case, which is checked several times for each failure
        return encode_details(None)
    # Plain values are not converted, because `json` accepts some that a result may not hold, such as the key None.
    try:
        json.dumps(details)
    except (TypeError, RecursionError):
        details = _as_json_value(details)
    return encode_details(details)


def _as_json_value(value: object) -> object:
    try:
        return json.loads(remove_marks(encode_marked(value, "result")))
    except (TypeError, RecursionError) as error:
        raise ValueError(f"details must be a JSON value ({error})") from None
