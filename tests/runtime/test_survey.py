"""The state of an instance, derived from its answers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from palm.core.message import Pong
from palm.runtime.client.survey import BUSY_US, InstanceStatus
from tests.runtime.test_directory_and_registration import ONE

QUIET = Pong(2, 0, 7, 1, 0, uptime_us=60_000_000)


@pytest.mark.parametrize(
    ("status", "state", "detail"),
    [
        (InstanceStatus(ONE, QUIET), "idle", ""),
        (InstanceStatus(ONE, QUIET._replace(in_flight=1)), "working", ""),
        (InstanceStatus(ONE, QUIET._replace(in_flight=1, busy_us=BUSY_US, busy_in="f")), "busy", "in f for 1.0 s"),
        (InstanceStatus(ONE, QUIET._replace(draining=True)), "draining", ""),
        (InstanceStatus(ONE, silent_s=3), "unreachable", "registered, but silent for 3.0 s"),
        (
            InstanceStatus(ONE, silent_s=3, is_linked=True),
            "stuck",
            "its process is alive but has been silent for 3.0 s",
        ),
        (InstanceStatus(ONE, refused="not me"), "refuses", "not me"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_state_and_detail_of_an_instance(status: InstanceStatus, state: str, detail: str) -> None:
    """In the JSON form, values that only the instance knows are None if it does not answer."""
    has_answered = status.pong is not None
    status = status._replace(instance=replace(ONE, started_ms=1_500), rate=0.25 if has_answered else None)
    expected = status.as_dict(5.0)
    assert (expected["state"], expected["detail"][: len(detail) or None]) == (state, detail)
    assert [expected["handled"], expected["failed"]] == ([7, 1] if has_answered else [None, None])
    assert (expected["age_s"], expected["rate_per_s"]) == ((60, 0.2) if has_answered else (3.5, None))
    assert expected["silent_s"] == status.silent_s
