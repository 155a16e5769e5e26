"""Reproducible random numbers and delay distributions. Each random number is a pure function of (seed, name, index).

If the simulator used one shared random stream, dropping a message would change every later random number, and a failing
list of faults could not be reduced to a minimal one. Computing each random number from its own name and index keeps the
numbers independent of each other. The distribution classes hold no state: each one converts a number in [0, 1) to
nanoseconds through its quantile function.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from math import exp, isfinite, log
from random import Random
from statistics import NormalDist
from struct import Struct
from typing import Protocol

from palm.errors import BadRequest

_UNIT = 1.0 / (1 << 53)
_unpack_four = Struct("<4Q").unpack
_quantile = NormalDist().inv_cdf
_Z99 = _quantile(0.99)


class DrawKey:
    """A reproducible sequence of random numbers, identified by a seed and a name.

    The `ordinal` argument of each method is an index into the sequence. The same seed, name and index yield the same
    number in every process, regardless of the order of calls.
    """

    __slots__ = ("_four", "_name", "_unit")

    def __init__(self, seed: int, name: str) -> None:
        self._name = f"{seed}/{name}"
        # Pre-keyed hashes, created lazily because most names are never used. Copying one costs a third of a new one.
        self._four: blake2b | None = None
        self._unit: blake2b | None = None

    def four(self, ordinal: int) -> tuple[float, float, float, float]:
        """Return four independent numbers in [0, 1)."""
        if self._four is None:
            self._four = _keyed_hash(self._name, 32)
        keyed = self._four.copy()
        keyed.update(ordinal.to_bytes(8, "little"))
        a, b, c, d = _unpack_four(keyed.digest())
        return (a >> 11) * _UNIT, (b >> 11) * _UNIT, (c >> 11) * _UNIT, (d >> 11) * _UNIT

    def unit(self, ordinal: int) -> float:
        """Return one number in [0, 1)."""
        return (self.integer(ordinal) >> 11) * _UNIT

    def integer(self, ordinal: int) -> int:
        """Return 64 random bits, for example to seed another generator."""
        if self._unit is None:
            self._unit = _keyed_hash(self._name, 8)
        keyed = self._unit.copy()
        keyed.update(ordinal.to_bytes(8, "little"))
        return int.from_bytes(keyed.digest(), "little")

    def sample(self, distribution: Distribution, ordinal: int) -> int:
        """Sample a duration (ns) from `distribution`. For a constant distribution, no random number is computed."""
        if type(distribution) is Fixed:
            return distribution.value
        return distribution.sample((self.integer(ordinal) >> 11) * _UNIT)

    def random(self, ordinal: int) -> Random:
        """Return a new seeded `random.Random`, for user code or for callers that need an unknown number of samples."""
        return Random(self.integer(ordinal))


def _keyed_hash(name: str, digest_size: int) -> blake2b:
    return blake2b(digest_size=digest_size, key=blake2b(name.encode(), digest_size=32).digest())


class Distribution(Protocol):
    """A probability distribution of durations.

    The `sample` method is the quantile function: it maps a number in [0, 1) to a non-negative number of nanoseconds.
    """

    def sample(self, draw: float) -> int: ...


@dataclass(frozen=True, slots=True)
class Fixed:
    """A distribution that always yields the same duration."""

    value: int

    def __post_init__(self) -> None:
        _check_not_negative(fixed=self.value)

    def sample(self, draw: float) -> int:
        return self.value


@dataclass(frozen=True, slots=True)
class Uniform:
    """A uniform distribution from `low` to `high`."""

    low: int
    high: int

    def __post_init__(self) -> None:
        _check_not_negative(low=self.low)
        if self.high < self.low:
            raise BadRequest(f"uniform: high ({self.high} ns) must not be less than low ({self.low} ns)")

    def sample(self, draw: float) -> int:
        return self.low + int(draw * (self.high - self.low))


@dataclass(frozen=True, slots=True)
class Normal:
    """A normal distribution, clamped at zero."""

    mean: int
    deviation: int

    def __post_init__(self) -> None:
        _check_not_negative(mean=self.mean, deviation=self.deviation)

    def sample(self, draw: float) -> int:
        return max(0, round(self.mean + self.deviation * _quantile(draw or _UNIT)))


@dataclass(frozen=True, slots=True)
class LogNormal:
    """A log-normal distribution, which is typical of latencies, specified by its median and 99th percentile."""

    p50: int
    p99: int
    _sigma: float = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.p50 <= 0:
            raise BadRequest(f"lognormal: p50 must be greater than 0, not {self.p50} ns")
        if self.p99 < self.p50:
            raise BadRequest(f"lognormal: p99 ({self.p99} ns) must not be less than p50 ({self.p50} ns)")
        object.__setattr__(self, "_sigma", log(self.p99 / self.p50) / _Z99)

    def sample(self, draw: float) -> int:
        return round(self.p50 * exp(self._sigma * _quantile(draw or _UNIT)))


@dataclass(frozen=True, slots=True)
class Mix:
    """A weighted mixture of distributions."""

    parts: tuple[tuple[float, Distribution], ...]

    def __post_init__(self) -> None:
        if not self.parts:
            raise BadRequest("mix: needs at least one part")
        for weight, _ in self.parts:
            if not (isfinite(weight) and weight > 0):
                raise BadRequest(f"mix: a weight must be greater than 0, not {weight}")

    def sample(self, draw: float) -> int:
        total = sum(weight for weight, _ in self.parts)
        position = draw * total
        for weight, part in self.parts:
            if position < weight:
                # Rescaling the number that chose the part to [0, 1) gives a second uniform number.
                return part.sample(position / weight)
            position -= weight
        return self.parts[-1][1].sample(1.0 - _UNIT)  # only reached through rounding errors


@dataclass(frozen=True, slots=True)
class Empirical:
    """A distribution that interpolates linearly between measured durations. `samples` must be in ascending order."""

    samples: tuple[int, ...]

    def __post_init__(self) -> None:
        if not self.samples:
            raise BadRequest("empirical: needs at least one sample")
        _check_not_negative(sample=min(self.samples))
        if list(self.samples) != sorted(self.samples):
            raise BadRequest("empirical: samples must be in ascending order")

    @classmethod
    def of(cls, samples: Iterable[int]) -> Empirical:
        """Create the distribution from samples in any order."""
        return cls(tuple(sorted(samples)))

    def sample(self, draw: float) -> int:
        position = draw * (len(self.samples) - 1)
        below = int(position)
        low, high = self.samples[below], self.samples[min(below + 1, len(self.samples) - 1)]
        return low + int((position - below) * (high - low))


def _check_not_negative(**times: int) -> None:
    for name, value in times.items():
        if value < 0:
            raise BadRequest(f"{name} must not be negative, not {value} ns")


ZERO = Fixed(0)
