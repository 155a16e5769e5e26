"""Bugs in how an instance reacts to its user's code: health checks, timeouts and abandoned generators."""

from __future__ import annotations

from palm.lab.mutation import first, instead, result
from palm.lab.planted.bug import Planted

BUGS = (
    Planted(
        "generator-outlives-its-caller",
        "runtime.user_code.envelope:Work.status_if_unwanted",
        result("None"),
        "a generator runs to its end although its job was cancelled",
        {"functions/abandoned-generator": "latency"},
    ),
    Planted(
        "health-check-ignored",
        "runtime.user_code.health_checks:HealthChecks._on_result",
        first('reason = ""'),
        "an instance keeps taking messages while its health check fails",
        {"functions/health-check": "exactly-once"},
    ),
    Planted(
        "hung-instance-keeps-its-queue",
        "runtime.user_code.overdue:OverdueCalls._report",
        first("return"),
        "messages keep waiting behind a function that has not returned after its timeout",
        {"functions/hung": "latency"},
    ),
    Planted(
        "timeout-never-retried",
        "runtime.user_code.function_queue:FunctionQueue._report_timeouts",
        instead("Raised", "failure"),
        "a timeout fails its message although retry_on names TimeoutError",
        {"functions/timeout-retry": "exactly-once"},
    ),
)
