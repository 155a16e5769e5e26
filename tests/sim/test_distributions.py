"""Keyed random numbers, and distributions."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.errors import BadRequest
from palm.sim.draws import Distribution, DrawKey, Empirical, Fixed, LogNormal, Mix, Normal, Uniform


def samples(distribution: Distribution, count: int = 20_000) -> list[int]:
    key = DrawKey(7, "test")
    return sorted(distribution.sample(key.unit(ordinal)) for ordinal in range(count))


def test_sample_depends_only_on_seed_name_and_ordinal() -> None:
    """The order of requests does not matter."""
    forward = [DrawKey(1, "a").unit(n) for n in range(10)]
    backward = [DrawKey(1, "a").unit(n) for n in reversed(range(10))]
    assert forward == backward[::-1]
    assert (
        len({DrawKey(1, "a").unit(0), DrawKey(2, "a").unit(0), DrawKey(1, "b").unit(0), DrawKey(1, "a").unit(1)}) == 4
    )


def test_samples_are_stable_across_versions() -> None:
    """The pinned seeds of scenario files must keep their meaning, so these values are part of the format."""
    key = DrawKey(7, "a->b")
    assert (key.integer(0), key.integer(1)) == (8684188026085653662, 12549443142676859292)
    assert key.random(0).getrandbits(32) == 1363998155


def test_samples_are_uniform() -> None:
    """In each of the four columns, ten bins fill equally within five standard deviations."""
    bins = [[0] * 10 for _ in range(4)]
    key = DrawKey(3, "even")
    for ordinal in range(25_000):
        for column, draw in zip(bins, key.four(ordinal), strict=True):
            column[int(draw * 10)] += 1
    assert all(abs(count - 2500) < 5 * 48 for column in bins for count in column)


def test_lognormal_has_the_given_median_and_p99() -> None:
    values = samples(LogNormal(400_000, 3_000_000))
    assert values[10_000] == pytest.approx(400_000, rel=0.03)
    assert values[19_800] == pytest.approx(3_000_000, rel=0.1)


def test_lognormal_with_p99_equal_to_p50_is_fixed() -> None:
    assert set(samples(LogNormal(5, 5), 100)) == {5}


def test_uniform_and_normal_match_their_parameters() -> None:
    """No sampled time is negative."""
    uniform = samples(Uniform(100, 200))
    assert 100 <= uniform[0] < 105 and 195 < uniform[-1] < 200
    normal = samples(Normal(1000, 100))
    assert normal[10_000] == pytest.approx(1000, abs=5) and normal[16_827] == pytest.approx(1100, abs=6)
    assert samples(Normal(0, 100))[0] == 0


def test_mix_samples_its_parts_by_weight() -> None:
    """One random number both chooses the part and, rescaled, samples it."""
    values = samples(Mix(((9.0, Fixed(1)), (1.0, Uniform(1000, 2000)))))
    rare = [value for value in values if value > 1]
    assert len(rare) == pytest.approx(2000, rel=0.1)
    assert sum(rare) / len(rare) == pytest.approx(1500, rel=0.02)


def test_empirical_distribution_interpolates_between_its_samples() -> None:
    """A single sample gives a fixed time."""
    values = samples(Empirical.of([300, 100, 200]))
    assert values[0] >= 100 and values[-1] <= 300 and values[10_000] == pytest.approx(200, abs=3)
    assert samples(Empirical((7,)), 10) == [7] * 10


@given(st.integers(0, 10**12), st.integers(0, 10**12), st.floats(0, 1, exclude_max=True))
def test_every_sample_is_a_nonnegative_integer(a: int, b: int, draw: float) -> None:
    low, high = sorted((a, b))
    parts: list[Distribution] = [
        Fixed(a), Uniform(low, high), Normal(a, b), LogNormal(low + 1, high + 1), Empirical.of([a, b]),
    ]  # fmt: skip
    for distribution in [*parts, Mix(tuple((1.0, part) for part in parts))]:
        assert type(distribution.sample(draw)) is int and distribution.sample(draw) >= 0


@pytest.mark.parametrize(
    ("make", "error_text"),
    [
        (lambda: Fixed(-1), "must not be negative"),
        (lambda: Uniform(5, 4), "high .4 ns. must not be less than low"),
        (lambda: LogNormal(0, 4), "p50 must be greater than 0"),
        (lambda: LogNormal(5, 4), "p99 .4 ns. must not be less than p50"),
        (lambda: Normal(5, -4), "must not be negative"),
        (lambda: Mix(()), "at least one part"),
        (lambda: Mix(((0.0, Fixed(1)),)), "weight must be greater than 0"),
        (lambda: Mix(((float("nan"), Fixed(1)),)), "weight must be greater than 0"),
        (lambda: Empirical(()), "at least one sample"),
        (lambda: Empirical((2, 1)), "ascending"),
    ],
)
def test_invalid_distribution_is_rejected(make, error_text: str) -> None:  # type: ignore[no-untyped-def]
    """The `BadRequest` names the contradictory values."""
    with pytest.raises(BadRequest, match=error_text):
        make()
