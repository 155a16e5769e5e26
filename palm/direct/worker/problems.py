"""Describes an attempt's error for the client, which decides whether another worker should try."""

from __future__ import annotations

from dataclasses import dataclass

from palm.connectors.files.locations import error_text
from palm.direct.messages import Problem
from palm.errors import BadRequest, ConnectorError, Forbidden, JobChanged
from palm.named_jobs.records import escape_for_storage


class Refused(BadRequest):
    """The server cannot run the job directly, whatever its files."""


@dataclass(slots=True)
class Step:
    """The part of an attempt that is in progress.

    Attributes:
        subject: The beginning of the message for an error that is raised now.
        is_checking: Whether such an error only shows that this worker cannot reach the files.
    """

    subject: str
    is_checking: bool = False

    def begin(self, subject: str, *, is_checking: bool = False) -> None:
        self.subject = subject
        self.is_checking = is_checking


def problem_of(error: Exception, step: Step) -> Problem:
    is_local = step.is_checking or isinstance(error, OSError | Forbidden | JobChanged)
    if isinstance(error, Forbidden | JobChanged | ConnectorError | Refused):
        return Problem(type(error).__name__, escape_for_storage(str(error)), is_local)
    return Problem("ConnectorError", escape_for_storage(f"{step.subject}: {error_text(error)}"), is_local)
