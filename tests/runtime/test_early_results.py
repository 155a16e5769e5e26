"""How a generator's thread passes its results to the event loop."""

from unittest.mock import Mock

from palm.core.event import Yielded
from palm.core.message import Early
from palm.runtime.user_code.results.early_results import START_DELAY_NS, EarlyResults, Previews


def test_burst_of_results_shares_a_frame() -> None:
    submitted, frames = [], []
    host = Mock(now=lambda: 0, submit=submitted.append, submit_promptly=lambda callback: callback())
    header = Mock(job=(b"client", 1, 1))
    stream = EarlyResults(Previews(host, frames.append), header, 0, is_previewed=True, has_retries=False)
    host.now = lambda: START_DELAY_NS
    stream.add(b"one")
    stream.add(b"two")
    for callback in submitted:
        callback()
    assert frames == [Yielded(b"client", Early(1, 1, 0, 0, (b"one", b"two")))]
