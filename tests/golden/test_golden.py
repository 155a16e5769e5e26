"""Golden traces of the messages between nodes, so that a protocol change shows up as a diff.

Regenerate them with `python -m tests.golden.test_golden`, and read the diff before committing.
"""

from __future__ import annotations

from pathlib import Path

from palm.core.release import RELEASE
from tests.golden.exchange import Exchange

TRACE = Path(__file__).with_name("two_stages_one_retry.txt")
SECOND = 1_000_000_000


def two_stages_one_retry() -> str:
    """Return a trace in which the first results are lost, and the client's retry after 5 s hits the deduplication
    table.
    """
    lines = Exchange(loses=lambda frame: frame == 1).run(7 * SECOND)
    return "\n".join(lines).replace(RELEASE, "RELEASE") + "\n"


def test_two_stages_and_one_retry_match_the_golden_trace() -> None:
    """The trace covers the handshake, demand, two stages, a loss, the retry and the end of the job."""
    assert two_stages_one_retry().splitlines() == TRACE.read_text().splitlines()


def test_golden_trace_contains_the_intended_events() -> None:
    """It has one loss, one retry, one execution per stage and three results."""
    text = TRACE.read_text()
    assert text.count("loses results") == 1 and text.count("attempt 2") == 6
    assert text.count("user code ended") == 2 and text.count("the job has ended") == 1
    assert text.count("-> deliver ") == text.count("-> deliver #0 b'6', #1 b'3', #2 b'5'") == 1


def test_without_a_loss_nothing_is_sent_twice() -> None:
    assert not any("attempt" in line for line in Exchange(loses=lambda frame: False).run(7 * SECOND))


if __name__ == "__main__":
    TRACE.write_text(two_stages_one_retry())
