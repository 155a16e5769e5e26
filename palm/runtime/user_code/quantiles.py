"""Estimates quantiles of many durations in little memory, using a histogram with exponentially growing buckets."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(eq=False, slots=True)
class Quantiles:
    """Estimates quantiles of non-negative integers. An estimate is never below the true value, and at most 12.5% above
    it.
    """

    count: int = 0
    _buckets: dict[int, int] = field(default_factory=dict)

    def add(self, value: int, times: int = 1) -> None:
        self.count += times
        bucket = _bucket(value)
        self._buckets[bucket] = self._buckets.get(bucket, 0) + times

    def by_length(self) -> tuple[int, ...]:
        """Return a histogram whose entry n counts the values with a bit length of n. Two such histograms can be merged
        by adding their entries.
        """
        lengths = [0] * (1 + max((_upper_bound(bucket).bit_length() for bucket in self._buckets), default=-1))
        for bucket, count in self._buckets.items():
            lengths[_upper_bound(bucket).bit_length()] += count
        return tuple(lengths)

    def quantile(self, fraction: float) -> int:
        """Return the estimated quantile for the fraction `fraction` (0.5 is the median), or 0 if there are no
        values."""
        seen = 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= fraction * self.count:
                return _upper_bound(bucket)
        return 0


def _bucket(value: int) -> int:
    """Return the index of a value's bucket. The range between two consecutive powers of two is divided into eight
    buckets. The three bits after the value's highest set bit select the bucket.
    """
    if value < 8:
        return max(0, value)
    length = value.bit_length()
    return 8 * (length - 3) + (value >> (length - 4) & 7)


def _upper_bound(bucket: int) -> int:
    """Return the largest value that falls into a bucket."""
    if bucket < 8:
        return bucket
    length, offset = bucket // 8 + 3, bucket % 8
    return ((8 + offset + 1) << (length - 4)) - 1
