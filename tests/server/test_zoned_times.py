"""A time in a named zone keeps its instant and offset in a map-reduce, even in a repeated or skipped hour."""

from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, TypedDict

import msgspec
import pandas
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import palm
import palm.testing
from palm.payloads.pair_field import BadPair
from palm.payloads.pairs import PairCodec
from tests.support.examples import scaled
from tests.support.rare_states import reach
from tests.support.zoned_times import NEW_YORK, is_ambiguous, zoned_times


@dataclass
class Visit:
    at: datetime
    count: int = 1


@dataclass(eq=False)
class Unequal:
    at: datetime


class Packed(msgspec.Struct):
    at: datetime


class Model(pydantic.BaseModel):
    at: datetime


class Named(NamedTuple):
    at: datetime


class Row(TypedDict):
    at: datetime


HOLDERS = [
    (datetime, lambda at: at, lambda held: held),
    (datetime | None, lambda at: at, lambda held: held),
    (tuple[str, datetime], lambda at: ("a", at), lambda held: held[1]),
    (list[Visit], lambda at: [Visit(at)], lambda held: held[0].at),
    (frozenset[datetime], lambda at: frozenset([at]), min),
    (dict[datetime, int], lambda at: {at: 1}, min),
    (dict[str, list[datetime]], lambda at: {"a": [at]}, lambda held: held["a"][0]),
    (Row, lambda at: {"at": at}, lambda held: held["at"]),
    *[(cls, lambda at, cls=cls: cls(at=at), lambda held: held.at) for cls in (Visit, Unequal, Packed, Model, Named)],
]
"""A hint, a function that puts a time into a value with that hint, and one that takes it out."""

LIBRARIES = [lambda at: at, lambda at: pandas.Timestamp(at.astimezone(UTC)).tz_convert(at.tzinfo)]


@pytest.mark.reaches("ambiguous", "two hours with one name")
@settings(max_examples=scaled(400))
@given(st.sampled_from(HOLDERS), st.sampled_from(LIBRARIES), zoned_times(), st.booleans())
def test_times_keep_their_meaning_and_are_one_key_only_at_one_instant(holder, convert, at, is_pickled):
    hint, put, take = holder
    times = [convert(one) for one in (at, at.replace(fold=1 - at.fold), at.astimezone(UTC))]
    if is_ambiguous(at):
        reach("ambiguous")
    if times[0].timestamp() != times[1].timestamp():
        reach("two hours with one name")

    keys, values, *_ = PairCodec(hint, hint, is_pickled=is_pickled).read([(put(one), put(one)) for one in times])

    assert [take(value).isoformat() for value in values] == [one.isoformat() for one in times]
    instants = [one.timestamp() for one in times]
    assert list(map(keys.index, keys)) == list(map(instants.index, instants))


REPEATED = datetime(2024, 11, 3, 1, 30, fold=1, tzinfo=NEW_YORK)


class WithCache(Model):
    _cache: int = 0


def with_cache():
    model = WithCache(at=REPEATED)
    model._cache = 1
    return model


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Any, REPEATED), (str, REPEATED), (list[datetime], (REPEATED,)), (WithCache, with_cache())],
)
def test_a_value_that_would_change_is_still_refused(hint, value):
    with pytest.raises(BadPair):
        PairCodec(str, hint, is_pickled=False).read([("a", value)])


@dataclass
class Hour:
    start: str
    visits: int
    last: datetime


def hour_of(at):
    return at.astimezone(NEW_YORK).replace(minute=0)


def to_row(start: datetime, visit: Visit) -> Hour:
    return Hour(start.isoformat(), visit.count, visit.at)


class Hours(palm.MapReduceServer):
    def map(self, visit: Visit) -> list[tuple[datetime, Visit]]:
        return [(hour_of(visit.at), Visit(visit.at.astimezone(NEW_YORK)))]

    @palm.function(finish=to_row)
    def add(self, left: Visit, right: Visit) -> Visit:
        return Visit(max(left.at, right.at).astimezone(NEW_YORK), left.count + right.count)


@pytest.mark.parametrize("direct", [False, True])
def test_a_job_by_local_hour_has_a_row_for_each_of_the_two_hours(tmp_path, direct):
    times = [datetime(2024, 11, 3, 4, tzinfo=UTC) + timedelta(minutes=7 * step) for step in range(34)]
    (tmp_path / "in.csv").write_text("at\n" + "".join(f"{at.isoformat()}\n" for at in times))
    with palm.testing.Simulation(seed=1) as sim:
        sim.serve(Hours, instances=3, allow_files=[tmp_path])
        into = palm.Files(tmp_path / "out.jsonl")
        run = sim.client().run(
            "hours", palm.Files(tmp_path / "in.csv"), "hours.add", into=into, direct=direct, max_failures=None
        )
        assert list(run.failures()) == []
    rows = msgspec.json.Decoder(Hour).decode_lines((tmp_path / "out.jsonl").read_bytes())
    assert {row.start: row.visits for row in rows} == Counter(hour_of(at).isoformat() for at in times)
    assert {row.start: row.last for row in rows} == {hour_of(at).isoformat(): at for at in times}
