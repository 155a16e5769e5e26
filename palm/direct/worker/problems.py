"""Describes an attempt's error for the client, which decides whether another worker should try."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from palm.connectors.files.storage.locations import error_text
from palm.direct.messages import Problem
from palm.errors import BadRequest, ConnectorError, Forbidden, JobChanged, PalmError
from palm.named_jobs.records import escape_for_storage

Activity = Literal["checking", "reading", "writing"]

_PERMISSION_ADVICE = "the worker's user must be able to read the input, and to write to the output folder"


class Refused(BadRequest):
    """The server cannot run the job directly, whatever its files."""


class Step(Struct):
    """The part of an attempt that is in progress. `subject` begins the message for an error that is raised now."""

    subject: str
    activity: Activity = "reading"

    def begin(self, subject: str, activity: Activity) -> None:
        self.subject = subject
        self.activity = activity


def is_storage_error(error: Exception, step: Step) -> bool:
    """Whether the filesystem has failed, and not PALM's reader or the content of a file."""
    if isinstance(error, PalmError):
        return False
    # Parsers and decompressors raise exceptions of any class too, so files that are being read raise only OSError.
    return isinstance(error, OSError) or step.activity != "reading"


def problem_of(error: Exception, step: Step, *, has_reconnected: bool) -> Problem:
    is_local = step.activity == "checking" or is_storage_error(error, step) or isinstance(error, Forbidden | JobChanged)
    if isinstance(error, Forbidden | JobChanged | ConnectorError | Refused):
        return Problem(type(error).__name__, escape_for_storage(str(error)), is_local)
    text = f"{step.subject}: {error_text(error)}"
    if isinstance(error, PermissionError) and not has_reconnected:
        text += f" ({_PERMISSION_ADVICE})"
    return Problem("ConnectorError", escape_for_storage(text), is_local, has_reconnected)
