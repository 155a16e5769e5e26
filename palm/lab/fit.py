"""Fits the simulator's probability distributions (`palm.sim.draws`) to measured times, and a linear cost model to
measured CPU time.

Each distribution is fitted by the method of moments, which for these distributions gives the maximum likelihood
estimate or comes close to it. Fits are ranked by their Kolmogorov-Smirnov distance, the largest difference between the
fitted and the measured cumulative distribution. If even the best fit has a large distance or misses the 99th
percentile, the measured quantiles are used directly.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from dataclasses import dataclass
from itertools import combinations
from math import erf, exp, fsum, inf, log, pi, sqrt
from operator import mul
from statistics import NormalDist, fmean, pstdev
from typing import Callable, Iterable, Iterator, Sequence

from palm.sim.draws import Distribution, Empirical, Fixed, LogNormal, Mix, Normal, Uniform

MAX_KS_DISTANCE = 0.06
"""A parametric distribution is used only if its Kolmogorov-Smirnov distance from the measured times is at most this
value.
"""
MAX_P99_ERROR = 0.1
"""The largest relative error that a fitted distribution may have at the 99th percentile, in addition to sampling
error.
"""
_KS_BY_CHANCE = 1.36
_P99_BY_CHANCE = 3.0
"""Two allowances for sampling error, which are both divided by the square root of the sample size. `_KS_BY_CHANCE` is
the Kolmogorov-Smirnov critical value at the 95 % level. `_P99_BY_CHANCE` is the sampling error allowed for the measured
99th percentile, in standard deviations.
"""
CONSTANT_TOLERANCE = 0.02
"""Times count as constant if the 1st and the 99th percentile differ by at most this fraction."""
BODY, TAIL = 34, 11
"""The number of quantiles that an empirical distribution stores: one for every third percentile up to the 99th
(`BODY`), and one for every 0.1 percentile above that (`TAIL`).
"""
QUANTILES = (0.5, 0.9, 0.99, 1.0)
"""The quantiles that reports show."""

_Z99 = NormalDist().inv_cdf(0.99)
_MIN_DEVIATION = 1.0
_MIN_RIDGE = 1e-5


@dataclass(frozen=True, slots=True, kw_only=True)
class Fit:
    """One candidate probability distribution, and how well it fits the measured times.

    `ks` is the Kolmogorov-Smirnov distance, from 0 to 1. `likelihood` is the mean log-likelihood per sample (nats), or
    None if the distribution has no density.
    """

    kind: str
    distribution: Distribution
    ks: float
    likelihood: float | None

    def at(self, share: float) -> int:
        """Return a quantile of the fitted distribution, in ns. `share` is the cumulative probability, from 0 to 1."""
        return self.distribution.sample(min(share, 1.0 - 1e-9))


@dataclass(frozen=True, slots=True, kw_only=True)
class Fitted:
    """A set of measured times and the distributions that were fitted to them, with the chosen distribution first."""

    samples: Sequence[int]
    """The measured times, in ascending order."""
    fits: tuple[Fit, ...]

    @property
    def best(self) -> Fit:
        return self.fits[0]

    def measured(self, share: float) -> int:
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
    tried = [_scored(kind, shape, ascending) for kind, shape in _candidates(ascending)]
    tried.sort(key=lambda one: one.ks)
    low, high = quantile(ascending, 0.01), quantile(ascending, 0.99)
    by_kind = {one.kind: one for one in tried}
    if high - low <= CONSTANT_TOLERANCE * high:
        first = by_kind["fixed"]
    else:
        first = next((one for one in tried if _is_good(one, ascending)), by_kind["empirical"])
    return Fitted(samples=ascending, fits=(first, *(one for one in tried if one is not first)))


def _is_good(one: Fit, ascending: Sequence[int]) -> bool:
    root = sqrt(len(ascending))
    by_chance = _P99_BY_CHANCE * sqrt(0.99 * 0.01) / root
    low, high = quantile(ascending, max(0.5, 0.99 - by_chance)), quantile(ascending, min(1.0, 0.99 + by_chance))
    return (
        one.kind not in ("fixed", "empirical")
        and one.ks <= max(MAX_KS_DISTANCE, _KS_BY_CHANCE / root)
        and (1 - MAX_P99_ERROR) * low <= one.at(0.99) <= (1 + MAX_P99_ERROR) * high
    )


def _candidates(ascending: Sequence[int]) -> list[tuple[str, Distribution]]:
    mean, deviation = fmean(ascending), pstdev(ascending)
    shapes: list[tuple[str, Distribution]] = [
        ("fixed", Fixed(quantile(ascending, 0.5))),
        ("uniform", Uniform(ascending[0], ascending[-1])),
        ("normal", Normal(round(mean), round(deviation))),
        ("empirical", _as_measured(ascending)),
    ]
    if ascending[0] > 0:
        logs = [log(one) for one in ascending]
        middle = fmean(logs)
        p50, p99 = exp(middle), exp(middle + _Z99 * pstdev(logs, middle))
        shapes.append(("lognormal", LogNormal(max(1, round(p50)), max(1, round(p50), round(p99)))))
    return shapes


def _as_measured(ascending: Sequence[int]) -> Distribution:
    """Return an empirical distribution that interpolates linearly between the samples' quantiles, with finer steps in
    the tail.
    """
    body, tail = _points(ascending, 0.0, 0.99, BODY), _points(ascending, 0.99, 1.0, TAIL)
    return Mix(((99.0, Empirical(tuple(body))), (1.0, Empirical(tuple(tail)))))


def _points(ascending: Sequence[int], first: float, end: float, count: int) -> Iterator[int]:
    last = len(ascending) - 1
    for index in range(count):
        place = (first + (end - first) * index / (count - 1)) * last
        below = int(place)
        low, high = ascending[below], ascending[min(below + 1, last)]
        yield low + round((place - below) * (high - low))


def _scored(kind: str, shape: Distribution, ascending: Sequence[int]) -> Fit:
    return Fit(
        kind=kind,
        distribution=shape,
        ks=ks_distance(ascending, cdf_of(shape)),
        likelihood=_likelihood(shape, ascending),
    )


def ks_distance(ascending: Sequence[int], cdf: Callable[[float], float]) -> float:
    """Return the largest difference between the empirical CDF and `cdf`, evaluated at and just before each step."""
    count, worst, index = len(ascending), 0.0, 0
    while index < count:
        value = ascending[index]
        after = bisect_right(ascending, value, index)
        # Evaluating at value - 0.5 gives the left limit for both continuous and discrete distributions.
        worst = max(worst, abs(cdf(value) - after / count), abs(cdf(value - 0.5) - index / count))
        index = after
    return worst


def cdf_of(shape: Distribution) -> Callable[[float], float]:
    """Return the cumulative distribution function, which takes a time in ns."""
    match shape:
        case Fixed(value=value):
            return lambda x: float(x >= value)
        case Uniform(low=low, high=high):
            return lambda x: min(1.0, max(0.0, (x - low) / (high - low))) if high > low else float(x >= low)
        case Normal(mean=mean, deviation=deviation):
            return lambda x: 0.0 if x < 0 else _normal_cdf(x - mean, max(deviation, _MIN_DEVIATION))
        case LogNormal(p50=p50, p99=p99):
            sigma = max(log(p99 / p50) / _Z99, 1e-9)
            return lambda x: 0.0 if x <= 0 else _normal_cdf(log(x) - log(p50), sigma)
        case Empirical(samples=samples):
            return lambda x: _between(samples, x)
        case Mix(parts=parts):
            weighed = [(weight / sum(one for one, _ in parts), cdf_of(part)) for weight, part in parts]
            return lambda x: sum(share * cdf(x) for share, cdf in weighed)
    raise ValueError(f"{type(shape).__name__} has no distribution function here")


def _normal_cdf(x: float, deviation: float) -> float:
    return 0.5 * (1.0 + erf(x / (deviation * sqrt(2.0))))


def _between(points: tuple[int, ...], x: float) -> float:
    """Evaluate the cumulative distribution function of the `Empirical` distribution that these points define."""
    last = len(points) - 1
    if last == 0 or x < points[0]:
        return float(x >= points[0]) if last == 0 else 0.0
    if x >= points[-1]:
        return 1.0
    above = bisect_right(points, x)
    low, high = points[above - 1], points[above]
    return (above - 1 + (x - low) / (high - low)) / last


def _likelihood(shape: Distribution, ascending: Sequence[int]) -> float | None:
    match shape:
        case Uniform(low=low, high=high):
            return -log(max(high - low, 1))
        case Normal(mean=mean, deviation=deviation):
            spread = max(deviation, _MIN_DEVIATION)
            return -log(spread * sqrt(2 * pi)) - fmean(((x - mean) / spread) ** 2 for x in ascending) / 2
        case LogNormal(p50=p50, p99=p99):
            sigma, logs = max(log(p99 / p50) / _Z99, 1e-9), [log(x) for x in ascending]
            spread_of_logs = fmean(((x - log(p50)) / sigma) ** 2 for x in logs) / 2
            return -fmean(logs) - log(sigma * sqrt(2 * pi)) - spread_of_logs
    return None


# -- costs ------------------------------------------------------------------------------------------------------------


def shares(rows: Sequence[tuple[float, Sequence[float]]]) -> tuple[float, ...]:
    """Estimate the cost of each kind of item from rows of (total cost, item counts), by non-negative least squares.

    If the counts of two kinds of item always rise together, plain least squares would split the cost between them
    according to noise. This function therefore uses ridge regression, with a penalty proportional to the unexplained
    variance. Kinds that the data cannot tell apart then share the cost evenly, and the other kinds are barely affected.
    The run time is exponential in the number of item kinds, so pass only a few.
    """
    things, all_spent = len(rows[0][1]) if rows else 0, sum(spent * spent for spent, _ in rows)
    if not all_spent:
        return (0.0,) * things
    free = _nearest(rows, things, _MIN_RIDGE)
    unexplained = _residual(rows, free) / all_spent
    return _nearest(rows, things, max(_MIN_RIDGE, unexplained))


def _nearest(rows: Sequence[tuple[float, Sequence[float]]], things: int, ridge: float) -> tuple[float, ...]:
    squares = [sum(row[i] ** 2 for _, row in rows) for i in range(things)]
    best, least = (0.0,) * things, _residual(rows, (0.0,) * things)
    for size in range(1, things + 1):
        for chosen in combinations([thing for thing in range(things) if squares[thing]], size):
            found = _solved(
                [
                    [sum(row[i] * row[j] for _, row in rows) + ridge * squares[i] * (i == j) for j in chosen]
                    for i in chosen
                ],
                [sum(spent * row[i] for spent, row in rows) for i in chosen],
            )
            if min(found) >= 0:
                costs = tuple(dict(zip(chosen, found, strict=True)).get(thing, 0.0) for thing in range(things))
                held_back = ridge * sum(cost * cost * square for cost, square in zip(costs, squares, strict=True))
                if (sum_of := _residual(rows, costs) + held_back) < least:
                    best, least = costs, sum_of
    return best


def _residual(rows: Sequence[tuple[float, Sequence[float]]], costs: Sequence[float]) -> float:
    return fsum((spent - sum(map(mul, costs, row))) ** 2 for spent, row in rows)


def _solved(matrix: list[list[float]], right: list[float]) -> list[float]:
    """Solve a system of linear equations by Gaussian elimination. No pivoting is needed, because the ridge regression
    penalty keeps the matrix's diagonal away from 0.
    """
    size = len(right)
    rows = [[*row, one] for row, one in zip(matrix, right, strict=True)]
    for i in range(size):
        for j in range(i + 1, size):
            factor = rows[j][i] / rows[i][i]
            rows[j] = [one - factor * other for one, other in zip(rows[j], rows[i], strict=True)]
    found = [0.0] * size
    for i in reversed(range(size)):
        known = sum(rows[i][j] * found[j] for j in range(i + 1, size))
        found[i] = (rows[i][size] - known) / rows[i][i]
    return found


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
    best, at = -inf, xs[0]
    for x, y in points:
        above = (y - ys[0]) / (high - ys[0] or inf) - (x - xs[0]) / (xs[-1] - xs[0])
        if above > best:
            best, at = above, x
    return at if best >= MIN_KNEE_HEIGHT else None
