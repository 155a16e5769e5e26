"""Fits the simulator's probability distributions (`palm.sim.draws`) to measured times, and a linear cost model to
measured CPU time.

Each distribution is fitted by the method of moments. For these distributions, that method gives the maximum likelihood
estimate or a close approximation. Fits are ranked by their Kolmogorov-Smirnov distance, the largest difference between
the fitted and the measured cumulative distribution. The measured quantiles are used instead of a fitted distribution if
even the best fit has a large Kolmogorov-Smirnov distance or does not match the measured 99th percentile.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from dataclasses import dataclass
from itertools import combinations
from math import exp, fsum, inf, log, sqrt
from operator import mul
from statistics import NormalDist, fmean, pstdev
from typing import Callable, Iterable, Iterator, Sequence

from palm.sim.draws import Distribution, Empirical, Fixed, LogNormal, Mix, Normal, Uniform

MAX_KS_DISTANCE = 0.06
"""A parametric distribution is used only if its Kolmogorov-Smirnov distance from the measured times is at most this
value.
"""
MAX_P99_ERROR = 0.1
"""The largest relative error that a fitted distribution may have at the 99th percentile. An allowance for sampling
error is added to this tolerance.
"""
_KS_CRITICAL_VALUE = 1.36
_P99_SAMPLING_ERROR = 3.0
"""Two tolerances for sampling error, used to judge whether a distribution fits the measured times. Each tolerance is
divided by the square root of the sample size before use. `_KS_CRITICAL_VALUE` is the Kolmogorov-Smirnov critical value
at the 95 % level. `_P99_SAMPLING_ERROR` is the sampling error allowed for the measured 99th percentile, in standard
deviations.
"""
CONSTANT_TOLERANCE = 0.02
"""Times count as constant if the 1st and the 99th percentile differ by at most this fraction."""
BODY_QUANTILES, TAIL_QUANTILES = 34, 11
"""The numbers of quantiles that an empirical distribution stores. `BODY_QUANTILES` counts the quantiles up to the 99th
percentile, which are 3 percentage points apart. `TAIL_QUANTILES` counts the quantiles from the 99th percentile to the
maximum, which are 0.1 percentage points apart.
"""
QUANTILES = (0.5, 0.9, 0.99, 1.0)
"""The quantiles that reports show."""

_Z99 = NormalDist().inv_cdf(0.99)
_MIN_DEVIATION = 1.0
_MIN_RIDGE = 1e-5


@dataclass(frozen=True, slots=True, kw_only=True)
class Fit:
    """One candidate probability distribution, and how well it fits the measured times.

    `ks` is the Kolmogorov-Smirnov distance, from 0 to 1.
    """

    kind: str
    distribution: Distribution
    ks: float

    def quantile(self, share: float) -> int:
        """Return a quantile of the fitted distribution, in ns. `share` is the cumulative probability, from 0 to 1."""
        return self.distribution.sample(min(share, 1.0 - 1e-9))


@dataclass(frozen=True, slots=True, kw_only=True)
class Fitted:
    """A set of measured times and the distributions that were fitted to those times. The distribution that was chosen
    as the best is listed first.
    """

    samples: Sequence[int]
    """The measured times, in ascending order."""
    fits: tuple[Fit, ...]

    @property
    def best(self) -> Fit:
        return self.fits[0]

    def measured_quantile(self, share: float) -> int:
        return quantile(self.samples, share)


def quantile(ascending: Sequence[int], share: float) -> int:
    """Return a quantile by the nearest-rank method."""
    return ascending[min(len(ascending) - 1, max(0, -int(-share * len(ascending) // 1) - 1))]


def fit(samples: Iterable[int]) -> Fitted:
    """Fit each candidate distribution to the measured times, and choose the best. Raises ValueError if there are no
    samples.
    """
    ascending = array("q", sorted(samples))
    if not ascending:
        raise ValueError("nothing was measured")
    candidates = [
        Fit(kind=kind, distribution=distribution, ks=ks_distance(ascending, cdf_of(distribution)))
        for kind, distribution in _candidates(ascending)
    ]
    candidates.sort(key=lambda candidate: candidate.ks)
    low, high = quantile(ascending, 0.01), quantile(ascending, 0.99)
    by_kind = {candidate.kind: candidate for candidate in candidates}
    if high - low <= CONSTANT_TOLERANCE * high:
        first = by_kind["fixed"]
    else:
        first = next((candidate for candidate in candidates if _is_good(candidate, ascending)), by_kind["empirical"])
    return Fitted(samples=ascending, fits=(first, *(candidate for candidate in candidates if candidate is not first)))


def _is_good(candidate: Fit, ascending: Sequence[int]) -> bool:
    root = sqrt(len(ascending))
    sampling_error = _P99_SAMPLING_ERROR * sqrt(0.99 * 0.01) / root
    low, high = (
        quantile(ascending, max(0.5, 0.99 - sampling_error)),
        quantile(ascending, min(1.0, 0.99 + sampling_error)),
    )
    return (
        candidate.kind not in ("fixed", "empirical")
        and candidate.ks <= max(MAX_KS_DISTANCE, _KS_CRITICAL_VALUE / root)
        and (1 - MAX_P99_ERROR) * low <= candidate.quantile(0.99) <= (1 + MAX_P99_ERROR) * high
    )


def _candidates(ascending: Sequence[int]) -> list[tuple[str, Distribution]]:
    mean, deviation = fmean(ascending), pstdev(ascending)
    distributions: list[tuple[str, Distribution]] = [
        ("fixed", Fixed(quantile(ascending, 0.5))),
        ("uniform", Uniform(ascending[0], ascending[-1])),
        ("normal", Normal(round(mean), round(deviation))),
        ("empirical", _empirical(ascending)),
    ]
    if ascending[0] > 0:
        logs = [log(sample) for sample in ascending]
        middle = fmean(logs)
        p50, p99 = exp(middle), exp(middle + _Z99 * pstdev(logs, middle))
        distributions.append(("lognormal", LogNormal(max(1, round(p50)), max(1, round(p50), round(p99)))))
    return distributions


def _empirical(ascending: Sequence[int]) -> Distribution:
    """Return an empirical distribution that interpolates linearly between the samples' quantiles, with finer steps in
    the tail.
    """
    body, tail = (
        _interpolated_quantiles(ascending, 0.0, 0.99, BODY_QUANTILES),
        _interpolated_quantiles(ascending, 0.99, 1.0, TAIL_QUANTILES),
    )
    return Mix(((99.0, Empirical(tuple(body))), (1.0, Empirical(tuple(tail)))))


def _interpolated_quantiles(ascending: Sequence[int], first: float, end: float, count: int) -> Iterator[int]:
    last = len(ascending) - 1
    for index in range(count):
        position = (first + (end - first) * index / (count - 1)) * last
        below = int(position)
        low, high = ascending[below], ascending[min(below + 1, last)]
        yield low + round((position - below) * (high - low))


def ks_distance(ascending: Sequence[int], cdf: Callable[[float], float]) -> float:
    """Return the Kolmogorov-Smirnov distance, which is the largest difference between the samples' empirical CDF and
    `cdf`. The two functions are compared at each sample value and just below it.
    """
    count, worst, index = len(ascending), 0.0, 0
    while index < count:
        value = ascending[index]
        after = bisect_right(ascending, value, index)
        # Evaluating at value - 0.5 gives the left limit for both continuous and discrete distributions.
        worst = max(worst, abs(cdf(value) - after / count), abs(cdf(value - 0.5) - index / count))
        index = after
    return worst


def cdf_of(distribution: Distribution) -> Callable[[float], float]:
    """Return the cumulative distribution function, which takes a time in ns."""
    match distribution:
        case Fixed(value=value):
            return lambda x: float(x >= value)
        case Uniform(low=low, high=high):
            return lambda x: min(1.0, max(0.0, (x - low) / (high - low))) if high > low else float(x >= low)
        case Normal(mean=mean, deviation=deviation):
            normal = NormalDist(mean, max(deviation, _MIN_DEVIATION))
            return lambda x: 0.0 if x < 0 else normal.cdf(x)
        case LogNormal(p50=p50, p99=p99):
            logs = NormalDist(log(p50), max(log(p99 / p50) / _Z99, 1e-9))
            return lambda x: 0.0 if x <= 0 else logs.cdf(log(x))
        case Empirical(samples=samples):
            return lambda x: _empirical_cdf(samples, x)
        case Mix(parts=parts):
            weighted = [(weight / sum(part_weight for part_weight, _ in parts), cdf_of(part)) for weight, part in parts]
            return lambda x: sum(share * cdf(x) for share, cdf in weighted)
    raise ValueError(
        f"{type(distribution).__name__} is not supported: its cumulative distribution function is not implemented"
    )


def _empirical_cdf(points: tuple[int, ...], x: float) -> float:
    """Evaluate the cumulative distribution function of the `Empirical` distribution that these points define."""
    above = bisect_right(points, x)
    if above in (0, len(points)):
        return float(above > 0)
    low, high = points[above - 1], points[above]
    return (above - 1 + (x - low) / (high - low)) / (len(points) - 1)


# -- costs ------------------------------------------------------------------------------------------------------------


def fit_costs(rows: Sequence[tuple[float, Sequence[float]]]) -> tuple[float, ...]:
    """Estimate the cost per item for each kind of item, by non-negative least squares. Each input row holds a measured
    total cost and the number of items of each kind.

    If the counts of two kinds of item always rise together, plain least squares would split the cost between them
    according to noise. This function therefore uses ridge regression, with a penalty proportional to the unexplained
    variance. Kinds that the data cannot tell apart then share the cost evenly, and the other kinds are barely affected.
    The run time is exponential in the number of item kinds, so pass only a few.
    """
    kinds, sum_of_squares = len(rows[0][1]) if rows else 0, sum(total * total for total, _ in rows)
    if not sum_of_squares:
        return (0.0,) * kinds
    unpenalized = _ridge_fit(rows, kinds, _MIN_RIDGE)
    unexplained = _residual(rows, unpenalized) / sum_of_squares
    return _ridge_fit(rows, kinds, max(_MIN_RIDGE, unexplained))


def _ridge_fit(rows: Sequence[tuple[float, Sequence[float]]], kinds: int, ridge: float) -> tuple[float, ...]:
    squares = [sum(row[i] ** 2 for _, row in rows) for i in range(kinds)]
    best, min_loss = (0.0,) * kinds, _residual(rows, (0.0,) * kinds)
    for size in range(1, kinds + 1):
        for chosen in combinations([kind for kind in range(kinds) if squares[kind]], size):
            solution = _solve(
                [
                    [sum(row[i] * row[j] for _, row in rows) + ridge * squares[i] * (i == j) for j in chosen]
                    for i in chosen
                ],
                [sum(total * row[i] for total, row in rows) for i in chosen],
            )
            if min(solution) >= 0:
                costs = tuple(dict(zip(chosen, solution, strict=True)).get(kind, 0.0) for kind in range(kinds))
                penalty = ridge * sum(cost * cost * square for cost, square in zip(costs, squares, strict=True))
                if (loss := _residual(rows, costs) + penalty) < min_loss:
                    best, min_loss = costs, loss
    return best


def _residual(rows: Sequence[tuple[float, Sequence[float]]], costs: Sequence[float]) -> float:
    return fsum((total - sum(map(mul, costs, row))) ** 2 for total, row in rows)


def _solve(matrix: list[list[float]], right: list[float]) -> list[float]:
    """Solve a system of linear equations by Gaussian elimination. No pivoting is needed, because the ridge regression
    penalty keeps the matrix's diagonal away from 0.
    """
    size = len(right)
    rows = [[*row, value] for row, value in zip(matrix, right, strict=True)]
    for i in range(size):
        for j in range(i + 1, size):
            factor = rows[j][i] / rows[i][i]
            rows[j] = [value - factor * other for value, other in zip(rows[j], rows[i], strict=True)]
    solution = [0.0] * size
    for i in reversed(range(size)):
        known = sum(rows[i][j] * solution[j] for j in range(i + 1, size))
        solution[i] = (rows[i][size] - known) / rows[i][i]
    return solution


# -- the knee ---------------------------------------------------------------------------------------------------------

MIN_KNEE_HEIGHT = 0.1
MIN_GROWTH = 0.1


def knee(points: Sequence[tuple[float, float]]) -> float | None:
    """Return the x at which a rising curve levels off, by the Kneedle method (Satopaa et al., 2011).

    The method normalizes both axes, and picks the point that is furthest above the straight line from the first point
    to the last. `points` are (x, y) pairs in ascending order of x. Returns None if the curve is nearly linear or nearly
    flat.
    """
    if len(points) < 3:
        return None
    xs, ys = [x for x, _ in points], [y for _, y in points]
    low, high = min(ys), max(ys)
    if high - low <= MIN_GROWTH * high:
        return None
    heights = [(y - ys[0]) / (high - ys[0] or inf) - (x - xs[0]) / (xs[-1] - xs[0]) for x, y in points]
    return xs[heights.index(max(heights))] if max(heights) >= MIN_KNEE_HEIGHT else None
