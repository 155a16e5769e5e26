"""`Incident`, which selects failed tasks by their time and error, in the same way to list, replay or delete them."""

from __future__ import annotations

from typing import NamedTuple

from palm.core.text.printable import one_line
from palm.errors import ApplicationError, HandlerFailed, PalmError
from palm.tasks.records import IS_NOT_APPLICATION_ERROR, TaskTry, error_summary


class Incident(NamedTuple):
    """The filters that a task must all pass.

    Attributes:
        since: The earliest Unix time at which it has ended, or was enqueued if it is unfinished.
        error_text: Text that its error contains, as `palm tasks ls` or `palm tasks errors` prints it.
        with_application_errors: Whether it may have ended with an application error.
    """

    since: float | None = None
    error_text: str = ""
    with_application_errors: bool = True

    def condition(self) -> tuple[str, list[float]]:
        """Return the SQL condition and its parameters. It leaves out `error_text`, because a stored error is escaped,
        and includes its traceback.
        """
        where = "TRUE" if self.with_application_errors else IS_NOT_APPLICATION_ERROR
        if self.since is None:
            return where, []
        return f"{where} AND COALESCE(finished_at, enqueued_at) >= ?", [self.since]

    def matches_try(self, id: str, failed: TaskTry) -> bool:
        """Whether a failed try of the task `id` passes all filters."""
        assert failed.error is not None, "the history has only the tries that failed"
        if self.since is not None and failed.at < self.since:
            return False
        if isinstance(failed.error, ApplicationError) and not self.with_application_errors:
            return False
        return not self.error_text or self.matches_error(id, failed.error)

    def matches_error(self, id: str, error: PalmError) -> bool:
        """Whether the error of the task `id` contains `error_text`."""
        wanted = one_line(self.error_text)
        if wanted in one_line(error_summary(id, error)):
            return True
        # A random id can contain a text such as "503" by accident, so it matches only as a whole.
        random_part = f"instance {error.instance}" if isinstance(error, HandlerFailed) else f"task {id!r}"
        printed = one_line(error)
        return wanted in (printed if random_part in wanted else printed.replace(random_part, "\n"))
