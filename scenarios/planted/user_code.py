"""Bugs in how an instance reacts to its user's code: health checks, timeouts and abandoned generators."""

from __future__ import annotations

from palm.lab.mutation import prepend, replace_name, replace_result
from palm.lab.planted import Planted

BUGS = (
    Planted(
        "generator-outlives-its-caller",
        "runtime.user_code.envelope:Work.status_if_unwanted",
        replace_result("None"),
        "a generator runs to its end although its job was cancelled",
        {"functions/abandoned-generator": "latency"},
    ),
    Planted(
        "live-gap-ignored",
        "core.live.receiver:LiveReceiver.on_frame",
        prepend("self._received = max(self._received, frame.first)"),
        "the client of a live stream skips the results of a lost frame",
        {"functions/live-stream": "program"},
    ),
    Planted(
        "health-check-ignored",
        "runtime.user_code.lifecycle.health_checks:HealthChecks._on_result",
        prepend('reason = ""'),
        "an instance keeps taking messages while its health check fails",
        {"functions/health-check": "exactly-once"},
    ),
    Planted(
        "hung-instance-keeps-its-queue",
        "runtime.user_code.queues.overdue:OverdueCalls._report",
        prepend("return"),
        "messages keep waiting behind a function that has not returned after its timeout",
        {"functions/hung": "latency"},
    ),
    Planted(
        "timeout-never-retried",
        "runtime.user_code.queues.function_queue:FunctionQueue._report_timeouts",
        replace_name("Raised", "failure"),
        "a timeout fails its message although retry_on names TimeoutError",
        {"functions/timeout-retry": "exactly-once"},
    ),
)
