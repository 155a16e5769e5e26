"""Tests of the state that the splits of a worker share, each on its own thread."""

import sys
from itertools import count
from unittest.mock import MagicMock

from palm.connectors.files.csv_rows import FileDecisions
from palm.connectors.files.direct.worker import REMEMBERED_FILES, SplitQueue


def test_full_cache_of_decisions_allows_a_thread_switch_after_any_call() -> None:
    queue = SplitQueue(MagicMock(), MagicMock())
    keys = (b"%d" % number for number in count())

    def remember_as_another_thread(frame, event: str, argument) -> None:
        if event == "c_return":  # where the interpreter can switch threads
            queue.remember(next(keys), FileDecisions(None))

    for _ in range(REMEMBERED_FILES):
        queue.remember(next(keys), FileDecisions(None))
    sys.setprofile(remember_as_another_thread)
    try:
        queue.remember(b"last", FileDecisions(True))
    finally:
        sys.setprofile(None)

    assert len(queue.decisions) == REMEMBERED_FILES
    assert queue.decisions[b"last"].quoting
