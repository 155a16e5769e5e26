"""The lines that pytest adds to the report of a test that has failed under `explore`."""

from __future__ import annotations

import pytest

from palm.testing.explorer.session import Session
from palm.testing.reports import file_stem, write_page


def explored_failure(session: Session, item: pytest.Item) -> list[str]:
    """Return the extra report lines for a test that failed under `explore`: a debugging command and the path of an HTML
    report.

    The explanation of the failure is not included, because it is already attached to the test's exception.
    """
    if session.failure is None:
        return []
    command, error = session.replay_command(), session.failure.error
    return [
        *([f"debug: {command} --palm-debug"] if session.failure.plan.points else []),
        write_page(session.failure.explanation, item, file_stem(item), f"{type(error).__name__}: {error}", command),
    ]
