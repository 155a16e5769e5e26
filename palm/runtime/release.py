"""The release of PALM that an instance publishes, and the words for a cluster that has several."""

from __future__ import annotations

from collections import Counter
from functools import cache
from typing import Iterable

from palm.core.message import Instance

UNPUBLISHED = "0.13.0 or earlier"


@cache
def own_release() -> str:
    """Return what `palm --version` prints."""
    from importlib.metadata import PackageNotFoundError, version  # slow to import, and clients do not need it

    try:
        return version("palm-cluster")
    except PackageNotFoundError:  # PALM is on the path, but is not installed
        return "unknown"


def release_of(instance: Instance) -> str:
    return instance.release or UNPUBLISHED


def describe_mixed_releases(instances: Iterable[Instance]) -> str:
    """Say how many instances run each release, or return "" if all run the same."""
    counts = Counter(map(release_of, instances))
    if len(counts) < 2:
        return ""
    return ", ".join(f"{release} on {count:,} instance{'s' * (count > 1)}" for release, count in sorted(counts.items()))
