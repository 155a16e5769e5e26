"""Fitting recovers a distribution and its parameters from samples, and finds costs and knees."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.lab.fit import cdf_of, fit, fit_costs, knee, ks_distance, quantile
from palm.sim.draws import Distribution, DrawKey, Fixed, LogNormal, Mix, Normal, Uniform
from tests.support.examples import scaled

US, MS = 1_000, 1_000_000
COUNT = 2_000

seeds = st.integers(0, 2**32)
times = st.integers(20 * US, 500 * MS)


def sample_from(shape: Distribution, seed: int, count: int = COUNT) -> list[int]:
    key = DrawKey(seed, "measured")
    return [shape.sample(key.unit(ordinal)) for ordinal in range(count)]


@given(times, st.floats(1.3, 15.0), seeds)
@settings(max_examples=scaled(40))
def test_lognormal_fit_recovers_median_and_p99(p50: int, ratio: float, seed: int) -> None:
    """Latencies usually have this shape, with tails of any length."""
    shape = LogNormal(p50, round(p50 * ratio))
    best = fit(sample_from(shape, seed)).best
    assert best.kind == "lognormal" or ratio < 2.0  # a narrow lognormal looks normal
    assert best.quantile(0.5) == pytest.approx(p50, rel=0.12)
    assert best.quantile(0.99) == pytest.approx(shape.p99, rel=0.25)  # 20 samples are above it


@given(times, st.floats(0.03, 0.2), seeds)
@settings(max_examples=scaled(40))
def test_normal_fit_recovers_mean_and_deviation(mean: int, part: float, seed: int) -> None:
    fitted = fit(sample_from(Normal(mean, round(mean * part)), seed))
    normal = next(one.distribution for one in fitted.fits if one.kind == "normal")
    assert isinstance(normal, Normal)
    assert normal.mean == pytest.approx(mean, rel=0.02)
    assert normal.deviation == pytest.approx(mean * part, rel=0.12)
    assert fitted.best.kind in ("normal", "lognormal")  # a narrow normal looks lognormal
    assert fitted.best.ks < 0.06


@given(times, st.floats(1.2, 20.0), seeds)
@settings(max_examples=scaled(40))
def test_uniform_fit_recovers_the_bounds(low: int, ratio: float, seed: int) -> None:
    high = round(low * ratio)
    best = fit(sample_from(Uniform(low, high), seed)).best
    assert isinstance(best.distribution, Uniform)
    assert best.distribution.low == pytest.approx(low, abs=0.02 * (high - low))
    assert best.distribution.high == pytest.approx(high, abs=0.02 * (high - low))


@given(times, seeds)
@settings(max_examples=scaled(20))
def test_nearly_constant_samples_fit_a_fixed_value(value: int, seed: int) -> None:
    """Differences under 1% are noise."""
    best = fit(sample_from(Normal(value, value // 2_000), seed)).best
    assert best.kind == "fixed"
    assert best.quantile(0.5) == pytest.approx(value, rel=0.001)


def test_bimodal_samples_fit_an_empirical_distribution() -> None:
    """No parametric shape fits, so the measured quantiles are used."""
    bimodal = Mix(((9, Normal(2 * MS, MS // 10)), (1, Normal(50 * MS, MS))))
    fitted = fit(sample_from(bimodal, 5))
    assert fitted.best.kind == "empirical"
    for share in (0.1, 0.5, 0.85, 0.95, 0.99):
        assert fitted.best.quantile(share) == pytest.approx(fitted.measured_quantile(share), rel=0.05)
    assert min(one.ks for one in fitted.fits if one.kind in ("normal", "lognormal", "uniform")) > 0.06


def test_fitting_no_samples_raises() -> None:
    """The caller knows what is missing, and gives the user a better message."""
    with pytest.raises(ValueError, match="nothing was measured"):
        fit([])


def test_zero_times_can_be_fitted() -> None:
    """A coarse clock reports 0, which has no logarithm."""
    assert fit([0] * 50).best.distribution == Fixed(0)
    assert fit([0, 5, 900] * 20).best.kind == "empirical"


@given(st.lists(st.integers(0, 10**9), min_size=1, max_size=60))
def test_ks_distance_to_own_distribution_is_zero(samples: list[int]) -> None:
    """The distance to a distribution function that stays at zero is 1."""
    ascending = sorted(samples)
    own = lambda x: sum(one <= x for one in ascending) / len(ascending)  # noqa: E731
    assert ks_distance(ascending, own) == pytest.approx(0)
    assert ks_distance(ascending, lambda x: 0.0) == pytest.approx(1)


SHAPES = [Fixed(MS), Uniform(MS, 3 * MS), Normal(9 * MS, MS), LogNormal(MS, 8 * MS)]


@given(st.sampled_from(SHAPES), st.floats(0.01, 0.99))
def test_quantile_and_cdf_are_inverses(shape: Distribution, share: float) -> None:
    """Fits are judged with one, and sampled with the other."""
    at = shape.sample(share)
    if isinstance(shape, Fixed):
        assert (cdf_of(shape)(at), cdf_of(shape)(at - 1)) == (1.0, 0.0)
    else:
        assert cdf_of(shape)(at) == pytest.approx(share, abs=1e-3)


@given(st.lists(st.integers(0, 10**12), min_size=1, max_size=200), st.floats(0.001, 1.0))
def test_quantile_is_the_nearest_rank(samples: list[int], share: float) -> None:
    """At least that share of the samples is at or below the value, and less than that share is below it."""
    ascending = sorted(samples)
    value = quantile(ascending, share)
    assert sum(one <= value for one in ascending) >= share * len(ascending) - 1e-6
    assert sum(one < value for one in ascending) <= share * len(ascending)


@given(st.floats(0, 500), st.floats(0, 50), seeds)
@settings(max_examples=scaled(60))
def test_frame_and_message_costs_are_separated(frame: float, message: float, seed: int) -> None:
    """Both costs are recovered if the number of messages per frame varies."""
    rng = Random(seed)
    counts = [(frames := rng.randint(50, 200), frames * rng.randint(1, 8)) for _ in range(60)]
    rows = [(frame * frames + message * messages, (frames, messages)) for frames, messages in counts]
    costs = fit_costs(rows)
    assert costs == pytest.approx((frame, message), rel=1e-3, abs=0.05)


def test_inseparable_costs_are_split_evenly() -> None:
    """With about one message per frame, only the sum is known. The sum is preserved, and noise does not favour either
    cost.
    """
    correlated = [(30.0 * count, (count, count)) for count in (10, 20, 30)]
    assert fit_costs(correlated) == pytest.approx((15.0, 15.0), rel=1e-3)
    rng = Random(4)
    noisy = [
        (30.0 * count * rng.uniform(0.9, 1.1), (count, count * rng.uniform(0.99, 1.01)))
        for count in (rng.randint(10, 100) for _ in range(40))
    ]
    frame, message = fit_costs(noisy)
    assert frame == pytest.approx(15.0, rel=0.2) and frame + message == pytest.approx(30.0, rel=0.05)
    assert fit_costs([(5.0, (0, 0))]) == (0.0, 0.0)
    assert fit_costs([]) == ()


def test_call_cost_is_separated_from_frame_cost() -> None:
    """A leader and a worker carry the same frames, but only the worker runs calls."""
    leader = [(20.0 * count, (count, count, 0)) for count in (40, 44, 60)]
    worker = [(20.0 * count + 75.0 * count, (count, count, count)) for count in (20, 22, 30)]
    assert fit_costs([*leader, *worker]) == pytest.approx((10.0, 10.0, 75.0), rel=0.01)


@given(st.integers(2, 12))
def test_knee_is_where_growth_ends(at: int) -> None:
    points = [(float(x), 100.0 * min(x, at)) for x in range(1, 17)]
    assert knee(points) == at


@pytest.mark.parametrize("curve", [lambda x: 50.0 * x, lambda x: 100.0, lambda x: 100.0 + x / 10])
def test_linear_or_flat_curve_has_no_knee(curve: object) -> None:
    assert callable(curve)
    assert knee([(float(x), curve(x)) for x in range(1, 17)]) is None
