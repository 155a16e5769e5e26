"""Finds the hosts on which a function always fails while it works elsewhere, as when one machine lacks a mount."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from palm.core.message import FunctionCounts
from palm.core.route import Stage
from palm.runtime.client.survey import InstanceStatus
from palm.wire.monitoring import FunctionDetails

MIN_RUNS = 10
"""How many runs must have failed on the host, and how many must have succeeded on the others."""

_UNKNOWN_KIND = ""
"""Stands for the errors of an unreported kind, such as those beyond an instance's limit of kinds."""


class FailingHost(NamedTuple):
    """`error` is the function's last error on the host. The counts cover the lives of the running instances."""

    stage: Stage
    host: str
    failed_runs: int
    successes_elsewhere: int
    error: str
    error_ago_s: float


@dataclass
class _Runs:
    """The runs of one function on one host."""

    successes: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    error: str = ""
    error_ago_s: float = inf

    def add(self, counts: FunctionCounts, details: FunctionDetails) -> None:
        self.successes += counts.ended - counts.failed - counts.application_errors
        self.failures.update(details.failed_runs)
        unclassified = counts.failed + details.retried - sum(details.failed_runs.values())
        if unclassified > 0:
            self.failures[_UNKNOWN_KIND] += unclassified
        if counts.error and counts.error_ago_us / 1e6 < self.error_ago_s:
            self.error, self.error_ago_s = counts.error, counts.error_ago_us / 1e6


def failing_hosts(statuses: Iterable[InstanceStatus]) -> Iterator[FailingHost]:
    runs: dict[Stage, dict[str, _Runs]] = defaultdict(lambda: defaultdict(_Runs))
    for status in statuses:
        details = {} if status.report is None else status.report.functions
        for counts in status.functions or ():
            by_host = runs[Stage(status.instance.server, counts.name)]
            by_host[status.instance.host].add(counts, details.get(counts.name, FunctionDetails()))
    for stage, by_host in runs.items():
        yield from _failing_hosts_of(stage, by_host)


def _failing_hosts_of(stage: Stage, by_host: Mapping[str, _Runs]) -> Iterator[FailingHost]:
    successes = sum(runs.successes for runs in by_host.values())
    if successes < MIN_RUNS:
        return
    all_failures = Counter[str]()
    for runs in by_host.values():
        all_failures.update(runs.failures)
    for host, runs in by_host.items():
        if runs.successes or runs.failures.total() < MIN_RUNS:
            continue
        if _count_unshared(runs.failures, all_failures - runs.failures) >= MIN_RUNS:
            yield FailingHost(stage, host, runs.failures.total(), successes, runs.error, runs.error_ago_s)


def _count_unshared(failures: Counter[str], elsewhere: Counter[str]) -> int:
    """Count the failed runs whose kind of error has certainly not occurred elsewhere."""
    if not elsewhere:
        return failures.total()
    if _UNKNOWN_KIND in elsewhere:
        return 0
    return sum(count for kind, count in failures.items() if kind != _UNKNOWN_KIND and kind not in elsewhere)
