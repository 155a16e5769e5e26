"""The measurements of `test_parallel_servers` detect planted bugs.

These tests cannot be in that module, whose real clients stay connected between its tests. A simulation would
attribute the heartbeats on their sockets to its own servers.
"""

from __future__ import annotations

import pytest

from palm import WaitTimeout
from tests.conformance.test_parallel_servers import seconds_after_a_cancel, seconds_after_giving_up, simulated
from tests.support.planted import planted

pytestmark = pytest.mark.conformance


def test_abandoned_calls_run_if_the_notification_is_disabled() -> None:
    """With this planted bug, the next call waits for all of them."""
    with planted("given-up-and-run"), simulated([]) as world:
        assert seconds_after_giving_up(world, "front") > 50


def test_cancelled_work_runs_if_the_notification_is_disabled() -> None:
    """With this planted bug, the only worker stays busy and the next job times out."""
    with planted("cancelled-and-run"), simulated(["butterfly"]) as world:
        with pytest.raises(WaitTimeout, match="is busy in add_pid for 59"):
            seconds_after_a_cancel(world, "butterfly")
