"""The log buffer of an instance: its bounds, its filters, and which records it gets."""

from __future__ import annotations

import logging

from palm.runtime.logs.ring import MAX_TEXT_LENGTH, RING, LogLine, LogRing


def test_a_ring_keeps_the_last_records_and_cuts_long_ones() -> None:
    """The buffer is bounded in the number and the length of its records."""
    ring = LogRing(3)
    for number in range(10):
        ring.add(LogLine(number, logging.INFO, "x", str(number)))
    ring.add(LogLine(10, logging.INFO, "x", "long" * MAX_TEXT_LENGTH))
    assert [line.at_ms for line in ring.query()] == [8, 9, 10]
    assert len(ring.query()[-1].text) == MAX_TEXT_LENGTH


def test_records_go_to_the_current_ring() -> None:
    """If there is no current buffer, the record is not kept."""
    one, two = LogRing(), LogRing()
    log = logging.getLogger("test.ring")
    log.warning("nobody's")
    RING.set(one)
    log.warning("first %d", 1)
    RING.set(two)
    log.warning("second", extra={"palm_trace": "abc"})
    RING.set(None)
    assert [line.text for line in one.query()] == ["first 1"]
    assert [(line.text, line.trace, line.level) for line in two.query()] == [("second", "abc", logging.WARNING)]


def test_a_bad_format_string_is_kept_unformatted() -> None:
    """The buffer does not raise on top of the user's mistake."""
    ring = LogRing()
    RING.set(ring)
    record = logging.LogRecord("x", logging.WARNING, "x.py", 1, "%d words", ("many",), None)
    for handler in logging.getLogger().handlers:
        if type(handler).__module__ == "palm.runtime.logs.ring":
            handler.handle(record)
    RING.set(None)
    assert [line.text for line in ring.query()] == ["%d words"]


def test_filters_combine() -> None:
    """Level, text and trace are applied first, and then the limit."""
    ring = LogRing()
    for number, (level, text, trace) in enumerate([(20, "a b", ""), (30, "a c", "t"), (40, "a", "t"), (30, "c", "t")]):
        ring.add(LogLine(number, level, "x", text, trace=trace))
    assert [line.at_ms for line in ring.query(level=30, text="a")] == [1, 2]
    assert [line.at_ms for line in ring.query(trace="t", last=2)] == [2, 3]
    assert ring.query(last=0) == []
