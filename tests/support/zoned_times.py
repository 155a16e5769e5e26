"""Generates times in named zones, close to a change of the clocks."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from hypothesis import strategies as st

NEW_YORK = ZoneInfo("America/New_York")

_CHANGES = [
    datetime(2024, 11, 3, 1, tzinfo=NEW_YORK),
    datetime(2024, 3, 10, 2, tzinfo=NEW_YORK),  # skipped
    datetime(2024, 10, 27, 1, tzinfo=ZoneInfo("Europe/London")),  # to the offset of UTC
    datetime(2024, 4, 7, 1, 30, tzinfo=ZoneInfo("Australia/Lord_Howe")),  # by half an hour
]


@st.composite
def zoned_times(draw):
    shift = draw(st.timedeltas(timedelta(minutes=-30), timedelta(minutes=90)))
    return (draw(st.sampled_from(_CHANGES)) + shift).replace(fold=draw(st.integers(0, 1)))


def is_ambiguous(at):
    """Whether the zone repeats or skips this time of day."""
    return at.replace(fold=0).utcoffset() != at.replace(fold=1).utcoffset()
