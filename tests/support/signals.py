"""A fixture for tests that depend on which signal handlers are installed."""

from __future__ import annotations

import signal

import pytest

from palm.net.threads.signal_safety import active_handlers


@pytest.fixture(autouse=True)
def no_signal_handlers():
    """Remove the handlers that other tests or plugins have left, which would keep the main thread from borrowing."""
    before = {number: signal.signal(number, signal.SIG_DFL) for number in {*active_handlers(), signal.SIGINT}}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    for number, handler in before.items():
        signal.signal(number, handler)
