"""Bugs in how an instance reacts to its user's code: health checks, timeouts and abandoned generators."""

from __future__ import annotations

from palm.lab.mutation import first, result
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
)
