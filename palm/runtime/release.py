"""The release of PALM that an instance publishes, and the words for a cluster that has several."""

from __future__ import annotations

from collections import Counter
from typing import Iterable

from palm.core.message import Instance


def release_of(instance: Instance) -> str:
    return instance.release or "unknown"


def describe_mixed_releases(instances: Iterable[Instance]) -> str:
    """Say how many instances state each release, or return "" if all state the same."""
    counts = Counter(instance.release for instance in instances if instance.release)
    if len(counts) < 2:
        return ""
    return ", ".join(f"{release} on {count:,} instance{'s' * (count > 1)}" for release, count in sorted(counts.items()))
