"""Tests of the state that the splits of a worker share, each on its own thread."""

import sys
from itertools import count
from unittest.mock import MagicMock

from palm.connectors.files.formats.csv_rows import FileDecisions
from palm.direct.worker.worker import REMEMBERED_FILES, Worker


def test_full_cache_of_decisions_allows_a_thread_switch_after_any_call() -> None:
    worker = Worker(MagicMock(), MagicMock())
    keys = (b"%d" % number for number in count())

    def remember_as_another_thread(frame, event: str, argument) -> None:
        if event == "c_return":  # where the interpreter can switch threads
            worker.remember(next(keys), FileDecisions(None))

    for _ in range(REMEMBERED_FILES):
        worker.remember(next(keys), FileDecisions(None))
    sys.setprofile(remember_as_another_thread)
    try:
        worker.remember(b"last", FileDecisions(True))
    finally:
        sys.setprofile(None)

    assert len(worker.decisions) == REMEMBERED_FILES
    assert worker.decisions[b"last"].quoting
