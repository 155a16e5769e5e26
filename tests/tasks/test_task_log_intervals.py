"""The limits on the lines about failed tasks apply to each interval afresh."""

import logging
from types import SimpleNamespace

import pytest

from palm.errors import PalmError
from palm.tasks.records import encode_error
from palm.tasks.task_log import INTERVAL_S, MAX_LINES, MAX_LOGGING_S, TaskFailure, TaskLog


@pytest.mark.parametrize(("handler_s", "lines"), [(0, MAX_LINES), (MAX_LOGGING_S / 4, 4)])
def test_lines_resume_in_each_interval(monkeypatch, caplog, handler_s, lines):
    def line_count():
        return sum(hasattr(record, "palm_task") for record in caplog.records)

    idle_s = 0.0
    monkeypatch.setattr(
        "palm.tasks.task_log.time", SimpleNamespace(monotonic=lambda: idle_s + handler_s * line_count())
    )
    caplog.set_level(logging.WARNING, "palm.tasks")
    log = TaskLog(is_simulated=True)  # which starts no timer
    failure = TaskFailure(1, 0.0, "palm", "id", "", "shop.bill", 1, encode_error(PalmError("lost")))
    for intervals in 1, 2, 3:
        log.log_failures([failure] * (lines + 2))
        assert line_count() == intervals * lines
        idle_s += INTERVAL_S
