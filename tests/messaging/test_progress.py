"""The progress bar."""

from __future__ import annotations

import sys
from unittest.mock import MagicMock

from palm import RegisteredServer
from palm.messaging.jobs.progress import RATE_WINDOW_S, ProgressBar, ResultRate
from palm.testing import simulate


class Words(RegisteredServer):
    def split(self, line):
        yield from line.decode("ascii").encode().split()


def test_bar_counts_each_message_once(monkeypatch) -> None:
    """A message can have several results, an error or no result."""
    display = MagicMock()
    monkeypatch.setattr("palm.messaging.jobs.progress._progress", lambda job: display)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with simulate(Words, name="words") as sim:
        lines = [b"a b c d e f", b"\xff", b"g", b""]
        assert len(list(sim.client().map(lines, "words.split", errors="skip", ordered=True, progress=True))) == 7
    assert [call.kwargs["completed"] for call in display.update.call_args_list] == [1] * 6 + [2, 3, 4]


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
