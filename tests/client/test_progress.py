"""The progress bar."""

from __future__ import annotations

from palm.client.jobs.progress import RATE_WINDOW_S, ProgressBar, ResultRate


def test_rate_covers_only_the_last_seconds() -> None:
    """It falls when results stop, and a slow start does not hold it down."""
    pace = ResultRate()
    assert pace.update(0.0, 0) == 0.0
    assert [pace.update(float(second), 100 * second) for second in (1, 2, 10)] == [100.0] * 3
    assert pace.update(12.0, 1000) < 100.0
    assert pace.update(12.0 + RATE_WINDOW_S, 1000) == 0.0
    assert pace.update(13.0 + RATE_WINDOW_S, 2000) == 1000 / (1.0 + RATE_WINDOW_S)


def test_partly_constructed_bar_stops_silently() -> None:
    """Ctrl-C can interrupt the constructor, and `__del__` must not raise afterwards."""
    ProgressBar.__new__(ProgressBar).stop()
