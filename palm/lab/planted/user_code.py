"""Bugs in how an instance reacts to its user's code: health checks, timeouts and abandoned generators."""

from __future__ import annotations

from palm.lab.mutation import result
from palm.lab.planted.bug import Planted

BUGS = (
    Planted(
        "generator-outlives-its-caller",
        "runtime.user_code.envelope:Work.status_if_unwanted",
        result("None"),
        "a generator runs to its end although its job was cancelled",
        {"functions/abandoned-generator": "latency"},
    ),
)
